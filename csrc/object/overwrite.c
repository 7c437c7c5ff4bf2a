/* Checks every replica, and only then writes the objects and the intent. */
#include "overwrite.h"

#include "../base/crash.h"
#include "../stripe/fetch.h"
#include "../stripe/preimage.h"
#include "../stripe/slab_overwrite.h"
#include "stripe_notify.h"

#define STORES_PER_REPLICA 6u

/* The change at one replica. */
typedef struct place {
  uint8_t *base;
  dsm_locator segment;            /* the locator of `base` */
  uint64_t gen, slot, old_object; /* offsets */
  dsm_slab_exchange slab;
} place;

typedef struct overwrite {
  const dsm_space *space;
  const dsm_key *key;
  uint32_t stripe;
  uint64_t bytes, gen;
  uint64_t old_version, old_shape, old_binding; /* of the primary's object */
} overwrite;

/* The first slot on the key's probe path that has its tag, or NULL. */
static inline dsm_atomic_u64 *find_slot(dsm_atomic_u64 *slots, uint32_t capacity, uint64_t hash,
                                        uint64_t *word) {
  uint32_t at = dsm_slot_home(hash, capacity);
  for (uint32_t step = 0; step < capacity; step++) {
    *word = dsm_load_relaxed_u64(&slots[at]);
    if (dsm_slot_tagged(*word, hash)) return &slots[at];
    if (*word == DSM_SLOT_EMPTY) break;
    if (++at == capacity) at = 0;
  }
  return NULL;
}

static inline uint64_t value_length(uint64_t shape) {
  return shape & ((1ull << 40) - 1);
}

/* True if the object has the key, and equals the primary's or is sound. It is inside its slab. */
static inline bool check_object(overwrite *self, const dsm_object_shm *object, uint64_t shape,
                                bool is_primary) {
  const dsm_key *key = self->key;
  uint64_t version = dsm_load_relaxed_u64(&object->version);
  uint64_t binding = dsm_load_relaxed_u64(&object->binding);
  if (dsm_copy_compare(object + 1, key->bytes, key->length) != 0) return false;
  if (!is_primary)
    return version == self->old_version && shape == self->old_shape && binding == self->old_binding;
  self->old_version = version, self->old_shape = shape, self->old_binding = binding;
  if (version == 0 || shape >> 48 != (uint64_t)key->kind << 8 ||
      (uint8_t)(shape >> 40) >= DSM_CODEC_ABSENT ||
      (uint32_t)binding != ((uint32_t)key->region << 16 | key->length))
    return false;
  uint64_t value_hash =
      dsm_value_hash((const uint8_t *)(object + 1) + key->length, value_length(shape));
  return binding >> 32 == dsm_object_checksum(version, shape, binding, key->hash, value_hash);
}

static inline bool read_gen(overwrite *self, unsigned node, place *out) {
  bool ok;
  out->base = self->space->nodes[node].base;
  out->segment = dsm_locator_make(node + 1, 0);
  out->gen =
      dsm_space_copy_offset(self->space, node, self->stripe) + offsetof(dsm_stripe_copy_shm, gen);
  uint64_t word = dsm_load_relaxed_u64((const dsm_atomic_u64 *)(void *)(out->base + out->gen));
  uint64_t gen = dsm_unseal(word, out->segment | out->gen, &ok);
  if (gen > self->gen) self->gen = gen;
  return ok;
}

static inline bool find_place(overwrite *self, unsigned node, const dsm_table *table,
                              bool is_primary, place *out) {
  const dsm_stripe_copy_shm *copy =
      (const void *)(out->base + out->gen - offsetof(dsm_stripe_copy_shm, gen));
  uint64_t word = 0;
  if (!table->slots || (dsm_load_relaxed_u64(&copy->table) & DSM_SEAL_VALUE_MASK) !=
                           (table->offset / DSM_ALLOC_UNIT_BYTES << 6 | table->size))
    return false;
  /* Not table->slots, because the node may have been mapped again since. */
  dsm_atomic_u64 *slots = (dsm_atomic_u64 *)(void *)(out->base + table->offset) + 1;
  const dsm_atomic_u64 *slot = find_slot(slots, table->capacity, self->key->hash, &word);
  out->old_object = dsm_slot_offset(word);
  if (!slot || !dsm_offset_fits(self->space, out->old_object)) return false;
  out->slot = (uint64_t)((const uint8_t *)slot - out->base);
  const dsm_object_shm *object = (const void *)(out->base + out->old_object);
  uint64_t shape = dsm_load_relaxed_u64(&object->shape);
  uint64_t old_bytes = sizeof *object + self->key->length + value_length(shape);
  /* A full slab is the usual obstacle, so the slab is checked first. */
  return dsm_slab_exchange_find(self->space, node, self->stripe, out->old_object, old_bytes,
                                self->bytes, &out->slab) &&
         check_object(self, object, shape, is_primary);
}

static inline void list_store(dsm_intent_entry_shm *entry, dsm_locator locator, uint64_t value) {
  dsm_store_relaxed_u64(&entry->locator, locator);
  dsm_store_relaxed_u64(&entry->value, value);
}

