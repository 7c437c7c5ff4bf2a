/* The chain of cache records and the pool that they are allocated from. */
#include "cache_directory.h"

#include "../base/crash.h"

static uint64_t sealed(const dsm_space *space, const dsm_atomic_u64 *word, uint64_t value) {
  return dsm_seal(value, dsm_space_locator(space, DSM_CONTROL_SEGMENT, word));
}

dsm_status dsm_cache_pool_take(dsm_call *call, uint64_t pages, uint64_t *first) {
  const dsm_space *space = call->space;
  dsm_atomic_u64 *word = &dsm_space_control(space)->cache_pages;
  uint64_t raw = dsm_load_acquire_u64(word), used;
  do {
    used = raw & DSM_SEAL_VALUE_MASK;
    if (raw && raw != sealed(space, word, used))
      return dsm_fail(call, DSM_CORRUPT, "the size of the cache pool is corrupt", -1, -1, raw, 0);
    if (used + pages > space->layout.cache_pool_pages)
      return dsm_fail(call, DSM_STORE_FULL, "no space for the cache's metadata", -1, -1,
                      pages * DSM_PAGE_BYTES, 0);
  } while (!dsm_cas_acq_rel_u64(word, &raw, sealed(space, word, used + pages)));
  *first = used + 1;
  return DSM_OK;
}

uint64_t dsm_cache_directory_next(const dsm_space *space, uint64_t page) {
  const dsm_atomic_u64 *word =
      page ? &dsm_cache_link(space, page)->next : &dsm_space_control(space)->cache_first;
  uint64_t next = dsm_cache_word(space, word);
  return next <= space->layout.cache_pool_pages ? next : 0;
}

uint64_t dsm_cache_directory_find(const dsm_space *space, uint32_t region) {
  uint64_t page = 0;
  for (uint32_t step = 0; step < DSM_REGIONS_MAX; step++) {
    page = dsm_cache_directory_next(space, page);
    if (!page || dsm_cache_word(space, &dsm_cache_link(space, page)->region) == region + 1)
      return page;
  }
  return 0;
}

uint64_t dsm_cache_directory_add(const dsm_space *space, uint32_t region, uint64_t page) {
  dsm_atomic_u64 *first = &dsm_space_control(space)->cache_first;
  dsm_cache_link_shm *link = dsm_cache_link(space, page);
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &link->region, region + 1);
  for (;;) {
    uint64_t raw = dsm_load_acquire_u64(first), existing = dsm_cache_directory_find(space, region);
    if (existing) return existing;
    dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &link->next, dsm_cache_word(space, first));
    DSM_CRASH_POINT("cache.record");
    if (dsm_cas_acq_rel_u64(first, &raw, sealed(space, first, page))) return page;
  }
}

static uint64_t traits_of(const dsm_space *space, uint32_t region) {
  uint64_t page = dsm_cache_directory_find(space, region);
  return page ? dsm_cache_word(space, &dsm_cache_link(space, page)->traits) : 0;
}

bool dsm_region_is_disposable(const dsm_space *space, uint32_t region) {
  return traits_of(space, region) & DSM_CACHE_DISPOSABLE;
}

bool dsm_region_yields(const dsm_space *space, uint32_t region) {
  return traits_of(space, region) & DSM_CACHE_YIELDS;
}
