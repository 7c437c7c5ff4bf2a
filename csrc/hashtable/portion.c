/* The loops over the keys of one shard. The compiler creates one copy of a loop for each constant
 * that its caller passes.
 *
 * Cache misses and mispredicted branches would dominate them, so each key passes three stages. Its
 * bucket is prefetched. Later its slot is guessed and its string prefetched. Then it is applied.
 * Insertions in between leave a guess correct if its slot is still empty or has the key.
 */
#include "portion.h"

#include <stdlib.h>

#include "shard_lock.h"

#define AHEAD 16 /* the keys between two stages */
#define RING (2 * AHEAD)

typedef struct portion {
  dsm_ht_batch *batch;
  dsm_ht_shard_shm *shard;
  const dsm_ht_item *first, *end;
} portion;

DSM_HT_INLINE dsm_ht_string find_string(const dsm_ht_request *request, const dsm_ht_item *item,
                                        bool has_strings) {
  return has_strings ? dsm_ht_request_string(request, item->payload) : (dsm_ht_string){NULL, 0};
}

/* The buckets or guessed slots of the keys ahead. */
typedef struct pipeline {
  dsm_ht_slot_shm *slots[RING];
} pipeline;

DSM_HT_INLINE dsm_ht_slot_shm **find_stage(pipeline *ahead, const dsm_ht_item *item) {
  return &ahead->slots[(uintptr_t)item / sizeof *item % RING];
}

DSM_HT_INLINE void prefetch_bucket(pipeline *ahead, const dsm_ht_view *view,
                                   const dsm_ht_request *request, const dsm_ht_item *item,
                                   bool has_strings) {
  uint64_t home = dsm_ht_home(view, dsm_ht_tag(item->hash, has_strings));
  __builtin_prefetch(*find_stage(ahead, item) = dsm_ht_slot(view, home), 1);
  if (!has_strings) return;
  __builtin_prefetch(&request->keys[item->payload]);
  if (request->values) __builtin_prefetch(&request->values[item->payload]);
}

DSM_HT_INLINE void guess_slot(pipeline *ahead, const dsm_ht_view *view,
                              const dsm_ht_request *request, const dsm_ht_item *item,
                              bool has_strings) {
  dsm_ht_slot_shm **slot = find_stage(ahead, item);
  *slot = dsm_ht_guess(*slot, dsm_ht_tag(item->hash, has_strings), has_strings);
  /* The search for a key in a full bucket may continue in the next one. */
  __builtin_prefetch(*slot + 1, 1);
  if (!has_strings) return;
  __builtin_prefetch(dsm_ht_string_header(view, (*slot)->word));
  __builtin_prefetch(request->strings + request->keys[item->payload]);
}

/* Runs the first stages for the keys from `first` on. Repeat it after the slots have moved. */
DSM_HT_INLINE void fill_pipeline(pipeline *ahead, const dsm_ht_view *view,
                                 const dsm_ht_request *request, const dsm_ht_item *first,
                                 const dsm_ht_item *end, bool has_strings) {
  for (const dsm_ht_item *item = first; item < end && item - first < RING; item++)
    prefetch_bucket(ahead, view, request, item, has_strings);
  for (const dsm_ht_item *item = first; item < end && item - first < AHEAD; item++)
    guess_slot(ahead, view, request, item, has_strings);
}

/* Returns the key's slot, or else the empty one for it, and advances the later keys. */
DSM_HT_INLINE dsm_ht_slot_shm *find_next(pipeline *ahead, const dsm_ht_view *view,
                                         const dsm_ht_request *request, const dsm_ht_item *item,
                                         const dsm_ht_item *end, bool has_strings) {
  dsm_ht_slot_shm *slot = *find_stage(ahead, item);
  if (end - item > RING) prefetch_bucket(ahead, view, request, item + RING, has_strings);
  if (end - item > AHEAD) guess_slot(ahead, view, request, item + AHEAD, has_strings);
  uint64_t word = slot->word, tag = dsm_ht_tag(item->hash, has_strings), index;
  dsm_ht_string key = find_string(request, item, has_strings);
  if (has_strings ? !word || ((word & DSM_HT_TOP_HALF) == tag && dsm_ht_is_string(view, word, key))
                  : (word == tag) | !word)
    return slot;
  return dsm_ht_find(view, tag, key, has_strings, &index);
}

