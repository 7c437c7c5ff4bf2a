/* Lists all entries of a hash table, or its best ones. */
#include "listing.h"

#include <stdlib.h>

#include "shard_lock.h"

#define HUGE_COLUMN_BYTES (4 * DSM_MIB)
#define SIGN_BIT (UINT64_C(1) << 63)
#define INFINITY_BITS UINT64_C(0x7FF0000000000000)

void dsm_ht_listing_end(dsm_ht_listing *self) {
  free(self->keys);
  free(self->values);
  free(self->strings);
  free(self->heap);
}

static dsm_status resize(void *place, uint64_t bytes) {
  void *column;
  memcpy(&column, place, sizeof column);
  if (!(column = realloc(column, bytes))) return DSM_STORE_FULL;
  if (bytes >= HUGE_COLUMN_BYTES) dsm_os_advise_huge_pages(column, bytes);
  memcpy(place, &column, sizeof column);
  return DSM_OK;
}

/* The shards have about the same size, so the first one predicts the total. */
static uint64_t predict(const dsm_ht_listing *self, uint64_t needed) {
  uint64_t total = self->limit ? 2 * needed : needed / (self->next_shard + 1) * DSM_HT_SHARDS;
  return dsm_max(needed, dsm_min(total + total / 8, needed + (UINT64_C(1) << 28)));
}

static dsm_status reserve(dsm_ht_listing *self, uint64_t count, uint64_t string_bytes,
                          bool has_strings) {
  if (self->count + count >= self->capacity) {
    uint64_t capacity = predict(self, self->count + count + 1);
    DSM_TRY(resize(&self->keys, capacity * sizeof capacity));
    DSM_TRY(resize(&self->values, capacity * sizeof capacity));
    if (self->limit) DSM_TRY(resize(&self->heap, dsm_min(capacity, self->limit) * sizeof capacity));
    if (!self->count) self->keys[0] = 0;
    self->capacity = capacity;
  }
  if (!has_strings || self->keys[self->count] + string_bytes < self->string_capacity) return DSM_OK;
  uint64_t capacity = predict(self, self->keys[self->count] + string_bytes + 1);
  DSM_TRY(resize(&self->strings, capacity));
  self->string_capacity = capacity;
  return DSM_OK;
}

/* Writes an entry behind the last one, without counting it. */
DSM_HT_INLINE void write_entry(dsm_ht_listing *self, const dsm_ht_view *view, uint64_t index,
                               dsm_ht_slot_shm slot, bool has_strings) {
  self->values[index] = slot.value;
  if (!has_strings) {
    self->keys[index] = dsm_ht_integer_of(slot.word, self->next_shard, view->table->shared->seed);
    return;
  }
  uint64_t start = self->keys[index], length = *dsm_ht_string_header(view, slot.word);
  uint64_t offset = dsm_ht_string_offset(slot.word) + sizeof(uint32_t);
  dsm_ht_array_read(view->table, view->keys, offset, self->strings + start, length);
  self->keys[index + 1] = start + length;
}

/* ---- the best entries ---- */

/* An unsigned number with the order of the values. */
static inline uint64_t rank(const dsm_ht_shm *shared, uint64_t bits) {
  if (!shared->is_float) return bits ^ SIGN_BIT;
  uint64_t magnitude = bits & ~SIGN_BIT;
  if (magnitude > INFINITY_BITS) return 0;
  return bits & SIGN_BIT ? SIGN_BIT - magnitude : SIGN_BIT + magnitude;
}

static bool is_worse(const dsm_ht_listing *self, const dsm_ht_shm *shared, uint64_t left,
                     uint64_t right) {
  uint64_t left_rank = rank(shared, self->values[left]);
  uint64_t right_rank = rank(shared, self->values[right]);
  const uint64_t *first = &self->keys[left], *second = &self->keys[right];
  if (left_rank != right_rank) return left_rank < right_rank;
  if (shared->key_type == DSM_HT_UINT64) return *first > *second;
  if (shared->key_type == DSM_HT_INT64) return (int64_t)*first > (int64_t)*second;
  uint64_t length = first[1] - first[0], other = second[1] - second[0];
  int order = memcmp(self->strings + *first, self->strings + *second, dsm_min(length, other));
  return order ? order > 0 : length > other;
}

