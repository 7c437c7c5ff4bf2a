/* Commit slots: having a decision record for the time of one commit.
 *
 * Any free record will do. Its lock is robust, so the next to take it learns of the death of who
 * had it, and first visits every stripe that the dead transaction may have armed or taken extents
 * for: taking a stripe's lock repairs it. A stripe that cannot be visited now leaves the record
 * unclaimed, and another one is tried.
 *
 *   I  a record is claimed before the first stripe's lock and dropped after the last
 *   I  a record that is dropped has no armed intent and no filled pending extent, or is marked for
 *      a repair
 *
 * operation            blocks                            may be killed
 * dsm_commit_slot      stripes of a dead one, ≤ wait_ms  anywhere; the next one repairs
 * dsm_commit_slot_end  no                                anywhere
 */
#ifndef DSM_TRANSACTION_COMMIT_SLOT_H
#define DSM_TRANSACTION_COMMIT_SLOT_H

#include "../stripe/pending_extent.h"

typedef struct dsm_commit_slot {
  uint32_t record;
  uint64_t number; /* of this transaction */
} dsm_commit_slot;

/* Takes a record with memory for so many pending extents. DSM_TOO_MANY beyond
 * DSM_PENDING_EXTENTS_MAX, DSM_STORE_FULL, DSM_LOCK_TIMEOUT if all records are in use or cannot be
 * repaired. */
dsm_status dsm_commit_slot_take(dsm_call *call, uint64_t pending, dsm_commit_slot *out);
/* For a new cluster: memory for small transactions, one at a time, whatever else is full. */
dsm_status dsm_commit_slot_reserve(dsm_call *call);
/* Gives the transaction its number and opens the pending extents; their places are written
 * before. */
dsm_status dsm_commit_slot_begin(dsm_call *call, dsm_commit_slot *slot, uint64_t pending);
/* Drops the record. clean: all its pending extents are empty; else they go back with their
 * stripes. */
void dsm_commit_slot_end(dsm_call *call, const dsm_commit_slot *slot, bool clean);

/* Repairs the records that a dead participant had. */
dsm_status dsm_commit_slots_repair(dsm_call *call, uint32_t participant);

#endif
