/* Measures the caches that have no bound, and evicts from the largest. */
#include "quota.h"

#include "reclaim.h"

#define QUOTA_SHARE 4u    /* of the file system or the memory limit */
#define CATCH_UP_STEPS 8u /* that one put evicts beyond its own size, after others have exceeded */
#define CREDIT_SHARE 128u /* of the unused quota */
#define CREDIT_STEPS_MAX 16u

typedef struct usage {
  uint64_t bytes;
  uint64_t largest; /* the page of the cache with most of them, or 0 */
} usage;

void dsm_quota_update(dsm_cache *cache, const dsm_os_budget *budget) {
  dsm_store_relaxed_u64(&cache->pressure.quota,
                        dsm_min(dsm_os_capacity_bytes(), budget->ceiling) / QUOTA_SHARE);
}

uint64_t dsm_quota_bytes(dsm_cache *cache) {
  if (!dsm_load_relaxed_u64(&cache->pressure.quota)) {
    dsm_os_budget budget = dsm_os_budget_read();
    dsm_quota_update(cache, &budget);
  }
  return dsm_load_relaxed_u64(&cache->pressure.quota);
}

static usage measure_usage(const dsm_space *space) {
  usage total = {0, 0};
  uint64_t page = 0, most = 0;
  for (uint32_t step = 0; step < DSM_REGIONS_MAX; step++) {
    dsm_cache cache;
    if (!(page = dsm_cache_directory_next(space, page))) break;
    if (!dsm_cache_open_page(space, page, &cache) || !dsm_quota_applies(space, &cache)) continue;
    uint64_t weight = 0;
    for (dsm_queue queue = DSM_QUEUE_SMALL; queue < DSM_QUEUE_COUNT; queue++)
      weight += dsm_load_relaxed_u64(&dsm_cache_record(space, &cache)->queues[queue].weight);
    uint64_t bytes = weight * DSM_CACHE_ENTRY_BYTES * cache.replicas;
    total.bytes += bytes;
    if (bytes > most) most = bytes, total.largest = page;
  }
  return total;
}

/* Evicts at least `bytes` from the cache at `page`, and adds them to *freed. */
static dsm_status evict_bytes(dsm_call *call, dsm_cache *cache, uint64_t page, uint64_t keep,
                              uint64_t bytes, uint64_t *freed) {
  dsm_cache other;
  if (page != cache->page) {
    if (!page || !dsm_cache_open_page(call->space, page, &other)) return DSM_NOT_FOUND;
    cache = &other;
  }
  dsm_status status = DSM_OK;
  uint32_t spare = 0;
  for (uint64_t end = *freed + bytes, size = 0; *freed < end;) {
    if ((status = dsm_cache_evict_any(call, cache, keep, &spare, &size)) != DSM_OK) break;
    *freed += dsm_max(size, DSM_CACHE_ENTRY_BYTES) * cache->replicas;
  }
  if (spare) dsm_ticket_free(call->space, cache, spare);
  return status;
}

/* Evicts until `needed` more bytes fit, or until *freed reaches `most`. It measures again after
 * each step, because other processes evict for the same excess. */
static dsm_status make_fit(dsm_call *call, dsm_cache *cache, uint64_t keep, uint64_t needed,
                           uint64_t most, uint64_t *freed) {
  uint64_t quota = dsm_quota_bytes(cache);
  while (*freed < most) {
    usage now = measure_usage(call->space);
    if (now.bytes + needed <= quota) break;
    uint64_t step = dsm_min(now.bytes + needed - quota, DSM_QUOTA_STEP_BYTES);
    DSM_TRY(evict_bytes(call, cache, now.largest, keep, step, freed));
  }
  return DSM_OK;
}

bool dsm_quota_admit(dsm_call *call, dsm_cache *cache, uint64_t keep, uint64_t bytes,
                     uint64_t *credit) {
  uint64_t quota = dsm_quota_bytes(cache), needed = bytes * cache->replicas;
  uint64_t unused = quota - dsm_min(quota, measure_usage(call->space).bytes + needed);
  *credit = dsm_min(DSM_QUOTA_STEP_BYTES + unused / CREDIT_SHARE,
                    CREDIT_STEPS_MAX * DSM_QUOTA_STEP_BYTES);
  if (unused) return false;
  uint64_t freed = 0, most = 2 * bytes + CATCH_UP_STEPS * DSM_QUOTA_STEP_BYTES;
  make_fit(call, cache, keep, needed, most * cache->replicas, &freed);
  return freed > 0;
}

dsm_status dsm_quota_trim(dsm_call *call, dsm_cache *cache) {
  if (!dsm_quota_applies(call->space, cache)) return dsm_cache_trim(call, cache);
  uint64_t freed = 0, most = measure_usage(call->space).bytes; /* writers cannot prolong the call */
  dsm_status status = make_fit(call, cache, 0, 0, most, &freed);
  return status == DSM_NOT_FOUND ? DSM_OK : status;
}
