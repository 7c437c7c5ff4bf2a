/* The operations that differ between record kinds. sync_kind.c has one row per kind.
 *
 *   init    initializes the words and heap of a new record before it is visible
 *   repair  recomputes derived words, under the record's lock inherited from a dead owner
 *   reap    reclaims what a participant holds, and sets *changed if it held anything. It takes the
 *           lock itself
 */
#ifndef DSM_SYNC_SYNC_KIND_H
#define DSM_SYNC_SYNC_KIND_H

#include "sync.h"

void dsm_sync_kind_init(const dsm_space *space, const dsm_sync *sync);
dsm_status dsm_sync_kind_repair(dsm_call *call, const dsm_sync *sync);
dsm_status dsm_sync_kind_reap(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                              uint32_t incarnation, bool killed, bool *changed);

typedef void dsm_sync_init_of(const dsm_space *space, const dsm_sync *sync);
typedef dsm_status dsm_sync_repair_of(dsm_call *call, const dsm_sync *sync);
typedef dsm_status dsm_sync_reap_of(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                                    uint32_t incarnation, bool killed, bool *changed);

/* Removes all items and claims from a queue that no process has open. */
dsm_status dsm__sync_queue_clear(dsm_call *call, const dsm_sync *sync);
/* Frees all blocks of a queue that is being removed. After DSM_CORRUPT some may remain. */
dsm_status dsm__sync_queue_free(dsm_call *call, const dsm_sync *sync);

/* Checks that a semaphore's derived words are right. The lock must be held. */
dsm_status dsm__sync_semaphore_check(dsm_call *call, const dsm_sync *sync);

dsm_sync_reap_of dsm__sync_lock_reap;
dsm_sync_init_of dsm__sync_semaphore_init, dsm__sync_barrier_init, dsm__sync_event_init,
    dsm__sync_condition_init, dsm__sync_queue_init, dsm__sync_replica_init;
dsm_sync_repair_of dsm__sync_semaphore_repair, dsm__sync_barrier_repair, dsm__sync_queue_repair;
dsm_sync_reap_of dsm__sync_semaphore_reap, dsm__sync_barrier_reap, dsm__sync_condition_reap,
    dsm__sync_queue_reap;

/* Whether the record's last two words are a dsm_turn_shm (mem/turn.h). */
static inline bool dsm__sync_takes_turns(const dsm_sync *sync) {
  return sync->kind == DSM_SYNC_LOCK || sync->kind == DSM_SYNC_SEMAPHORE;
}

#endif
