/* Finds keys and grows tables, under the stripe's lock. */
#include "table.h"

#include "../base/crash.h"
#include "stripe.h"
#include "table_growth.h"

/* With random keys, fewer than one probe in a million exceeds this many slots, divided by the
 * square of the table's empty share. */
#define CHANCE_SLOTS 24u

dsm_status dsm_table_read(dsm_call *call, unsigned node, uint32_t stripe, dsm_table *out) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  uint64_t word = dsm_load_acquire_u64(&copy->table);
  if (!dsm_table_decode(call->space, node, stripe, word, out))
    return dsm_fail(call, DSM_CORRUPT, "the hash table's descriptor is corrupt", (int)node, stripe,
                    word, 0);
  return DSM_OK;
}

dsm_status dsm_slot_object(dsm_call *call, unsigned node, uint32_t stripe, uint64_t slot,
                           dsm_header *header, dsm_key *key) {
  const dsm_space *space = call->space;
  uint64_t offset = dsm_slot_offset(slot);
  if (!dsm_offset_fits(space, offset))
    return dsm_fail(call, DSM_CORRUPT, "a slot points outside the segment", (int)node, stripe, slot,
                    offset);
  if (!dsm_object_live(space, node, offset, header))
    return dsm_fail(call, DSM_CORRUPT, "a slot does not refer to a live object", (int)node, stripe,
                    slot, header->version);
  *key = dsm_object_key(space, node, offset, header);
  if (!dsm_slot_matches(slot, key) || dsm_key_stripe(space, key->hash) != stripe)
    return dsm_fail(call, DSM_CORRUPT, "the object's key does not match its slot", (int)node,
                    stripe, slot, key->hash);
  return DSM_OK;
}

dsm_status dsm_slot_verify(dsm_call *call, unsigned node, uint32_t stripe, uint64_t slot,
                           dsm_header *header, dsm_key *key) {
  DSM_TRY(dsm_slot_object(call, node, stripe, slot, header, key));
  dsm_object_shm *object = dsm_object_at(call->space, node, dsm_slot_offset(slot));
  const uint8_t *value = (const uint8_t *)object + header->value_offset;
  uint64_t checksum =
      header->flags & DSM_OBJECT_LAZY ? dsm_load_relaxed_u64(dsm_object_value_hash(object)) : 0;
  if (dsm_object_sound(header, key->hash, value) &&
      (checksum == 0 || checksum == dsm_value_hash(value, header->value_bytes)))
    return DSM_OK;
  return dsm_fail(call, DSM_CORRUPT, "checksum mismatch in the object", (int)node, stripe,
                  dsm_slot_offset(slot), header->version);
}

static bool same_key(const dsm_object_shm *object, const dsm_header *header, const dsm_key *key) {
  return header->key_bytes == key->length && dsm_key_same_kind(header->key_kind, key->kind) &&
         header->region == key->region &&
         dsm_copy_compare((const uint8_t *)object + header->key_offset, key->bytes, key->length) ==
             0;
}

/* Reads the header of a slot's object, and sets *same if it has this key. Any other key must also
 * match the slot's tag, or the slot is corrupt. */
static dsm_status compare_slot(dsm_call *call, unsigned node, uint32_t stripe, uint64_t slot,
                               const dsm_key *key, dsm_header *header, bool *same) {
  uint64_t offset = dsm_slot_offset(slot);
  dsm_key other;
  *same = dsm_object_live(call->space, node, offset, header) &&
          same_key(dsm_object_at(call->space, node, offset), header, key);
  return DSM_LIKELY(*same) ? DSM_OK : dsm_slot_object(call, node, stripe, slot, header, &other);
}

dsm_status dsm_table_probe(dsm_call *call, unsigned node, uint32_t stripe, const dsm_table *table,
                           const dsm_key *key, dsm_found *out) {
  out->slot = NULL;
  out->slot_word = DSM_SLOT_EMPTY;
  out->offset = 0;
  if (!table->slots) return DSM_OK;
  uint32_t at = dsm_slot_home(key->hash, table->capacity);
  for (uint32_t step = 0; step < table->capacity; step++) {
    uint64_t slot = dsm_load_relaxed_u64(&table->slots[at]);
    if (slot <= DSM_SLOT_TOMBSTONE) {
      if (!out->slot) {
        out->slot = &table->slots[at];
        out->slot_word = slot;
      }
      if (slot == DSM_SLOT_EMPTY) return DSM_OK;
    } else if (dsm_slot_tagged(slot, key->hash)) {
      bool same;
      DSM_TRY(compare_slot(call, node, stripe, slot, key, &out->header, &same));
      if (same) {
        out->slot = &table->slots[at];
        out->slot_word = slot;
        out->offset = dsm_slot_offset(slot);
        return DSM_OK;
      }
    }
    if (++at == table->capacity) at = 0;
  }
  if (!out->slot)
    return dsm_fail(call, DSM_CORRUPT, "the hash table has no empty slot", (int)node, stripe,
                    table->capacity, 0);
  return DSM_OK;
}

