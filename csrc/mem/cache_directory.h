/* The directory of caches: which regions are caches, and the pool that holds their metadata.
 *
 * The directory is a chain of records in the pool, whose pages are counted from 1. Pool space is
 * taken by one compare-and-swap and is never released. A record joins the chain by one
 * compare-and-swap, after it is complete. No function takes a lock, and a kill wastes at most the
 * space of one allocation.
 *
 * The directory is in this layer because repairs consult it. cache/tickets.h defines the rest of a
 * cache's record.
 */
#ifndef DSM_MEM_CACHE_DIRECTORY_H
#define DSM_MEM_CACHE_DIRECTORY_H

#include "space.h"

#define DSM_CACHE_DISPOSABLE 1u /* a lost entry is a miss and is not reported as a loss */
#define DSM_CACHE_YIELDS 2u     /* entries are evicted when the store is full */

/* The start of a cache's record. All words are sealed. */
typedef struct dsm_cache_link_shm {
  dsm_atomic_u64 next; /* page of the next older record, or 0 */
  dsm_atomic_u64 region;
  dsm_atomic_u64 traits; /* DSM_CACHE_* */
} dsm_cache_link_shm;

static inline uint64_t dsm_cache_page_offset(const dsm_space *space, uint64_t page) {
  return space->layout.cache_pool + (page - 1) * DSM_PAGE_BYTES;
}

static inline dsm_cache_link_shm *dsm_cache_link(const dsm_space *space, uint64_t page) {
  return (dsm_cache_link_shm *)(void *)(space->control.base + dsm_cache_page_offset(space, page));
}

/* The value of a sealed word of the control segment, or 0 if the word is corrupt. */
static inline uint64_t dsm_cache_word(const dsm_space *space, const dsm_atomic_u64 *word) {
  bool ok;
  return dsm_sealed_load(space, DSM_CONTROL_SEGMENT, word, &ok);
}

/* Takes address space from the pool. The caller backs it. DSM_STORE_FULL, DSM_CORRUPT. */
dsm_status dsm_cache_pool_take(dsm_call *call, uint64_t pages, uint64_t *first);

/* The page of the record after the one at `page`, or of the first for 0. Returns 0 at the end. */
uint64_t dsm_cache_directory_next(const dsm_space *space, uint64_t page);
/* The page of the region's record, or 0 if the region is not a cache. */
uint64_t dsm_cache_directory_find(const dsm_space *space, uint32_t region);
/* Publishes the record at `page`. Returns that page, or the page of a record that another process
 * published first for the same region. */
uint64_t dsm_cache_directory_add(const dsm_space *space, uint32_t region, uint64_t page);

bool dsm_region_is_disposable(const dsm_space *space, uint32_t region);
bool dsm_region_yields(const dsm_space *space, uint32_t region);

#endif
