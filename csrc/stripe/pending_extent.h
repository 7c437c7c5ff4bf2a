/* Pending extents: track a transaction's memory between changes, so that it is never leaked.
 *
 * A transaction allocates each new object's extent in a separate change, which records it as a
 * pending extent of the decision record. The change that publishes the object swaps in the old
 * object's extent, and a third change frees that. The committing change thus touches no slab, page
 * run or list, however many objects of a stripe it replaces.
 *
 *   I  a pending extent that names a stripe is protected by that stripe's lock. One that a new lock
 *      holder finds was left by a dead process or could not be freed in time, and is freed
 *   I  the extent in a pending extent has version 0, so a corrupt slot cannot find an object in it
 *   I  a pending extent is set and cleared in the same intent that allocates or frees the extent
 *
 * All functions need the stripe's lock, with its intent unarmed. They may be killed anywhere.
 */
#ifndef DSM_STRIPE_PENDING_EXTENT_H
#define DSM_STRIPE_PENDING_EXTENT_H

#include "stripe.h"

/* Says whose the pending extent will be. Only while it is empty. */
void dsm_pending_extent_place(const dsm_space *space, dsm_pending_extent_shm *pending,
                              unsigned node, uint32_t stripe);
/* The stripe that the pending extent names, or UINT32_MAX if its words are damaged or were never
 * used. */
uint32_t dsm_pending_extent_stripe(const dsm_space *space, const dsm_pending_extent_shm *pending);

/* Size of an object, and whether it lies in a run of its own. */
typedef struct dsm_extent {
  uint64_t bytes;
  bool aligned;
} dsm_extent;

/* Takes an extent at each of the nodes into the pending extents, one after another. DSM_STORE_FULL
 * changes nothing. */
dsm_status dsm_pending_extents_take(dsm_call *call, dsm_pending_extent_shm *pending,
                                    const uint8_t *nodes, uint32_t count, uint32_t stripe,
                                    const dsm_extent *wanted, uint64_t *offsets);
/* What a pending extent contains when it has the extent of that object. */
uint64_t dsm_pending_extent_word(const dsm_space *space, const dsm_pending_extent_shm *pending,
                                 uint64_t offset, const dsm_extent *extent);
/* Gives the extents of these pending extents back, of those that have one. */
dsm_status dsm_pending_extents_give(dsm_call *call, dsm_pending_extent_shm *pending,
                                    const uint8_t *nodes, uint32_t count, uint32_t stripe);

/* Gives back what any record holds of the stripe. */
dsm_status dsm_pending_extents_release(dsm_call *call, uint32_t stripe);
/* A copy without live objects gives its table and its spare page up. */
dsm_status dsm_stripe_tidy(dsm_call *call, uint32_t stripe, unsigned node);

/* For a copy that is being repaired: nothing of the stripe at the node is held any more. What was
 * held is free once the slabs are rebuilt. */
void dsm_pending_extents_forget(dsm_call *call, uint32_t stripe, unsigned node);

#endif
