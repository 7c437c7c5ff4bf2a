/* Scrubbing: finds corruption in data that is not being read, one stripe of one node at a time.
 *
 * Objects and their checksums are verified without the lock, as in a read, and large objects are
 * pinned. The structure is then verified under the stripe's lock. To keep that short, values are
 * not hashed again, and tables of more than DSM_SCRUB_SLOTS slots are left to check(). A locked
 * stripe is skipped until the next round. Any corruption found is repaired (repair.h).
 */
#ifndef DSM_OBJECT_SCRUB_H
#define DSM_OBJECT_SCRUB_H

#include "../stripe/table.h"

#define DSM_SCRUB_SLOTS 16384u

typedef enum dsm_scrub_parts {
  DSM_SCRUB_VALUES = 1,    /* takes no lock unless it finds corruption */
  DSM_SCRUB_STRUCTURE = 2, /* only at the stripe's primary */
  DSM_SCRUB_ALL = 3,
} dsm_scrub_parts;

/* Returns the bytes verified. Sets *corrupt if corruption was found, even if it was repaired. Does
 * nothing if the node is not in the route. */
uint64_t dsm_scrub_stripe(dsm_call *call, unsigned node, uint32_t stripe, dsm_scrub_parts parts,
                          bool *corrupt);

#endif