/* ---- reads and removals ---- */

DSM_HT_INLINE void read_keys(portion self, bool has_strings) {
  static const dsm_ht_slot_shm empty;
  const dsm_ht_request request = self.batch->request;
  const dsm_ht_view view = dsm_ht_view_of(self.batch->table, self.shard);
  pipeline ahead;
  if (view.capacity) fill_pipeline(&ahead, &view, &request, self.first, self.end, has_strings);
  for (const dsm_ht_item *item = self.first; item < self.end; item++) {
    const dsm_ht_slot_shm *slot =
        view.capacity ? find_next(&ahead, &view, &request, item, self.end, has_strings) : &empty;
    uint64_t found = -(uint64_t)(slot->word != 0); /* a mask, because hits and misses alternate */
    if (request.flags) request.flags[item->payload] = found & 1;
    if (request.results)
      request.results[item->payload] = (slot->value & found) | (request.value & ~found);
  }
}

/* A removal moves other keys, so it only prefetches. */
static void remove_keys(portion self) {
  const dsm_ht_request *request = &self.batch->request;
  const dsm_ht_view view = dsm_ht_view_of(self.batch->table, self.shard);
  bool has_strings = request->strings;
  pipeline ahead;
  if (!view.capacity) return;
  fill_pipeline(&ahead, &view, request, self.first, self.end, has_strings);
  for (const dsm_ht_item *item = self.first; item < self.end; item++) {
    uint64_t index, tag = dsm_ht_tag(item->hash, has_strings);
    if (self.end - item > RING) prefetch_bucket(&ahead, &view, request, item + RING, has_strings);
    if (self.end - item > AHEAD) guess_slot(&ahead, &view, request, item + AHEAD, has_strings);
    if (dsm_ht_find(&view, tag, find_string(request, item, has_strings), has_strings, &index)->word)
      dsm_ht_shard_remove(view.table, self.shard, index);
  }
  self.batch->has_changed = true;
}

/* ---- writes ---- */

/* A NaN wins, as in numpy.minimum. */
DSM_HT_INLINE uint64_t combine_floats(dsm_ht_operation operation, uint64_t old, uint64_t bits) {
  double left, right;
  memcpy(&left, &old, sizeof left);
  memcpy(&right, &bits, sizeof right);
  if (operation == DSM_HT_MINIMUM) return left <= right || left != left ? old : bits;
  if (operation == DSM_HT_MAXIMUM) return left >= right || left != left ? old : bits;
  left += right;
  memcpy(&bits, &left, sizeof bits);
  return bits;
}

/* Replaces *value by the key's next value. Returns false if that overflows. */
DSM_HT_INLINE bool combine(dsm_ht_operation operation, bool is_float, uint64_t old,
                           uint64_t *value) {
  int64_t left = (int64_t)old, right = (int64_t)*value;
  if (operation == DSM_HT_PUT) return true;
  if (is_float)
    *value = combine_floats(operation, old, *value);
  else if (operation == DSM_HT_ADD)
    return !__builtin_add_overflow(left, right, (int64_t *)value);
  else if (operation == DSM_HT_MINIMUM ? left < right : left > right)
    *value = old;
  return true;
}

/* The state of the loop over writes. */
typedef struct writer {
  dsm_ht *table;
  dsm_ht_shard_shm *shard;
  dsm_ht_view view;
  dsm_ht_undo undo;
  uint64_t logged_word; /* of the latest entry, so that a frequent key does not fill the log */
  dsm_ht_operation operation;
  bool has_strings, is_float, is_logged;
} writer;

