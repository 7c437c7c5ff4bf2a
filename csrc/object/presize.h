/* Grows the hash tables once before a bulk load, which would otherwise rehash each key repeatedly.
 *
 * This is a hint. It waits for no lock, evicts nothing and does nothing if memory is scarce. Each
 * table is replaced in one intent, as in a put, so the caller may be killed anywhere.
 */
#ifndef DSM_OBJECT_PRESIZE_H
#define DSM_OBJECT_PRESIZE_H

#include "../mem/space.h"

/* Sizes the tables for `keys` in total, including those present. The caller holds no lock. */
void dsm_presize_tables(dsm_space *space, uint64_t keys, uint32_t replicas);
/* Undoes that for keys that did not come, because they were duplicates or the load failed. */
void dsm_shrink_tables(dsm_space *space);

#endif
