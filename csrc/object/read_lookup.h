/* The state of a read, and the lookup of its key at one replica. For read.c and read_corrupt.c. */
#ifndef DSM_OBJECT_READ_LOOKUP_H
#define DSM_OBJECT_READ_LOOKUP_H

#include "../stripe/table.h"

#define DSM_READ_REPAIRED (1u << 31) /* in `tried`: the stripe was repaired, or could not be */

typedef struct dsm_read {
  const dsm_stripe_copy_shm *copy;
  uint64_t epoch; /* that our mappings followed when the read began */
  uint64_t route_word, gen_word;
  uint64_t offset;
  uint64_t key_hash;
  dsm_header header;
  uint32_t stripe;
  unsigned node;
  uint32_t pin; /* DSM_PIN_NONE unless pinned */
  uint32_t
      tried; /* bit per replica of the route that is no longer looked at; 0: the primary holds */
} dsm_read;

/* Looks for the key at one replica of the route;
 * DSM_CORRUPT if what is there does not hold together, DSM_RETRY if it was changed meanwhile. */
dsm_status dsm_read_lookup(dsm_call *call, const dsm_key *key, uint32_t replica, dsm_read *out);
/* The same at out->node. `alone`: no backup bears out a miss, so the slots on the way must. */
dsm_status dsm_read_lookup_at_node(dsm_call *call, const dsm_key *key, bool alone, dsm_read *out);
/* For read.c: what to make of a look that gave no value (read_corrupt.c). */
dsm_status dsm_read_doubted(dsm_call *call, const dsm_key *key, dsm_status status, dsm_read *out);

/* After DSM_CORRUPT: DSM_RETRY if the stripe was repaired; else the object at another replica. */
dsm_status dsm_read_elsewhere(dsm_call *call, const dsm_key *key, dsm_read *read);

/* Where the object lies. By the copy, not by the node: a view may outlive the node's mapping. */
static inline const uint8_t *dsm_read_object(const dsm_space *space, const dsm_read *read) {
  return (const uint8_t *)(read->copy - read->stripe) - space->layout.stripe_copies + read->offset;
}

static inline const uint8_t *dsm_read_value(const dsm_space *space, const dsm_read *read) {
  return dsm_read_object(space, read) + read->header.value_offset;
}

static inline bool dsm_read_header_valid(const dsm_read *read, uint64_t value_hash) {
  return (uint32_t)(read->header.binding >> 32) ==
         dsm_object_checksum(read->header.version, read->header.shape, read->header.binding,
                             read->key_hash, value_hash);
}

static inline bool dsm_read_valid(const dsm_space *space, const dsm_read *read) {
  dsm_fence_acquire();
  return dsm_load_relaxed_u64(&read->copy->gen) == read->gen_word &&
         dsm_load_relaxed_u64(dsm_space_route(space, read->stripe)) == read->route_word &&
         dsm_space_current(space, read->epoch);
}

#endif
