/* Repairing one stripe from its replicas, by whoever meets the damage.
 *
 * With the stripe's lock held, everything of the stripe at all its nodes is verified (verify.h),
 * and what does not hold is repaired (repair_stripe.c): a damaged object is taken from the replica
 * with the highest version whose checksum holds, counts and lists are made anew, objects that lost
 * their slot are found in the stripe's memory. Of an object that no replica tells, the key stays,
 * with no value (DSM_CODEC_LOST): reading it is DSM_NO_REPLICAS, putting it makes it whole. If not
 * even the key is known, PENDING_LOST says so of the whole stripe until the loss is accepted.
 *
 *   I  while a stripe is repaired PENDING_DAMAGE is set, so that no miss is believed that comes
 *      from a half-repaired table, and so that whoever finds the repairer dead begins anew:
 *      repairing is idempotent
 *   I  no valid object is overwritten or freed before another copy of it is in its place
 */
#ifndef DSM_REPAIR_REPAIR_H
#define DSM_REPAIR_REPAIR_H

#include "../stripe/table.h"

/* With the lock held. DSM_OK: the stripe holds now, whatever was lost. DSM_CORRUPT: it cannot be
 * repaired in place; DSM_OS: by others, since we lack memory or a node's segment. */
dsm_status dsm_stripe_repair_locked(dsm_call *call, uint32_t stripe, dsm_route *route);

#endif