/* Requests the objects from slot `at` to the next empty one, so that their cache misses overlap. */
static void prefetch_way(const dsm_space *space, unsigned node, const dsm_table *table,
                         uint32_t at) {
  for (; at < table->capacity; at++) {
    uint64_t slot = dsm_load_relaxed_u64(&table->slots[at]);
    if (slot == DSM_SLOT_EMPTY) return;
    dsm_prefetch_object(space, node, slot);
  }
}

bool dsm_table_way_valid(dsm_call *call, unsigned node, uint32_t stripe, const dsm_table *table,
                         uint64_t hash) {
  if (!table->slots) return true;
  uint32_t at = dsm_slot_home(hash, table->capacity);
  prefetch_way(call->space, node, table, at);
  for (uint32_t step = 0; step < table->capacity; step++) {
    uint64_t slot = dsm_load_relaxed_u64(&table->slots[at]);
    dsm_header header;
    dsm_key other;
    if (slot == DSM_SLOT_EMPTY) return true;
    if (slot != DSM_SLOT_TOMBSTONE &&
        dsm_slot_object(call, node, stripe, slot, &header, &other) != DSM_OK)
      return false;
    if (++at == table->capacity) at = 0;
  }
  return true;
}

dsm_status dsm_table_find(dsm_call *call, unsigned node, uint32_t stripe, const dsm_key *key,
                          dsm_found *out) {
  dsm_table table;
  DSM_TRY(dsm_table_read(call, node, stripe, &table));
  return dsm_table_probe(call, node, stripe, &table, key, out);
}

static unsigned size_for(uint64_t live) {
  unsigned size = live < DSM_INLINE_SLOTS - 1 ? DSM_TABLE_INLINE : 1;
  while (size > 0 && size + 1 < DSM_TABLE_SIZES &&
         live * 8 > (uint64_t)dsm_table_capacity(size) * 5)
    size++;
  return size;
}

/* The offset for a table of that size: inline, in a slab, or in the reserved run. */
static uint64_t extent_for(dsm_log *log, unsigned node, uint32_t stripe, unsigned size,
                           uint64_t slab) {
  uint64_t bytes = dsm_table_bytes(size);
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(log->call->space, node, stripe);
  if (size == DSM_TABLE_INLINE)
    return dsm_locator_offset(dsm_space_locator(log->call->space, node + 1, &copy->table));
  if (bytes <= DSM_SMALL_BYTES_MAX) return dsm_slab_take(log, node, stripe, bytes, slab);
  return dsm_stripe_take_run(log, node, stripe);
}

static void extent_free(dsm_log *log, unsigned node, uint32_t stripe, const dsm_table *table) {
  if (table->size != DSM_TABLE_INLINE && dsm_table_bytes(table->size) <= DSM_SMALL_BYTES_MAX) {
    dsm_slab_free(log, node, stripe, table->offset, dsm_table_bytes(table->size));
    return;
  }
  if (table->size == DSM_TABLE_INLINE) return;
  dsm_log_set(log, node + 1, table->slots - 1, 0);
  dsm_slab_retire(log, node, stripe, table->offset / DSM_ARENA_PAGE_BYTES);
}