static inline void list_stores(const overwrite *self, const place *at,
                               dsm_intent_entry_shm *entries) {
  dsm_locator segment = at->segment, gen = segment | at->gen;
  dsm_locator slab = segment | (at->old_object & ~(uint64_t)(DSM_ARENA_PAGE_BYTES - 1));
  list_store(&entries[0], segment | at->slab.offset, self->gen);
  list_store(&entries[1], segment | at->slot, dsm_slot_make(at->slab.offset, self->key));
  list_store(&entries[2], gen, dsm_seal(self->gen, gen));
  list_store(&entries[3], segment | at->old_object, 0);
  list_store(&entries[4], slab + offsetof(dsm_slab_shm, bits), at->slab.bits);
  list_store(&entries[5], slab + offsetof(dsm_slab_shm, check), at->slab.check);
}

static inline void write_object(const place *at, const dsm_key *key, const dsm_value *value,
                                uint64_t shape, uint64_t binding) {
  dsm_object_shm *object = (void *)(at->base + at->slab.offset);
  dsm_store_relaxed_u64(&object->version, 0);
  DSM_CRASH_POINT("new_object.begun");
  dsm_store_relaxed_u64(&object->shape, shape);
  dsm_store_relaxed_u64(&object->binding, binding);
  dsm_copy_in(object + 1, key->bytes, key->length);
  dsm_copy_in((uint8_t *)(object + 1) + key->length, value->parts[0].bytes, value->length);
}

/* `count` is that of the route. */
__attribute__((always_inline)) static inline uint64_t
overwrite_replicas(dsm_call *call, const dsm_table *tables, const dsm_route *route,
                   const dsm_key *key, const dsm_value *value, uint32_t count, uint32_t replicas) {
  overwrite self = {.space = call->space,
                    .key = key,
                    .stripe = dsm_key_stripe(call->space, key->hash),
                    .bytes = sizeof(dsm_object_shm) + key->length + value->length};
  place places[DSM_REPLICAS_MAX];
  if (dsm_snapshot_word(self.space) != 0) return 0;
#pragma GCC unroll 2
  for (uint32_t i = 0; i < count; i++) {
    unsigned node = route->nodes[i];
    if (!read_gen(&self, node, &places[i]) ||
        (i < replicas && !find_place(&self, node, &tables[i], i == 0, &places[i])))
      return 0;
  }
  if (self.old_version > self.gen++) return 0;
  uint64_t shape = value->length | (uint64_t)value->codec << 40 | (uint64_t)key->kind << 56;
  uint64_t binding = (uint32_t)self.old_binding;
  binding |= (uint64_t)dsm_object_checksum(self.gen, shape, binding, key->hash,
                                           dsm_value_hash(value->parts[0].bytes, value->length))
             << 32;
  dsm_log log; /* only the fields that a commit reads, because clearing the rest is slow */
  log.call = call, log.salt = self.stripe, log.count = 0, log.status = DSM_OK;
  log.intent = dsm_space_intent(self.space, self.stripe);
  dsm_fence_release(); /* as in dsm_new_object_write */
  for (uint32_t i = replicas; i-- > 0; log.count += STORES_PER_REPLICA) {
    write_object(&places[i], key, value, shape, binding);
    list_stores(&self, &places[i], &log.intent->entries[log.count]);
  }
  return dsm_log_commit(&log) == DSM_OK ? self.gen : 0;
}

/* Calls overwrite_replicas with constants for the usual counts, so that its loops are unrolled. */
__attribute__((always_inline)) static inline uint64_t
overwrite_route(dsm_call *call, const dsm_table *tables, const dsm_route *route, const dsm_key *key,
                const dsm_value *value, uint32_t replicas) {
  if (route->count == 1) return overwrite_replicas(call, tables, route, key, value, 1, 1);
  if (route->count == 2 && replicas >= 2)
    return overwrite_replicas(call, tables, route, key, value, 2, 2);
  return overwrite_replicas(call, tables, route, key, value, route->count,
                            replicas < route->count ? replicas : route->count);
}

__attribute__((flatten)) uint64_t
dsm_overwrite_locked(const dsm_change *change, const dsm_table *tables, const dsm_value *value) {
  return overwrite_route(change->call, tables, &change->route, change->key, value,
                         change->replicas);
}

static inline bool has_same_nodes(const dsm_ahead *ahead, const dsm_route *route) {
  for (uint32_t i = 0; i < ahead->count; i++)
    if (i == route->count || ahead->nodes[i] != route->nodes[i]) return false;
  return ahead->count == route->count;
}

__attribute__((flatten)) uint64_t dsm_batch_overwrite(dsm_space *space, const dsm_ahead *ahead,
                                                      const dsm_key *key, const dsm_value *value,
                                                      uint32_t replicas) {
  if (!ahead->count || !(ahead->slabs[0] & DSM_AHEAD_PRESENT) || !dsm_overwrite_suits(key, value))
    return 0;
  dsm_call call = dsm_call_make(space, 0);
  dsm_route route;
  if (dsm_stripe_take(&call, ahead->stripe, &route) != DSM_OK) return 0;
  uint64_t version = has_same_nodes(ahead, &route)
                         ? overwrite_route(&call, ahead->tables, &route, key, value, replicas)
                         : 0;
  dsm_stripe_drop_keys(&call, ahead->stripe, &route, version ? dsm_topic_key_bit(key->hash) : 0);
  return version;
}
