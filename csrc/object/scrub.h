/* Looking for damage in what nobody reads: one stripe at one node at a time.
 *
 * Objects are verified as a reader does, without the lock and with their checksums, large ones
 * pinned. Then the structure is verified under the stripe's lock, for a short time: values are not
 * hashed again, and a table of more than DSM_SCRUB_SLOTS slots is left to check(). A stripe whose
 * lock somebody holds is left to the next round. What is found is repaired (repair.h).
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

/* Returns the bytes looked at; *damaged: something was found, repaired or not. Nothing if the route
 * does not name the node. */
uint64_t dsm_scrub_stripe(dsm_call *call, unsigned node, uint32_t stripe, dsm_scrub_parts parts,
                          bool *damaged);

#endif
