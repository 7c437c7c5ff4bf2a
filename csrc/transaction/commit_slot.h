/* Commit slots: claim a decision record for the duration of one commit.
 *
 * Any free record can be used. Its lock is robust, so the next claimant learns if the previous
 * holder died. That claimant first locks, and thereby repairs, every stripe that the dead
 * transaction may have armed or allocated extents in. If a stripe is unavailable, it leaves the
 * record unclaimed and tries another.
 *
 *   I  a record is claimed before the first stripe lock is taken, and released after the last
 *   I  a released record has no armed intent and no filled pending extent, or is marked for repair
 *
 *   operation            blocks                              may be killed
 *   dsm_commit_slot      a dead holder's stripes, ≤ wait_ms  anywhere; the next claimant repairs
 *   dsm_commit_slot_end  no                                  anywhere
 */
#ifndef DSM_TRANSACTION_COMMIT_SLOT_H
#define DSM_TRANSACTION_COMMIT_SLOT_H

#include "../stripe/pending_extent.h"

typedef struct dsm_commit_slot {
  uint32_t record;
  uint64_t number; /* the transaction's number */
} dsm_commit_slot;

/* Claims a record with memory for `pending` pending extents. Returns DSM_TOO_MANY above
 * DSM_PENDING_EXTENTS_MAX, DSM_STORE_FULL, or DSM_LOCK_TIMEOUT if all records are in use or cannot
 * be repaired. */
dsm_status dsm_commit_slot_take(dsm_call *call, uint64_t pending, dsm_commit_slot *out);
/* For a new cluster: reserves memory so that one small transaction can commit in a full store. */
dsm_status dsm_commit_slot_reserve(dsm_call *call);
/* Numbers the transaction and activates its pending extents, whose places must already be set. */
dsm_status dsm_commit_slot_begin(dsm_call *call, dsm_commit_slot *slot, uint64_t pending);
/* Releases the record. `clean` means that all its pending extents are empty. Otherwise the next
 * holders of their stripes free them. */
void dsm_commit_slot_end(dsm_call *call, const dsm_commit_slot *slot, bool clean);

/* Repairs the records that a dead participant held. */
dsm_status dsm_commit_slots_repair(dsm_call *call, uint32_t participant);

#endif
