/* The fast path for reading a small value in its usual location.
 *
 * dsm_fast_read_find finds an object that has no flags and whose key is in the table. It validates
 * nothing. The caller copies the value, at most DSM_FAST_READ_BYTES_MAX bytes, and may trust the
 * copy only if dsm_fast_read_valid succeeds. That function validates once and compares the
 * checksum. Every other case (absent, large, corrupt or concurrently written) falls back to
 * dsm_read_begin.
 *
 * A batch performs each step for all keys before the next step, so that their cache misses overlap.
 * The generation is read in the second step and covers all later reads.
 *
 * The code is inline because a call costs a tenth of a lookup. It takes no lock and leaves no state
 * (read.h).
 */
#ifndef DSM_OBJECT_FAST_READ_H
#define DSM_OBJECT_FAST_READ_H

#include "read.h"

#define DSM_FAST_READ_BYTES_MAX DSM_PAGE_BYTES /* longer values need the general path */
_Static_assert(DSM_FAST_READ_BYTES_MAX < DSM_LAZY_BYTES_MIN, "small values carry their checksum");

typedef struct dsm_fast_read {
  const uint8_t *value;
  uint32_t value_bytes;
  uint32_t stripe;
  uint64_t version, shape, binding;
  uint64_t epoch, route_word, gen_word;
  const dsm_stripe_copy_shm *copy;
  dsm_table table;
  uint64_t offset; /* of the object */
  int node;        /* -1: use the general path */
} dsm_fast_read;

static inline uint8_t dsm_fast_read_codec(const dsm_fast_read *found) {
  return (uint8_t)(found->shape >> 40);
}

/* The lookup steps. Each one prefetches the cache line that the next one needs. */
static inline void dsm_fast_read_head(const dsm_space *space, const dsm_key *key,
                                      dsm_fast_read *out) {
  out->stripe = dsm_key_stripe(space, key->hash);
  out->epoch = dsm_space_epoch(space);
  out->route_word = dsm_load_acquire_u64(dsm_space_route(space, out->stripe));
  out->node = dsm_route_primary(space, out->route_word, out->stripe);
  if (DSM_UNLIKELY(out->node < 0)) return;
  out->copy = dsm_space_stripe_copy(space, (unsigned)out->node, out->stripe);
  __builtin_prefetch(out->copy);
}

static inline void dsm_fast_read_table(const dsm_space *space, const dsm_key *key,
                                       dsm_fast_read *out) {
  if (DSM_UNLIKELY(out->node < 0)) return;
  out->gen_word = dsm_load_acquire_u64(&out->copy->gen);
  if (DSM_UNLIKELY(!dsm_table_decode(space, (unsigned)out->node, out->stripe,
                                     dsm_load_acquire_u64(&out->copy->table), &out->table) ||
                   !out->table.slots))
    out->node = -1;
  else
    __builtin_prefetch(&out->table.slots[dsm_slot_home(key->hash, out->table.capacity)]);
}

static inline void dsm_fast_read_slot(const dsm_space *space, const dsm_key *key,
                                      dsm_fast_read *out) {
  if (DSM_UNLIKELY(out->node < 0)) return;
  uint32_t capacity = out->table.capacity, at = dsm_slot_home(key->hash, capacity);
  for (uint32_t step = 0; step < capacity; step++) {
    uint64_t slot = dsm_load_acquire_u64(&out->table.slots[at]);
    if (dsm_slot_tagged(slot, key->hash)) {
      out->offset = dsm_slot_offset(slot);
      if (DSM_UNLIKELY(!dsm_offset_fits(space, out->offset))) break;
      /* Prefetch the cache lines that a small object may occupy. */
      const uint8_t *object =
          (const uint8_t *)dsm_object_at(space, (unsigned)out->node, out->offset);
      __builtin_prefetch(object);
      __builtin_prefetch(object + DSM_LINE_BYTES - DSM_ALLOC_UNIT_BYTES);
      __builtin_prefetch(object + 2 * DSM_LINE_BYTES - DSM_ALLOC_UNIT_BYTES);
      return;
    }
    if (DSM_UNLIKELY(slot == DSM_SLOT_EMPTY)) break;
    if (++at == capacity) at = 0;
  }
  out->node = -1;
}

/* True if the unvalidated bytes describe a small object with this key. */
static inline bool dsm_fast_read_object(const dsm_space *space, const dsm_key *key,
                                        dsm_fast_read *out) {
  if (DSM_UNLIKELY(out->node < 0)) return false;
  const dsm_object_shm *object = dsm_object_at(space, (unsigned)out->node, out->offset);
  const uint8_t *bytes = (const uint8_t *)object;
  out->version = dsm_load_relaxed_u64(&object->version);
  out->shape = dsm_load_relaxed_u64(&object->shape);
  out->binding = dsm_load_relaxed_u64(&object->binding);
  uint64_t value_bytes = out->shape & ((1ull << 40) - 1);
  if (DSM_UNLIKELY(out->version == 0 || out->shape >> 48 != (uint64_t)key->kind << 8 ||
                   key->length > DSM_KEY_BYTES_MAX ||
                   (uint32_t)out->binding != ((uint32_t)key->region << 16 | key->length) ||
                   value_bytes > DSM_FAST_READ_BYTES_MAX))
    return false;
  uint64_t value_offset = sizeof *object + key->length;
  if (DSM_UNLIKELY(value_offset + value_bytes > space->layout.node_bytes - out->offset))
    return false;
  out->value = bytes + value_offset;
  out->value_bytes = (uint32_t)value_bytes;
  return dsm_copy_compare(bytes + sizeof *object, key->bytes, key->length) == 0;
}

/* Runs all steps. If it returns false, use the general path. */
static inline bool dsm_fast_read_find(const dsm_space *space, const dsm_key *key,
                                      dsm_fast_read *out) {
  dsm_fast_read_head(space, key, out);
  dsm_fast_read_table(space, key, out);
  dsm_fast_read_slot(space, key, out);
  return dsm_fast_read_object(space, key, out);
}

/* True if nothing changed while the value was copied, and the copy matches the checksum. */
static inline bool dsm_fast_read_valid(const dsm_space *space, const dsm_key *key,
                                       const dsm_fast_read *found, const void *copy) {
  dsm_fence_acquire();
  return dsm_load_relaxed_u64(&found->copy->gen) == found->gen_word &&
         dsm_load_relaxed_u64(dsm_space_route(space, found->stripe)) == found->route_word &&
         dsm_space_current(space, found->epoch) &&
         (uint32_t)(found->binding >> 32) ==
             dsm_object_checksum(found->version, found->shape, found->binding, key->hash,
                                 dsm_value_hash(copy, found->value_bytes));
}

#endif
