/* Rebuilds shards, and removes their keys. */
#include "shard.h"

#define PAGE_SLOTS (DSM_HT_PAGE_BYTES / sizeof(dsm_ht_slot_shm))
#define SLOTS_MIN 8u

/* ---- rebuilding ---- */

/* The capacities of a shard double, and those of different shards are staggered. The shards thus
 * grow at different times, and the memory per key stays level. */
static uint64_t choose_capacity(uint64_t count, unsigned number) {
  uint64_t wanted = dsm_max(2 * count, SLOTS_MIN), capacity = DSM_HT_SHARDS + number;
  if (wanted <= PAGE_SLOTS)
    return dsm_ht_round_to_block(wanted * sizeof(dsm_ht_slot_shm)) / sizeof(dsm_ht_slot_shm);
  while (dsm_round_up(capacity, PAGE_SLOTS) < wanted) capacity *= 2;
  return dsm_round_up(capacity, PAGE_SLOTS);
}

/* Copies a string to the end of the new `keys`, and returns its word there. */
static uint64_t move_string(const dsm_ht_view *from, const dsm_ht_view *to, uint64_t word,
                            uint64_t *end) {
  uint64_t offset = dsm_ht_string_offset(word), start = *end;
  uint64_t bytes = dsm_ht_string_bytes(*dsm_ht_string_header(from, word));
  for (uint64_t done = 0, part; done < bytes; done += part) {
    part = dsm_ht_contiguous(offset + done, bytes - done);
    const void *source = dsm_ht_at(from->table, from->keys, offset + done);
    dsm_ht_array_write(to->table, to->keys, start + done, source, part);
  }
  *end += bytes;
  return dsm_ht_string_word(dsm_ht_tag(word, true), start);
}

/* Returns the length of the new `keys`, if they differ from the old ones. */
static uint64_t move_slots(dsm_ht_view from, dsm_ht_view to, bool has_strings) {
  uint64_t key_bytes = 0, index;
  for (uint64_t first = 0; first < to.capacity; first += PAGE_SLOTS)
    memset(dsm_ht_slot(&to, first), 0, dsm_min(to.capacity, PAGE_SLOTS) * sizeof(dsm_ht_slot_shm));
  for (uint64_t first = 0; first < from.capacity; first += DSM_HT_GATHERED_SLOTS) {
    dsm_ht_slot_shm used[DSM_HT_GATHERED_SLOTS], *buckets[DSM_HT_GATHERED_SLOTS];
    unsigned count = dsm_ht_gather(&from, first, used);
    for (unsigned i = 0; i < count; i++) {
      if (to.keys != from.keys) used[i].word = move_string(&from, &to, used[i].word, &key_bytes);
      buckets[i] = dsm_ht_slot(&to, dsm_ht_home(&to, dsm_ht_tag(used[i].word, has_strings)));
    }
    for (unsigned i = 0; i < count; i++) {
      dsm_ht_slot_shm *slot = buckets[i];
      slot += (slot[0].word != 0) + (slot[1].word != 0) + (slot[2].word != 0);
      if (DSM_UNLIKELY(slot->word)) slot = dsm_ht_find_word(&to, used[i].word, has_strings, &index);
      *slot = used[i];
    }
  }
  return key_bytes;
}

dsm_status dsm_ht_shard_free_spares(dsm_ht *table, dsm_ht_shard_shm *shard) {
  DSM_TRY(dsm_ht_pool_give(table, &shard->spare_block));
  DSM_TRY(dsm_ht_array_trim(table, &shard->spare_slots, 0));
  return dsm_ht_array_trim(table, &shard->spare_keys, 0);
}