/* Counts the entry behind the last one, unless the heap is full of better ones. */
static void offer(dsm_ht_listing *self, const dsm_ht_shm *shared) {
  uint64_t *heap = self->heap, entry = self->count, at = 0;
  if (self->heap_count < self->limit) {
    for (at = self->heap_count++; at && is_worse(self, shared, entry, heap[(at - 1) / 2]);) {
      heap[at] = heap[(at - 1) / 2];
      at = (at - 1) / 2;
    }
  } else {
    if (is_worse(self, shared, entry, heap[0])) return;
    for (uint64_t child; (child = 2 * at + 1) < self->limit; at = child) {
      child += child + 1 < self->limit && is_worse(self, shared, heap[child + 1], heap[child]);
      if (is_worse(self, shared, entry, heap[child])) break;
      heap[at] = heap[child];
    }
  }
  heap[at] = self->count++;
}

static dsm_status offer_slots(dsm_ht_listing *self, const dsm_ht_view *view,
                              const dsm_ht_slot_shm *slots, unsigned count, bool has_strings) {
  const dsm_ht_shm *shared = view->table->shared;
  for (unsigned i = 0; i < count; i++) {
    if (self->heap_count == self->limit &&
        rank(shared, slots[i].value) < rank(shared, self->values[self->heap[0]]))
      continue;
    uint64_t length = has_strings ? *dsm_ht_string_header(view, slots[i].word) : 0;
    DSM_TRY(reserve(self, 1, length, has_strings));
    write_entry(self, view, self->count, slots[i], has_strings);
    offer(self, shared);
  }
  return DSM_OK;
}

/* ---- shards ---- */

DSM_HT_INLINE void copy_slots(dsm_ht_listing *self, const dsm_ht_view *view,
                              const dsm_ht_slot_shm *slots, unsigned count, bool has_strings) {
  dsm_ht_listing copy = *self; /* the columns cannot alias it */
  for (unsigned i = 0; has_strings && i < count; i++)
    __builtin_prefetch(dsm_ht_string_header(view, slots[i].word));
  for (unsigned i = 0; i < count; i++)
    write_entry(&copy, view, copy.count + i, slots[i], has_strings);
  self->count += count;
}

static dsm_status list_shard(dsm_ht_listing *self, const dsm_ht *table,
                             const dsm_ht_shard_shm *shard) {
  const dsm_ht_view view = dsm_ht_view_of(table, shard);
  bool has_strings = dsm_ht_has_strings(table, shard);
  uint64_t string_bytes = shard->key_bytes - shard->garbage_bytes - shard->count * sizeof(uint32_t);
  DSM_TRY(self->limit ? reserve(self, 0, 0, has_strings)
                      : reserve(self, shard->count, string_bytes, has_strings));
  for (uint64_t first = 0; first < view.capacity; first += DSM_HT_GATHERED_SLOTS) {
    dsm_ht_slot_shm used[DSM_HT_GATHERED_SLOTS];
    unsigned count = dsm_ht_gather(&view, first, used);
    if (self->limit)
      DSM_TRY(offer_slots(self, &view, used, count, has_strings));
    else if (has_strings)
      copy_slots(self, &view, used, count, true);
    else
      copy_slots(self, &view, used, count, false);
  }
  return DSM_OK;
}

dsm_status dsm_ht_listing_run(dsm_ht_listing *self, dsm_ht *table, uint32_t wait_ms) {
  uint64_t deadline_ns = dsm_os_recent_ns() + DSM_LOCK_SLICE_MS * 1000000ull;
  for (; self->next_shard < DSM_HT_SHARDS; self->next_shard++) {
    if (dsm_os_recent_ns() > deadline_ns) return DSM_RETRY;
    dsm_ht_shard_shm *shard = &table->shared->shards[self->next_shard];
    DSM_TRY(dsm_ht_shard_take(table, shard, wait_ms));
    dsm_status status = list_shard(self, table, shard);
    dsm_ht_unlock(&shard->lock);
    DSM_TRY(status);
  }
  return DSM_OK;
}