/* Fills a fresh extent with the live slots of the old table. Nothing refers to it yet. */
static dsm_status fill(dsm_call *call, unsigned node, uint32_t stripe, const dsm_table *old,
                       dsm_atomic_u64 *slots, uint32_t capacity, uint64_t *live) {
  *live = 0;
  dsm_fence_release(); /* as in a put: readers may still be reading the old contents */
  for (uint32_t i = 0; i < capacity; i++) dsm_store_relaxed_u64(&slots[i], DSM_SLOT_EMPTY);
  for (uint32_t i = 0; old->slots && i < old->capacity; i++) {
    uint64_t slot = dsm_load_relaxed_u64(&old->slots[i]);
    dsm_prefetch_ahead(call->space, node, old, i);
    if (slot <= DSM_SLOT_TOMBSTONE) continue;
    dsm_header header;
    dsm_key key;
    DSM_TRY(dsm_slot_object(call, node, stripe, slot, &header, &key));
    if (++*live >= capacity)
      return dsm_fail(call, DSM_CORRUPT, "the hash table has more live slots than counted",
                      (int)node, stripe, *live, capacity);
    uint32_t at = dsm_slot_home(key.hash, capacity), visited = 0;
    for (; dsm_load_relaxed_u64(&slots[at]) != DSM_SLOT_EMPTY; visited++) {
      if (visited == capacity)
        return dsm_fail(call, DSM_CORRUPT, "a new hash table is corrupt", (int)node, stripe, *live,
                        0);
      if (++at == capacity) at = 0;
    }
    dsm_store_relaxed_u64(&slots[at], slot);
    DSM_CRASH_POINT("table.copied");
  }
  return DSM_OK;
}

static dsm_status replace(dsm_call *call, unsigned node, uint32_t stripe, const dsm_table *old,
                          unsigned size) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  uint64_t bytes = dsm_table_bytes(size), slab = 0;
  if (bytes <= DSM_SMALL_BYTES_MAX && size != DSM_TABLE_INLINE)
    DSM_TRY(dsm_stripe_reserve_extent(call, node, stripe, bytes, &slab));
  else if (bytes > DSM_SMALL_BYTES_MAX)
    DSM_TRY(
        dsm_stripe_reserve_run(call, node, stripe, DSM_RUN_TABLE, bytes / DSM_ARENA_PAGE_BYTES));
  dsm_log log = dsm_stripe_log(call, stripe);
  uint64_t offset = extent_for(&log, node, stripe, size, slab), live;
  if (log.status != DSM_OK) return log.status;
  dsm_atomic_u64 *mark = (dsm_atomic_u64 *)(void *)(call->space->nodes[node].base + offset);
  if (size != DSM_TABLE_INLINE) dsm_store_relaxed_u64(mark, 0);
  DSM_TRY(fill(call, node, stripe, old, mark + 1, dsm_table_capacity(size), &live));
  if (size != DSM_TABLE_INLINE)
    dsm_log_set_sealed(&log, node + 1, mark, (uint64_t)stripe << 8 | size);
  dsm_log_set_sealed(&log, node + 1, &copy->table, offset / DSM_ALLOC_UNIT_BYTES << 6 | size);
  dsm_log_set_sealed(&log, node + 1, &copy->used, live * DSM_LIVE_ONE + live);
  dsm_log_set_sealed(&log, node + 1, &copy->gen,
                     dsm_log_get_sealed(&log, node + 1, &copy->gen) + 1);
  if (old->slots) extent_free(&log, node, stripe, old);
  dsm_slab_finish(&log, node, stripe);
  DSM_TRY(dsm_log_commit(&log));
  return dsm_stripe_release_reserved(call, stripe, node);
}

static inline dsm_status read_usage(dsm_call *call, unsigned node, uint32_t stripe,
                                    dsm_table *table, uint64_t *used) {
  DSM_TRY(dsm_table_read(call, node, stripe, table));
  return dsm_sealed_read(call, node + 1, &dsm_space_stripe_copy(call->space, node, stripe)->used,
                         used);
}

static inline dsm_status reserve(dsm_call *call, unsigned node, uint32_t stripe,
                                 const dsm_table *table, uint64_t used, uint64_t more,
                                 bool *moved) {
  uint64_t filled = used % DSM_LIVE_ONE, live = used / DSM_LIVE_ONE;
  if (table->slots && filled + more <= dsm_table_usable(table)) return DSM_OK;
  unsigned size = size_for(live + more);
  /* The inline table cannot be copied onto itself. */
  if (table->slots && table->size == DSM_TABLE_INLINE && size == DSM_TABLE_INLINE) size++;
  if (size + 1 == DSM_TABLE_SIZES) {
    /* This table cannot grow. The gap between both limits pays for each copy without tombstones. */
    uint64_t sixteenth = dsm_table_capacity(size) / 16;
    if (live + more > 14 * sixteenth)
      return dsm_fail(call, DSM_STORE_FULL, "the stripe's hash table is at its maximum size",
                      (int)node, stripe, live, 14 * sixteenth);
    if (table->slots && table->size == size && filled + more <= 15 * sixteenth) return DSM_OK;
  }
  *moved = true;
  return replace(call, node, stripe, table, size);
}

