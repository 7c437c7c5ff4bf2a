/* Validates a synchronization record and its share of the heap.
 *
 * Under the record's lock, it checks that every sealed word verifies, that a semaphore's permits
 * add up, and that a queue's items from head to tail are intact. Counters, atomic arrays and a
 * lock's owner word have no checksum and cannot be validated.
 *
 *   operation            blocks         may be killed
 *   dsm_sync_valid       record's lock  anywhere; it stores nothing
 *   dsm_sync_rebuild  record's lock  anywhere; derived words are recomputed, as after a death
 */
#ifndef DSM_SYNC_SYNC_VALID_H
#define DSM_SYNC_SYNC_VALID_H

#include "sync.h"

/* Returns DSM_CORRUPT if the record is invalid. Can also fail with DSM_LOCK_TIMEOUT. */
dsm_status dsm_sync_valid(dsm_call *call, const dsm_sync *sync);
/* Recomputes the derived words. Returns DSM_CORRUPT if the record is still invalid. */
dsm_status dsm_sync_rebuild(dsm_call *call, const dsm_sync *sync);

#endif
