/* A barrier that breaks when one of its parties dies.
 *
 *   I  one word holds the state, and each change stores it once. It has the generation (22 bits), a
 *      broken flag, an acting flag, and a bit for each of the last 16 generations (1 if broken or
 *      reset, 0 if passed). While acting is set, only the last arriver, or its death, decides
 *      whether the generation passes
 *   I  a participant's cell holds the generation of its latest arrival and its number of threads.
 *      The number of waiters is derived from the cells
 *   I  a party is a participant that arrived in this generation or the previous one. Its death
 *      breaks the barrier, because the others would otherwise wait forever
 */
#ifndef DSM_SYNC_SYNC_BARRIER_H
#define DSM_SYNC_SYNC_BARRIER_H

#include "sync.h"

#define DSM_SYNC_BARRIER_PARTIES 0u /* setting */
#define DSM_SYNC_BARRIER_HEAP_BYTES (DSM_PARTICIPANTS_MAX * 8u)
#define DSM_SYNC_BARRIER_BROKEN (1ull << 22) /* flag in the barrier's first word */
#define DSM_SYNC_PARTIES_MAX 65535u

typedef struct dsm_sync_barrier_state {
  uint32_t waiting;
  bool broken;
} dsm_sync_barrier_state;

/* Arrives at the barrier. *index is the number of earlier arrivals.
 *
 * The last arrival gets DSM_OK and releases the others. With `acts`, it must instead run the
 * barrier's action and then call dsm_sync_barrier_pass or dsm_sync_barrier_break.
 *
 * On DSM_RETRY, wait for the generation with dsm_sync_barrier_poll. If the index is not that of a
 * party, the barrier was full and its action was running, so arrive again afterward. Can also fail
 * with DSM_BROKEN, or with DSM_TOO_MANY if one process has too many waiting threads.
 */
dsm_status dsm_sync_barrier_arrive(dsm_call *call, const dsm_sync *sync, bool acts, uint32_t *index,
                                   uint32_t *generation);
/* Releases all parties. Returns DSM_BROKEN if the barrier was broken or reset meanwhile. */
dsm_status dsm_sync_barrier_pass(dsm_call *call, const dsm_sync *sync, uint32_t generation);
/* Returns DSM_RETRY while the generation waits, then DSM_OK or DSM_BROKEN. Takes no lock. */
dsm_status dsm_sync_barrier_poll(dsm_call *call, const dsm_sync *sync, uint32_t generation);
/* Breaks the generation if it is still waiting. DSM_SYNC_EVERYONE selects the current one. */
dsm_status dsm_sync_barrier_break(dsm_call *call, const dsm_sync *sync, uint32_t generation);
/* Resets the barrier to empty and unbroken. Current waiters get DSM_BROKEN. */
dsm_status dsm_sync_barrier_reset(dsm_call *call, const dsm_sync *sync);
dsm_status dsm_sync_barrier_read(dsm_call *call, const dsm_sync *sync, dsm_sync_barrier_state *out);

#endif
