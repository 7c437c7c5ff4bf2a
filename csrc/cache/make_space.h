/* Evicts and moves for an allocation that found the store full.
 *
 *   I  a request that would not fit even without the caches evicts nothing
 *   I  the puts of caches pause during a large or repeated eviction, so that they do not take the
 *      freed memory. A pause ends by itself, so a killed caller cannot prolong it
 *
 * Any function may be killed anywhere. mem/eviction.h lists the locks that a caller may hold.
 */
#ifndef DSM_CACHE_MAKE_SPACE_H
#define DSM_CACHE_MAKE_SPACE_H

#include "tickets.h"

/* The callbacks of mem/eviction.h. */
extern const dsm_evictor dsm_cache_evictor;

/* Whether the node could not allocate `bytes` even if all evictable entries were gone. */
bool dsm_cache_hopeless(dsm_space *space, unsigned node, uint64_t bytes);

/* Like dsm_evict_for_fault, for a write to a cache. If the value is `optional`, little is evicted,
 * because the caller can do without storing it. */
bool dsm_cache_evict_for_fault(dsm_call *call, unsigned attempt, bool optional, uint64_t keep);

/* Whether another call is evicting for a large allocation, whose memory a put must not take. */
static inline bool dsm_cache_paused(const dsm_space *space, const dsm_cache *cache) {
  return dsm_load_relaxed_u32(&dsm_cache_record(space, cache)->paused_until) != 0;
}

/* Waits for the end of the pause. DSM_LOCK_TIMEOUT after call->wait_ms. */
dsm_status dsm_cache_await_resumption(dsm_call *call, const dsm_cache *cache);

#endif
