/* The heap that holds the tables and numbers of records. Internal to csrc/sync.
 *
 * Each record stores the pages that it owns, and all other pages are free. There is no free list
 * that a kill could corrupt, and neighboring free ranges need no merging. Small extents come from a
 * window, which is a free range near the bottom that the last search found. Large extents are
 * placed at the top, so that long-lived small ones do not divide the space that they need.
 *
 *   I  free pages have no memory and read as zeros
 *   I  a record owns its pages before they get memory, and until that memory is released
 *   I  the window contains only free pages. It may be empty at any time
 *
 * All functions need the registry lock and may be killed anywhere.
 */
#ifndef DSM_SYNC_SYNC_HEAP_H
#define DSM_SYNC_SYNC_HEAP_H

#include "sync.h"

/* Gives zeroed pages to a record that has none. `count` is the number of records. After an error
 * the record has none. DSM_TOO_MANY, DSM_STORE_FULL, DSM_CORRUPT. */
dsm_status dsm__sync_heap_allocate(dsm_call *call, uint32_t count, dsm_sync_shm *record,
                                   uint64_t bytes);
/* Releases the record's pages and their memory. It is idempotent. */
void dsm__sync_heap_free(const dsm_space *space, dsm_sync_shm *record);

#endif
