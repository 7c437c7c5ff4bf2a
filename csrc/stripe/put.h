/* Puts or deletes one object under the stripe's lock, as one intent over all replicas, backups
 * first (I-3).
 *
 *   1 reserve a slot and an extent at every replica (may fail; has no visible effect)
 *   2 fill the extents
 *   3 list the stores, arm the intent, apply it, clear it
 *
 * A kill leaves the old value before the intent is armed, and the new value afterwards. A failed
 * change has no effect. Reserved space is released on unlock, or by the caller.
 */
#ifndef DSM_STRIPE_PUT_H
#define DSM_STRIPE_PUT_H

#include "change.h"
#include "new_object.h"
#include "value_source.h"
#include "slab_overwrite.h"

/* Where the new object goes at each replica. */
typedef struct dsm_put_place {
  dsm_slab_overwrite overwrite; /* preferred: in the old object's slab */
  uint64_t slab;                /* otherwise: the slab to allocate from, or 0 for the spare page */
} dsm_put_place;

typedef struct dsm_putting {
  dsm_change change;
  const dsm_value *value;
  const dsm_object_shm *source_object; /* for a transfer: the object that is copied verbatim */
  dsm_new_object wanted;
  dsm_put_place places[DSM_REPLICAS_MAX];
} dsm_putting;

/* Puts self->value as described by self->wanted, or a copy of self->source_object. */
dsm_status dsm_put_locked(dsm_putting *self);
/* Like dsm_put_locked, for a value of at least DSM_LAZY_BYTES_MIN that lists no parts. The source
 * is read once the space is reserved. DSM_NOT_FOUND if its parts do not add up to the value's
 * length. */
dsm_status dsm_put_streamed(dsm_putting *self, const dsm_value_source *source);
/* Deletes the object that was found. */
dsm_status dsm_delete_locked(dsm_change *self);

/* For repairs: puts a value under a key that the region's count already includes. The stripe's lock
 * must be held. */
dsm_status dsm_put_counted(dsm_call *call, const dsm_key *key, const dsm_value *value,
                           const dsm_route *route, uint32_t copies);

/* For repairs and moves: copies the object in `slot` from the source node to the target node, with
 * its version and checksum. The stripe's lock must be held. A kill leaves the target unchanged or
 * with the complete object. The region counters do not change. */
dsm_status dsm_transfer(dsm_call *call, uint32_t stripe, unsigned source, unsigned target,
                        const dsm_key *key, uint64_t slot, const dsm_header *header);

/* For moves: removes the key at one node and leaves the counters unchanged. The stripe's lock must
 * be held. */
dsm_status dsm_erase(dsm_call *call, uint32_t stripe, unsigned node, const dsm_key *key);

#endif
