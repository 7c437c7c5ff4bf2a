/* Keeps a cache's puts from taking the last memory of the store.
 *
 * When the memory that the arenas can still obtain falls below a tenth of the evictable bytes, puts
 * evict by the cache's policy instead of growing the arenas. If that leaves no run that is long
 * enough, one window is vacated (vacate.h). The work is proportional to the size of the value.
 * Between two checks, a process may put a number of bytes, which is its *credit*.
 *
 * Headroom is a preference. A put may use it if nothing can be evicted, because every allocation
 * can take memory back from the caches (make_space.h).
 *
 * All state is a hint, which threads read and store without a lock. Any function may be killed
 * anywhere. The caller holds no lock.
 */
#ifndef DSM_CACHE_HEADROOM_H
#define DSM_CACHE_HEADROOM_H

#include "tickets.h"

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

/* Evicts entries and returns about `bytes` to the kernel, to relieve a control group to which
 * `charged` bytes of shared memory are charged. Returns false if the caches cannot give so much.
 * Caches stay intact while they are smaller than `high_free` (os/os_budget.h). */
bool dsm_cache_relieve_group(dsm_call *call, uint64_t bytes, uint64_t charged, uint64_t high_free);
/* Returns up to `bytes` of free pages to the kernel. Evicts entries only if they cover the rest. */
void dsm_cache_release_dispensable(dsm_call *call, uint64_t bytes, uint64_t charged);

#endif