DSM_HT_INLINE dsm_status log_slot(writer *self, uint64_t word, uint64_t flag, uint64_t value) {
  if (!self->is_logged || word == self->logged_word) return DSM_OK;
  if (DSM_UNLIKELY(self->undo.next == self->undo.end)) {
    dsm_ht_undo undo; /* a copy, so that the writer can stay in registers */
    DSM_TRY(dsm_ht_undo_extend(self->table, self->shard, &undo));
    self->undo = undo;
  }
  *self->undo.next++ = (dsm_ht_slot_shm){word | flag, value};
  dsm_ht_store(&self->shard->undo_count, self->shard->undo_count + 1);
  self->logged_word = word;
  return DSM_OK;
}

DSM_HT_INLINE dsm_status update_key(writer *self, dsm_ht_slot_shm *slot, uint64_t value) {
  if (self->operation == DSM_HT_CLAIM) return DSM_OK;
  if (!combine(self->operation, self->is_float, slot->value, &value)) return DSM_OVERFLOW;
  DSM_TRY(log_slot(self, slot->word, 0, slot->value));
  dsm_ht_store(&slot->value, value);
  return DSM_OK;
}

/* Returns DSM_RETRY if it has only made space for the key. */
DSM_HT_INLINE dsm_status insert_key(writer *self, dsm_ht_slot_shm *slot, uint64_t hash,
                                    dsm_ht_string key, uint64_t value) {
  if (DSM_UNLIKELY(!dsm_ht_shard_fits(self->table, self->shard, key, self->has_strings))) {
    DSM_TRY(dsm_ht_shard_reserve(self->table, self->shard, key));
    return DSM_RETRY;
  }
  uint64_t word = dsm_ht_tag(hash, self->has_strings);
  if (self->has_strings) word = dsm_ht_shard_append(&self->view, self->shard, word, key);
  DSM_TRY(log_slot(self, word, DSM_HT_WAS_ABSENT, 0));
  dsm_ht_shard_insert(self->shard, slot, word, self->operation == DSM_HT_CLAIM ? 0 : value);
  return DSM_OK;
}

DSM_HT_INLINE dsm_status write_keys(portion self, dsm_ht_operation operation, bool has_strings,
                                    bool is_logged) {
  const dsm_ht_request request = self.batch->request;
  dsm_ht *table = self.batch->table;
  if (!self.shard->capacity)
    DSM_TRY(dsm_ht_shard_reserve(table, self.shard, (dsm_ht_string){NULL, 0}));
  writer state = {.table = table,
                  .shard = self.shard,
                  .operation = operation,
                  .has_strings = has_strings,
                  .is_float = table->shared->is_float,
                  .is_logged = is_logged};
  pipeline ahead;
  const dsm_ht_item *item = self.first;
  dsm_status status = DSM_RETRY;
  while (status == DSM_RETRY) {
    state.view = dsm_ht_view_of(table, self.shard);
    fill_pipeline(&ahead, &state.view, &request, item, self.end, has_strings);
    for (; item < self.end; item++) {
      dsm_ht_slot_shm *slot = find_next(&ahead, &state.view, &request, item, self.end, has_strings);
      uint64_t value = has_strings ? dsm_ht_request_value(&request, item->payload) : item->payload;
      if (operation == DSM_HT_CLAIM) request.flags[item->payload] = !slot->word;
      status = slot->word ? update_key(&state, slot, value)
                          : insert_key(&state, slot, item->hash,
                                       find_string(&request, item, has_strings), value);
      if (DSM_UNLIKELY(status != DSM_OK)) break;
    }
  }
  if (status != DSM_OK) self.batch->failed_hash = item->hash;
  self.batch->has_changed |= !is_logged && item > self.first;
  return status;
}

static dsm_status write_portion(portion self, bool is_logged) {
  dsm_ht_operation operation = self.batch->request.operation;
  if (self.batch->request.strings) return write_keys(self, operation, true, is_logged);
  if (operation != DSM_HT_ADD) return write_keys(self, operation, false, is_logged);
  return is_logged ? write_keys(self, DSM_HT_ADD, false, true)
                   : write_keys(self, DSM_HT_ADD, false, false);
}

/* ---- the answers of claims with `once`: a count, and the hashes of the added keys ---- */

