/* The state of a read, and the lookup of its key at one replica. For read.c and read_corrupt.c. */
#ifndef DSM_OBJECT_READ_LOOKUP_H
#define DSM_OBJECT_READ_LOOKUP_H

#include "../stripe/table.h"

#define DSM_READ_REPAIRED (1u << 31) /* flag in `tried`: a repair of the stripe was attempted */

typedef struct dsm_read {
  const dsm_stripe_copy_shm *copy;
  uint64_t epoch; /* epoch of this process's mappings when the read started */
  uint64_t route_word, gen_word;
  uint64_t offset;
  uint64_t key_hash;
  dsm_header header;
  uint32_t stripe;
  unsigned node;
  uint32_t pin;   /* DSM_PIN_NONE unless pinned */
  uint32_t tried; /* bit per replica of the route to skip; 0: the primary is valid */
} dsm_read;

/* Looks up the key at one replica of the route. Returns DSM_CORRUPT if the data is inconsistent, or
 * DSM_RETRY if it changed meanwhile. */
dsm_status dsm_read_lookup(dsm_call *call, const dsm_key *key, uint32_t replica, dsm_read *out);
/* Looks up the key at out->node. With `alone`, no backup can confirm a miss, so the slots on the
 * probe path are verified instead. */
dsm_status dsm_read_lookup_at_node(dsm_call *call, const dsm_key *key, bool alone, dsm_read *out);
/* For read.c: handles a lookup that returned no value (read_corrupt.c). */
dsm_status dsm_read_doubted(dsm_call *call, const dsm_key *key, dsm_status status, dsm_read *out);

/* Handles DSM_CORRUPT. Returns DSM_RETRY if the stripe was repaired, and otherwise finds the object
 * at another replica. */
dsm_status dsm_read_elsewhere(dsm_call *call, const dsm_key *key, dsm_read *read);

/* The object's address. It is derived from the stripe copy, because a view may outlive the node's
 * mapping. */
static inline const uint8_t *dsm_read_object(const dsm_space *space, const dsm_read *read) {
  return (const uint8_t *)read->copy -
         dsm_space_stored_copy_offset(space, read->node, read->stripe) + read->offset;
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
