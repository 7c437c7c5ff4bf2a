/* The default bound. A cluster's yielding caches that have no bound of their own share one *quota*:
 * a quarter of the segments' file system or of the memory limit, whichever is less.
 *
 * Their usage is the weight of their evictable tickets, in all replicas. Dirty entries do not
 * count. A process compares usage and quota again after it has put its *credit*, which shrinks to
 * DSM_QUOTA_STEP_BYTES near the quota. It then evicts from the largest of these caches by that
 * cache's policy. Each process can therefore exceed the quota by its credit, or by one value that
 * replaces a smaller one.
 *
 * The quota is a hint of this process. Any function may be killed anywhere. The caller holds no
 * lock.
 */
#ifndef DSM_CACHE_QUOTA_H
#define DSM_CACHE_QUOTA_H

#include "../base/sizes.h"
#include "../os/os_budget.h"
#include "tickets.h"

#define DSM_QUOTA_STEP_BYTES (32 * DSM_KIB)

static inline bool dsm_quota_applies(const dsm_space *space, const dsm_cache *cache) {
  return dsm_cache_bound(space, cache).kind == DSM_BOUND_NONE && dsm_cache_yields(space, cache);
}

/* Computes the quota again, because a limit may have changed. */
void dsm_quota_update(dsm_cache *cache, const dsm_os_budget *budget);
/* The quota in bytes. */
uint64_t dsm_quota_bytes(dsm_cache *cache);

/* Whether an entry of `bytes` is larger than the quota that applies to its cache. */
static inline bool dsm_quota_refuses(const dsm_space *space, dsm_cache *cache, uint64_t bytes) {
  return DSM_UNLIKELY(bytes > DSM_QUOTA_STEP_BYTES) && dsm_quota_applies(space, cache) &&
         bytes * cache->replicas > dsm_quota_bytes(cache);
}

/* Evicts so that an entry of `bytes` fits, but not the entry with the hash `keep`. The work is
 * proportional to `bytes`. Returns whether it has evicted. */
bool dsm_quota_admit(dsm_call *call, dsm_cache *cache, uint64_t keep, uint64_t bytes,
                     uint64_t *credit);
/* Evicts until the quota holds, or the cache's own bound if it has one, as far as it can.
 * DSM_LOCK_TIMEOUT: call again. */
dsm_status dsm_quota_trim(dsm_call *call, dsm_cache *cache);

#endif
