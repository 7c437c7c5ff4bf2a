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
 *   I  an intact object is not counted as lost because its table cannot grow. It stays an *orphan*
 *      until there is memory or the stripe moves. Only that move may lock the stripe meanwhile, so
 *      no change can mistake the key for absent
 *
 * Quarantining the stripe until check() would turn one flipped bit into an outage. A loss is never
 * hidden, because that would be a wrong answer. Taking an older value from a checkpoint is a
 * decision about the program's data, so the caller must request it.
 */
#ifndef DSM_REPAIR_REPAIR_H
#define DSM_REPAIR_REPAIR_H

#include "../stripe/table.h"

/* Needs the stripe's lock. DSM_OK means that the stripe is now consistent, even if data was lost.
 * Returns DSM_CORRUPT if it cannot be repaired in place. DSM_OS means that this process lacks
 * memory or a node's segment, so another must repair it. */
dsm_status dsm_stripe_repair_locked(dsm_call *call, uint32_t stripe, dsm_route *route);

/* Why a repair failed. */
typedef struct dsm_repair_outcome {
  dsm_fault shortage; /* if `what` is set: the allocation for which the store was too full */
  bool has_orphans;
} dsm_repair_outcome;

/* Like dsm_stripe_repair_locked, and fills in the outcome. */
dsm_status dsm_stripe_repair_measuring(dsm_call *call, uint32_t stripe, dsm_route *route,
                                       dsm_repair_outcome *outcome);

/* Copies the orphans at `source` to the nodes of the stripe's next route. Needs the stripe's lock.
 * A kill leaves only leftovers of the move. */
dsm_status dsm_stripe_copy_orphans(dsm_call *call, uint32_t stripe, unsigned source,
                                   const uint8_t *nodes, uint32_t node_count);

#endif
