/* Arrays of bytes that consist of pages.
 *
 * One word owns an array. It is 0 or a *directory*, which is a block with the number of pages and
 * then their blocks. The only page of a short array may be smaller than the others. A kill or a
 * failure can leave 0 as the last page.
 *
 * The caller holds the lock of the array's shard. Failures are those of pool.h.
 */
#ifndef DSM_HASHTABLE_PAGED_H
#define DSM_HASHTABLE_PAGED_H

#include "pool.h"

#define DSM_HT_PAGE_BYTES (32 * DSM_KIB)

/* An array's pages. They stay valid until it grows. */
typedef const uint64_t *dsm_ht_pages;

static inline dsm_ht_pages dsm_ht_pages_of(const dsm_ht *table, uint64_t array) {
  return (const uint64_t *)dsm_ht_address(table, array) + 1;
}

static inline void *dsm_ht_at(const dsm_ht *table, dsm_ht_pages pages, uint64_t offset) {
  uint8_t *page = dsm_ht_address(table, pages[offset / DSM_HT_PAGE_BYTES]);
  return page + offset % DSM_HT_PAGE_BYTES;
}

/* The part of a range that is in its first page. */
static inline uint64_t dsm_ht_contiguous(uint64_t offset, uint64_t bytes) {
  return dsm_min(bytes, DSM_HT_PAGE_BYTES - offset % DSM_HT_PAGE_BYTES);
}

static inline uint64_t dsm_ht_array_bytes(const dsm_ht *table, uint64_t array) {
  const uint64_t *directory = dsm_ht_address(table, array);
  if (!array || !directory[0]) return 0;
  return (directory[0] - 1) * DSM_HT_PAGE_BYTES + dsm_ht_block_bytes(directory[directory[0]]);
}

/* Makes an array at least `bytes` long, which is not 0. The new bytes are undefined. */
dsm_status dsm_ht_array_extend(dsm_ht *table, dsm_ht_shard_shm *shard, uint64_t *array,
                               uint64_t bytes);
/* Frees all but the first `kept` pages, and with the last one the array. */
dsm_status dsm_ht_array_trim(dsm_ht *table, uint64_t *array, uint64_t kept);

void dsm_ht_array_write(const dsm_ht *table, dsm_ht_pages pages, uint64_t offset,
                        const void *source, uint64_t bytes);
void dsm_ht_array_read(const dsm_ht *table, dsm_ht_pages pages, uint64_t offset, void *target,
                       uint64_t bytes);
bool dsm_ht_array_equals(const dsm_ht *table, dsm_ht_pages pages, uint64_t offset,
                         const void *other, uint64_t bytes);

#endif
