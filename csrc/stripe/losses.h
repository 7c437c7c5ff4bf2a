/* The corruption state in a stripe's lock word: whether it needs repair, and what it has lost.
 *
 * These functions need no lock unless noted. A spurious flag costs one check, never an object.
 */
#ifndef DSM_STRIPE_LOSSES_H
#define DSM_STRIPE_LOSSES_H

#include "../mem/space.h"

/* The number of the stripe's objects that were lost with their keys and whose loss has not been
 * accepted. While it is nonzero, a miss returns DSM_NO_REPLICAS. */
uint64_t dsm_losses_count(const dsm_space *space, uint32_t stripe);
/* Needs the stripe's lock. A count of 0 accepts the losses. */
void dsm_losses_set(const dsm_space *space, uint32_t stripe, uint64_t count);

/* Defers the repair to the stripe's next lock holder and to the scrubbers (scrub.h). */
void dsm_repair_request(const dsm_space *space, uint32_t stripe);
/* Asks the coordinator to check every arena soon. */
void dsm_repair_request_arenas(const dsm_space *space);

#endif
