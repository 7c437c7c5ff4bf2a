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
#define DSM_SYNC_BARRIER_BROKEN (1ull << 22) /* of its first word */
#define DSM_SYNC_PARTIES_MAX 65535u

typedef struct dsm_sync_barrier_state {
  uint32_t waiting;
  bool broken;
} dsm_sync_barrier_state;

/* *index: how many came before. DSM_OK for the last one, which lets all pass; DSM_RETRY: wait for
 * the generation by dsm_sync_barrier_poll, and if the index is that of no party, since all are here
 * and one of them acts, arrive anew after that; DSM_BROKEN; DSM_TOO_MANY threads of one process.
 * With `acts`, DSM_OK asks the last one to do what is to be done before the others go on, and then
 * to call dsm_sync_barrier_pass, or dsm_sync_barrier_break. */
dsm_status dsm_sync_barrier_arrive(dsm_call *call, const dsm_sync *sync, bool acts, uint32_t *index,
                                   uint32_t *generation);
/* Lets all pass; DSM_BROKEN if the barrier was broken or reset meanwhile. */
dsm_status dsm_sync_barrier_pass(dsm_call *call, const dsm_sync *sync, uint32_t generation);
/* DSM_RETRY while the generation waits, DSM_OK once it has passed, DSM_BROKEN. No lock. */
dsm_status dsm_sync_barrier_poll(dsm_call *call, const dsm_sync *sync, uint32_t generation);
/* Breaks that generation, if it still waits. DSM_SYNC_EVERYONE: the present one. */
dsm_status dsm_sync_barrier_break(dsm_call *call, const dsm_sync *sync, uint32_t generation);
/* Whoever waits is told that the barrier broke; the barrier is empty and whole afterwards. */
dsm_status dsm_sync_barrier_reset(dsm_call *call, const dsm_sync *sync);
dsm_status dsm_sync_barrier_read(dsm_call *call, const dsm_sync *sync, dsm_sync_barrier_state *out);

#endif
