/* Copies the entries of a hash table to private memory, one shard at a time.
 *
 * The columns have the form of a request's keys and values (request.h). A listing with a limit has
 * a heap of its best entries, and copies only those that enter the heap. An entry is better if its
 * value is larger, or else if its key is smaller. NaN is the smallest value.
 *
 * A listing belongs to one thread. It holds no lock between two calls.
 */
#ifndef DSM_HASHTABLE_LISTING_H
#define DSM_HASHTABLE_LISTING_H

#include "shard.h"

/* Start with zeros, and optionally a limit. The caller may take over a column, and free it. */
typedef struct dsm_ht_listing {
  uint64_t limit; /* unless it is 0, the entries are the best ones and some others */
  uint64_t count;
  uint64_t *keys, *values;
  uint8_t *strings;
  uint64_t capacity, string_capacity;
  uint64_t *heap, heap_count; /* indexes of entries; the first is the worst */
  unsigned next_shard;
} dsm_ht_listing;

/* Continues the listing. Run it again after DSM_RETRY and DSM_LOCK_TIMEOUT. DSM_STORE_FULL means
 * that this process has no memory for it. */
dsm_status dsm_ht_listing_run(dsm_ht_listing *listing, dsm_ht *table, uint32_t wait_ms);
void dsm_ht_listing_end(dsm_ht_listing *listing);

#endif
