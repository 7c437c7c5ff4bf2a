/* Opens a hash table, counts its keys and clears it. table_layout.h describes the design. */
#ifndef DSM_HASHTABLE_HASHTABLE_H
#define DSM_HASHTABLE_HASHTABLE_H

#include "table_layout.h"

/* Maps the header. Close the handle also after a failure. */
dsm_status dsm_ht_open(dsm_ht *table, const dsm_os_segment *file);
/* Initializes a file of zeros, which no other process has yet. */
dsm_status dsm_ht_create(dsm_ht *table, dsm_ht_key_type key_type, bool is_float, uint64_t seed);
void dsm_ht_close(dsm_ht *table);

/* Both return DSM_LOCK_TIMEOUT, and have no effect, if a shard stays locked for wait_ms. */
dsm_status dsm_ht_count(dsm_ht *table, uint32_t wait_ms, uint64_t *out);
dsm_status dsm_ht_clear(dsm_ht *table, uint32_t wait_ms);

#endif
