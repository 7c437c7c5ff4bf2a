/* The corruption state in a stripe's lock word: whether it needs repair, and what it has lost.
 *
 * These functions need no lock unless noted. A spurious flag costs one check, never an object.
 */
#ifndef DSM_STRIPE_LOSSES_H
#define DSM_STRIPE_LOSSES_H

#include "../mem/space.h"

/* Objects of the stripe that were lost with their keys, and not yet accepted as lost: while there
 * are any, a miss is DSM_NO_REPLICAS. */
uint64_t dsm_losses_count(const dsm_space *space, uint32_t stripe);
/* With the lock held; 0: they are accepted. */
void dsm_losses_set(const dsm_space *space, uint32_t stripe, uint64_t count);

/* Leaves it to the next who takes the stripe, and to the scrubbers (scrub.h). */
void dsm_repair_request(const dsm_space *space, uint32_t stripe);
/* Has the coordinator look at every arena, soon. */
void dsm_repair_request_arenas(const dsm_space *space);

#endif
