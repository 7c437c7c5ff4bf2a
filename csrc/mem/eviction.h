/* Evicting cache entries for an allocation that found the store full.
 *
 * Every layer allocates, but only the cache layer knows which objects may go. The space's `evictor`
 * is the way from the lower layers to that one. node/cluster_state.c sets it to the callbacks
 * of cache/make_space.h. Eviction uses the lower layers in turn, so a caller must expect them to be
 * reentered.
 *
 * A request that could not be met even without the caches evicts nothing. Any other one competes
 * with the puts of caches, which take the freed memory and hold the locks that eviction needs. The
 * caller therefore counts its attempts from 0, and later attempts pause those puts for longer.
 *
 *   operation             locks that the caller may hold  waits for a stripe
 *   dsm_evict_memory      any except an arena's           no
 *   dsm_evict_for_fault   no stripe's and no arena's      briefly
 *
 * Both may be killed anywhere.
 */
#ifndef DSM_MEM_EVICTION_H
#define DSM_MEM_EVICTION_H

#include "space.h"

/* Frees about `bytes` in long runs of the node's arena. If `node` is -1, they are what the kernel
 * lacks, and any arena serves. Returns DSM_OK if the allocation is worth another attempt, and
 * otherwise DSM_STORE_FULL. Both leave call->fault as it was. DSM_LOCK_TIMEOUT if nothing was freed
 * and an arena stays locked for the call's wait. */
static inline dsm_status dsm_evict_memory(dsm_call *call, int node, uint64_t bytes,
                                          unsigned attempt) {
  if (call->evicting) return DSM_STORE_FULL;
  return call->space->evictor->evict_memory(call, node, bytes, attempt);
}

/* Frees the run that dsm_arena_take could not find, according to call->fault, which it leaves as it
 * was. Returns whether the allocation is worth another attempt. */
static inline bool dsm_evict_for_fault(dsm_call *call, unsigned attempt) {
  return !call->evicting && call->space->evictor->evict_for_fault(call, attempt);
}

/* Returns the status of `operation`, which is repeated while eviction can make space for it. */
#define DSM_RETURN_EVICTING(call, operation)                                                       \
  for (unsigned attempt_ = 0;; attempt_++) {                                                       \
    dsm_status status_ = (operation);                                                              \
    if (DSM_LIKELY(status_ != DSM_STORE_FULL) || !dsm_evict_for_fault(call, attempt_))             \
      return status_;                                                                              \
  }

#endif
