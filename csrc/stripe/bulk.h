/* Adds many small objects to one stripe of a cluster that is being restored.
 *
 * A put commits one intent for each object. A bulk load stores objects, slots and counts directly,
 * and commits only when it moves on to another slab.
 *
 *   I  no other process can attach to the cluster, and a kill discards it (node/cluster.h)
 *   I  the caller holds the stripe's lock, and flushes before it unlocks or makes another change
 */
#ifndef DSM_STRIPE_BULK_H
#define DSM_STRIPE_BULK_H

#include "new_object.h"

/* The private state of the stripe's copy at one node. */
typedef struct dsm_bulk_copy {
  bool is_read; /* `table` and `used` are valid */
  dsm_table table;
  uint64_t used;
  dsm_slab slab;      /* the slab that is being filled; its page is 0 if there is none */
  unsigned bytes_min; /* a smaller object might fill a gap in another slab */
  dsm_found found;    /* the reserved slot */
} dsm_bulk_copy;

typedef struct dsm_bulk {
  dsm_call *call;
  uint32_t stripe;
  dsm_route route;
  uint64_t gen; /* the highest generation of the copies */
  dsm_bulk_copy copies[DSM_REPLICAS_MAX];
} dsm_bulk;

/* Whether the object is small enough for a bulk load. */
static inline bool dsm_bulk_takes(const dsm_new_object *object) {
  return object->flags == 0;
}

/* Reserves a slot and an extent at the first `replicas` nodes of the route. Returns
 * DSM_VERSION_CONFLICT if the key exists. */
dsm_status dsm_bulk_reserve(dsm_bulk *self, const dsm_key *key, const dsm_new_object *object,
                            uint32_t replicas);
/* Stores the object of the latest reservation. */
void dsm_bulk_put(dsm_bulk *self, const dsm_key *key, const dsm_value *value,
                  dsm_new_object *object, uint64_t version, uint32_t replicas);
/* Makes the stripe consistent. The load may continue afterwards. */
dsm_status dsm_bulk_flush(dsm_bulk *self);

#endif
