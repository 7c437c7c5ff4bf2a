/* Reserves a stripe's memory ahead of a change, under the stripe's lock (object/stripe_lock.h).
 *
 * A change first reserves all the space that it needs, with one intent per reservation, so it
 * cannot run out of memory halfway. Unused reservations and runs that the change retired return to
 * the arena on unlock. The lock's `pending` word records that this release is due.
 */
#ifndef DSM_STRIPE_STRIPE_H
#define DSM_STRIPE_STRIPE_H

#include "object.h"
#include "slab.h"

/* Makes sure that the copy can take an extent of that size without asking the arena; *slab is what
 * dsm_slab_take wants to know. A new wide slab is held in copy->reserved. */
dsm_status dsm_stripe_reserve_extent(dsm_call *call, unsigned node, uint32_t stripe, uint64_t bytes,
                                     uint64_t *slab);
/* Makes sure that copy->reserved names a run of exactly `pages`. */
dsm_status dsm_stripe_reserve_run(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                                  uint64_t pages);
/* Lists that this run is reserved no longer; its offset, which counts unless the log has failed. */
uint64_t dsm_stripe_take_run(dsm_log *log, unsigned node, uint32_t stripe);
/* Gives the copy's reserved and retired runs back to the arena. */
dsm_status dsm_stripe_release_reserved(dsm_call *call, uint32_t stripe, unsigned node);

/* Writes the empty copies of a new node. Before any other process can attach. */
void dsm_stripe_init(dsm_space *space, unsigned node, uint32_t stripe);

/* The generation of the stripe's copy at a node; DSM_CORRUPT. */
static inline dsm_status dsm_stripe_gen(dsm_call *call, unsigned node, uint32_t stripe,
                                        uint64_t *gen) {
  return dsm_sealed_read(call, node + 1, &dsm_space_stripe_copy(call->space, node, stripe)->gen,
                         gen);
}

/* Marks that values of the stripe at the node wait for their checksum. */
static inline void dsm_stripe_defer_checksum(const dsm_space *space, unsigned node,
                                             uint32_t stripe) {
  dsm_fetch_or_acq_rel_u64(dsm_space_checksums_owed(space, node, stripe), 1ull << (stripe % 64));
}

#endif