static dsm_status rebuild(dsm_ht *table, dsm_ht_shard_shm *shard, bool drops_garbage) {
  dsm_ht_view from = dsm_ht_view_of(table, shard), to = from;
  to.capacity = choose_capacity(shard->count, dsm_ht_shard_number(table, shard));
  if (!from.capacity || to.capacity < from.capacity)
    to.salt = dsm_ht_hash_integer(from.salt + shard->lock.epoch, table->shared->seed) | 1;
  uint64_t slot_bytes = to.capacity * sizeof(dsm_ht_slot_shm);
  DSM_TRY(dsm_ht_array_extend(table, shard, &shard->spare_slots, slot_bytes));
  to.slots = dsm_ht_pages_of(table, shard->spare_slots);
  if (drops_garbage) {
    uint64_t bytes = dsm_max(shard->key_bytes - shard->garbage_bytes, 1);
    DSM_TRY(dsm_ht_array_extend(table, shard, &shard->spare_keys, bytes));
    to.keys = dsm_ht_pages_of(table, shard->spare_keys);
  }
  uint64_t key_bytes = move_slots(from, to, dsm_ht_has_strings(table, shard));
  dsm_ht_change changes[] = {
      {&shard->slots, shard->spare_slots}, {&shard->spare_slots, shard->slots},
      {&shard->capacity, to.capacity},     {&shard->salt, to.salt},
      {&shard->keys, shard->spare_keys},   {&shard->spare_keys, shard->keys},
      {&shard->key_bytes, key_bytes},      {&shard->garbage_bytes, 0},
  };
  DSM_TRY(dsm_ht_pool_commit(table, changes, drops_garbage ? 8 : 4));
  return dsm_ht_shard_free_spares(table, shard);
}

dsm_status dsm_ht_shard_reserve(dsm_ht *table, dsm_ht_shard_shm *shard, dsm_ht_string key) {
  if (dsm_ht_has_strings(table, shard)) { /* first, so that a shard with slots has `keys` */
    uint64_t end = shard->key_bytes + dsm_ht_string_bytes(key.length);
    if (end > DSM_HT_SHARD_KEY_BYTES_MAX) return DSM_STORE_FULL;
    DSM_TRY(dsm_ht_array_extend(table, shard, &shard->keys, end));
  }
  return dsm_ht_shard_fits(table, shard, key, false) ? DSM_OK : rebuild(table, shard, false);
}

dsm_status dsm_ht_shard_shrink(dsm_ht *table, dsm_ht_shard_shm *shard) {
  bool is_sparse = shard->capacity > PAGE_SLOTS && shard->count < shard->capacity / 8;
  /* The capacity keeps the cost of a rebuild in proportion to the removals before it. */
  bool has_garbage = shard->garbage_bytes > shard->key_bytes / 3 + shard->capacity;
  return is_sparse || has_garbage ? rebuild(table, shard, shard->garbage_bytes != 0) : DSM_OK;
}

/* ---- removal ---- */

/* Moves each later key of the cluster into the hole, unless its search starts behind that. */
void dsm_ht_shard_close_hole(const dsm_ht *table, dsm_ht_shard_shm *shard) {
  dsm_ht_view view = dsm_ht_view_of(table, shard);
  bool has_strings = dsm_ht_has_strings(table, shard);
  uint64_t hole = shard->hole - 1;
  for (uint64_t index = dsm_ht_next(&view, hole);; index = dsm_ht_next(&view, index)) {
    const dsm_ht_slot_shm *slot = dsm_ht_slot(&view, index);
    if (!slot->word) break;
    uint64_t home = dsm_ht_home(&view, dsm_ht_tag(slot->word, has_strings));
    if (hole < index ? hole < home && home <= index : hole < home || home <= index) continue;
    *dsm_ht_slot(&view, hole) = *slot;
    hole = index;
    dsm_ht_store(&shard->hole, hole + 1);
  }
  dsm_ht_store(&dsm_ht_slot(&view, hole)->word, 0);
  dsm_ht_store(&shard->hole, 0);
}

void dsm_ht_shard_remove(const dsm_ht *table, dsm_ht_shard_shm *shard, uint64_t index) {
  if (dsm_ht_has_strings(table, shard)) {
    dsm_ht_view view = dsm_ht_view_of(table, shard);
    uint64_t word = dsm_ht_slot(&view, index)->word;
    shard->garbage_bytes += dsm_ht_string_bytes(*dsm_ht_string_header(&view, word));
  }
  shard->count--;
  dsm_ht_store(&shard->hole, index + 1);
  dsm_ht_shard_close_hole(table, shard);
}