dsm_status dsm_table_reserve(dsm_call *call, unsigned node, uint32_t stripe, uint64_t more,
                             bool *moved) {
  dsm_table table;
  uint64_t used;
  *moved = false;
  DSM_TRY(read_usage(call, node, stripe, &table, &used));
  return reserve(call, node, stripe, &table, used, more, moved);
}

/* Replaces the table, unless the store is full. */
static dsm_status try_replace(dsm_call *call, unsigned node, uint32_t stripe, const dsm_table *old,
                              unsigned size) {
  dsm_call own = *call;
  own.evicting = true;
  own.uses_reserve = false;
  dsm_status status = replace(&own, node, stripe, old, size);
  if (status == DSM_OK || status == DSM_STORE_FULL) return DSM_OK;
  call->fault = own.fault;
  return status;
}

dsm_status dsm_table_spread(dsm_call *call, unsigned node, uint32_t stripe, bool *moved) {
  dsm_table table;
  DSM_TRY(dsm_table_read(call, node, stripe, &table));
  *moved = table.size + 1 < DSM_TABLE_SIZES;
  return *moved ? try_replace(call, node, stripe, &table, table.size + 1) : DSM_OK;
}

static bool is_beyond_chance(const dsm_table *table, uint64_t filled, uint64_t distance) {
  uint64_t capacity = table->capacity, empty = capacity - filled;
  return distance >= DSM_PROBE_SLOTS_USUAL &&
         distance > CHANCE_SLOTS * capacity * capacity / (empty * empty);
}

dsm_status dsm_table_reserve_at(dsm_call *call, unsigned node, uint32_t stripe, uint64_t hash,
                                const dsm_found *found, bool *moved) {
  dsm_table table;
  uint64_t used;
  *moved = false;
  DSM_TRY(read_usage(call, node, stripe, &table, &used));
  uint64_t filled = used % DSM_LIVE_ONE;
  uint32_t home = dsm_slot_home(hash, table.capacity);
  if (filled < dsm_table_usable(&table) &&
      DSM_UNLIKELY(is_beyond_chance(&table, filled, dsm_table_distance(&table, home, found->slot))))
    return dsm_table_spread(call, node, stripe, moved);
  return reserve(call, node, stripe, &table, used, 1, moved);
}

dsm_status dsm_table_presize(dsm_call *call, unsigned node, uint32_t stripe, uint64_t more) {
  dsm_table table;
  uint64_t used;
  DSM_TRY(read_usage(call, node, stripe, &table, &used));
  /* A new table is at most 10/16 full, and grows at 13/16. */
  unsigned size = size_for((used / DSM_LIVE_ONE + more) * 10 / 13);
  return size > table.size ? try_replace(call, node, stripe, &table, size) : DSM_OK;
}

/* True if the table has a run of its own, and one of a quarter of the size would do. */
static bool find_smaller_size(dsm_call *call, unsigned node, uint32_t stripe, dsm_table *table,
                              unsigned *size) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  uint64_t used;
  if (dsm_table_read(call, node, stripe, table) != DSM_OK ||
      dsm_table_bytes(table->size) <= DSM_SMALL_BYTES_MAX ||
      dsm_sealed_read(call, node + 1, &copy->used, &used) != DSM_OK)
    return false;
  *size = size_for(used / DSM_LIVE_ONE);
  return *size + 2 <= table->size;
}

bool dsm_table_oversized(dsm_call *call, unsigned node, uint32_t stripe) {
  dsm_table table;
  unsigned size;
  return find_smaller_size(call, node, stripe, &table, &size);
}

dsm_status dsm_table_shrink(dsm_call *call, unsigned node, uint32_t stripe) {
  dsm_table table;
  unsigned size;
  if (!find_smaller_size(call, node, stripe, &table, &size)) return DSM_OK;
  return replace(call, node, stripe, &table, size);
}

void dsm_table_drop(dsm_log *log, unsigned node, uint32_t stripe) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(log->call->space, node, stripe);
  dsm_table table;
  if (log->status == DSM_OK) log->status = dsm_table_read(log->call, node, stripe, &table);
  if (log->status != DSM_OK || !table.slots) return;
  dsm_log_set_sealed(log, node + 1, &copy->table, 0);
  dsm_log_set_sealed(log, node + 1, &copy->used, 0);
  extent_free(log, node, stripe, &table);
}