static uint64_t *find_answer_offset(portion self) {
  const dsm_ht *table = self.batch->table;
  dsm_ht_record_shm *record = dsm_ht_address(table, self.batch->once.record);
  uint64_t lower_shards = (UINT64_C(1) << dsm_ht_shard_number(table, self.shard)) - 1;
  return &record->answers[__builtin_popcountll(self.batch->touched & lower_shards)];
}

static dsm_status save_answer(portion self) {
  dsm_ht *table = self.batch->table;
  uint64_t count = self.shard->undo_count, offset = self.shard->answer_bytes;
  uint64_t end = offset + (1 + count) * sizeof count;
  DSM_TRY(dsm_ht_array_extend(table, self.shard, &self.shard->answers, end));
  dsm_ht_pages pages = dsm_ht_pages_of(table, self.shard->answers);
  *find_answer_offset(self) = offset;
  *(uint64_t *)dsm_ht_at(table, pages, offset) = count;
  /* Each hash is written at the next position, which advances only for an added key. */
  offset += sizeof count;
  for (const dsm_ht_item *item = self.first; offset < end; item++) {
    *(uint64_t *)dsm_ht_at(table, pages, offset) = item->hash;
    offset += self.batch->request.flags[item->payload] * sizeof count;
  }
  dsm_ht_store(&self.shard->answer_bytes, end);
  return DSM_OK;
}

static int compare_hashes(const void *left, const void *right) {
  uint64_t first = *(const uint64_t *)left, second = *(const uint64_t *)right;
  return (first > second) - (first < second);
}

static dsm_status repeat_answer(portion self) {
  const dsm_ht *table = self.batch->table;
  dsm_ht_pages pages = dsm_ht_pages_of(table, self.shard->answers);
  uint64_t offset = *find_answer_offset(self), count = *(uint64_t *)dsm_ht_at(table, pages, offset);
  uint64_t *hashes = calloc(count + 1, sizeof count + 1);
  if (!hashes) return DSM_STORE_FULL;
  uint8_t *is_reported = (uint8_t *)(hashes + count);
  dsm_ht_array_read(table, pages, offset + sizeof count, hashes, count * sizeof count);
  qsort(hashes, count, sizeof count, compare_hashes);
  for (const dsm_ht_item *item = self.first; item < self.end; item++) {
    const uint64_t *found = bsearch(&item->hash, hashes, count, sizeof count, compare_hashes);
    self.batch->request.flags[item->payload] = found && !is_reported[found - hashes];
    if (found) is_reported[found - hashes] = true;
  }
  free(hashes);
  return DSM_OK;
}

static dsm_status write_once(portion self) {
  dsm_ht_batch *batch = self.batch;
  bool is_claim = batch->request.operation == DSM_HT_CLAIM;
  if (dsm_ht_once_is_done(batch->table, self.shard, batch->once.record))
    return is_claim ? repeat_answer(self) : DSM_OK;
  dsm_ht_once_begin(self.shard, batch->once.record);
  DSM_TRY(write_portion(self, true));
  if (is_claim) DSM_TRY(save_answer(self));
  dsm_ht_once_commit(batch->table, self.shard);
  batch->has_changed = true;
  return DSM_OK;
}

dsm_status dsm_ht_portion_apply(dsm_ht_batch *batch, dsm_ht_shard_shm *shard) {
  unsigned number = dsm_ht_shard_number(batch->table, shard);
  portion self = {batch, shard, batch->items + batch->starts[number],
                  batch->items + batch->ends[number]};
  dsm_ht_operation operation = batch->request.operation;
  dsm_status status = DSM_OK;
  if (batch->once.record)
    status = write_once(self);
  else if (operation <= DSM_HT_CLAIM)
    status = write_portion(self, false);
  else if (operation == DSM_HT_DELETE)
    remove_keys(self);
  else if (batch->request.strings)
    read_keys(self, true);
  else
    read_keys(self, false);
  /* A removal has succeeded even if there is no memory for a smaller shard. */
  if (status != DSM_OK ||
      (operation == DSM_HT_DELETE && dsm_ht_shard_shrink(batch->table, shard) != DSM_OK))
    dsm_ht_shard_abandon(batch->table, shard);
  else
    dsm_ht_unlock(&shard->lock);
  return status;
}
