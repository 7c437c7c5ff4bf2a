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

/* Assigns the pending extent to a node and stripe. It must be empty. */
void dsm_pending_extent_place(const dsm_space *space, dsm_pending_extent_shm *pending,
                              unsigned node, uint32_t stripe);
/* Returns the pending extent's stripe, or UINT32_MAX if its words are corrupt or were never
 * used. */
uint32_t dsm_pending_extent_stripe(const dsm_space *space, const dsm_pending_extent_shm *pending);

/* The size of an object, and whether it has its own run. */
typedef struct dsm_extent {
  uint64_t bytes;
  bool aligned;
} dsm_extent;

/* Allocates one extent per node into consecutive pending extents. DSM_STORE_FULL changes
 * nothing. */
dsm_status dsm_pending_extents_take(dsm_call *call, dsm_pending_extent_shm *pending,
                                    const uint8_t *nodes, uint32_t count, uint32_t stripe,
                                    const dsm_extent *wanted, uint64_t *offsets);
/* The word that a pending extent holds when it owns the extent at `offset`. */
uint64_t dsm_pending_extent_word(const dsm_space *space, const dsm_pending_extent_shm *pending,
                                 uint64_t offset, const dsm_extent *extent);
/* Frees the extents of these pending extents. Empty ones are skipped. */
dsm_status dsm_pending_extents_free(dsm_call *call, dsm_pending_extent_shm *pending,
                                    const uint8_t *nodes, uint32_t count, uint32_t stripe);

/* Frees the stripe's pending extents in all decision records. */
dsm_status dsm_pending_extents_release(dsm_call *call, uint32_t stripe);
/* Releases the table and the spare page of a stripe copy that has no live objects. */
dsm_status dsm_stripe_tidy(dsm_call *call, uint32_t stripe, unsigned node);

/* For a stripe copy under repair: clears all its pending extents. Their memory becomes free when
 * the slabs are rebuilt. */
void dsm_pending_extents_forget(dsm_call *call, uint32_t stripe, unsigned node);

#endif
