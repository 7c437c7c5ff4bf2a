/* Caches in a store that is nearly full: headroom, compaction, and eviction for other allocations.
 *
 * Before a put, a cache does three things, each in proportion to the size of the value:
 *
 *   headroom    When the memory that the arenas can still obtain falls below a tenth of the
 *               evictable bytes, puts evict by the cache's policy instead of growing the arenas.
 *   free run    If that leaves no run that is long enough, one window is vacated (vacate.h).
 *   compaction  If the arenas grow beyond a cache's max_bytes, sparse windows are vacated by moves.
 *
 * Headroom is a preference. A put may use it if nothing can be evicted, because every allocation
 * can take memory back from the caches (mem/eviction.h).
 *
 * All state is a hint, which threads read and store without a lock. Any function may be killed
 * anywhere. The caller holds no lock.
 */
#ifndef DSM_CACHE_PRESSURE_H
#define DSM_CACHE_PRESSURE_H

#include "tickets.h"

/* The callbacks of mem/eviction.h. */
extern const dsm_evictor dsm_cache_evictor;

/* A put that is about to allocate. */
typedef struct dsm_admission {
  uint64_t hash;
  uint64_t bytes;  /* of the object */
  bool adds;       /* the key is new, and no entry was evicted for the bound */
  uint32_t *spare; /* as for dsm_cache_evict_for */
} dsm_admission;

/* Returns whether the put needs dsm_cache_admit. If not, spends this process's credit. */
static inline bool dsm_cache_spend(dsm_cache *cache, uint64_t bytes) {
  uint64_t credit = dsm_load_relaxed_u64(&cache->pressure.credit);
  if (DSM_UNLIKELY(credit < bytes || dsm_load_relaxed_u64(&cache->pressure.free_pages)))
    return true;
  dsm_store_relaxed_u64(&cache->pressure.credit, credit - bytes);
  return false;
}

/* Frees space for the put as described above. It never fails, as the put may succeed anyway. */
void dsm_cache_admit(dsm_call *call, dsm_cache *cache, const dsm_admission *put);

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
