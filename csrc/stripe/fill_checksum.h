/* Computes the deferred checksums of values larger than one page.
 *
 * A put of a large value leaves its hash word 0 and marks the stripe. The background worker of the
 * node that holds the value later pins it, hashes it without a lock, and stores the word. This
 * normally takes one service time slice plus the time to read the value. Until then, a get does not
 * detect corruption of the value's bytes. The header and key are always covered. check() fills in
 * any missing checksum that it finds.
 *
 * Hashing a large value takes about as long as copying it, and the stripe would be locked
 * meanwhile. Safety under kills does not depend on the checksum, because a value is complete before
 * its intent is armed.
 */
#ifndef DSM_STRIPE_FILL_CHECKSUM_H
#define DSM_STRIPE_FILL_CHECKSUM_H

#include "table.h"

/* True if any stripe at the node has pending checksums. */
bool dsm_fill_checksum_due(const dsm_space *space, unsigned node);
/* Computes the pending checksums at one node. Never waits for a lock; busy stripes stay marked. */
void dsm_fill_checksum_node(dsm_call *call, unsigned node);
/* Computes the pending checksums of one stripe at one node. The stripe's lock must be held. */
dsm_status dsm_fill_checksum_locked(dsm_call *call, unsigned node, uint32_t stripe);

#endif
