/* Repairs one stripe from its replicas. The process that finds the corruption runs the repair.
 *
 * With the stripe's lock held, the stripe is verified at all its nodes (verify.h) and then repaired
 * (repair_stripe.c). A corrupt object is restored from the replica with the highest version and a
 * valid checksum. Counts and lists are rebuilt. Objects that lost their slot are found in the
 * stripe's memory. If no replica has a valid value, the key remains without one (DSM_CODEC_LOST): a
 * read returns DSM_NO_REPLICAS, and a put restores it. If the key is lost too, PENDING_LOST marks
 * the whole stripe until the loss is accepted.
 *
 *   I  PENDING_DAMAGE is set throughout a repair. Readers therefore distrust a miss in a
 *      half-repaired table, and the next lock holder restarts the repair of a dead process. Repair
 *      is idempotent
 *   I  a valid object is never overwritten or freed before another copy has taken its place
 */
#ifndef DSM_REPAIR_REPAIR_H
#define DSM_REPAIR_REPAIR_H

#include "../stripe/table.h"

/* Needs the stripe's lock. DSM_OK means that the stripe is now consistent, even if data was lost.
 * Returns DSM_CORRUPT if it cannot be repaired in place. DSM_OS means that this process lacks
 * memory or a node's segment, so another must repair it. */
dsm_status dsm_stripe_repair_locked(dsm_call *call, uint32_t stripe, dsm_route *route);
/* Like dsm_stripe_repair_locked. If the store was too full, *shortage is the allocation's fault.
 * Otherwise its `what` is NULL. */
dsm_status dsm_stripe_repair_measuring(dsm_call *call, uint32_t stripe, dsm_route *route,
                                       dsm_fault *shortage);

#endif
