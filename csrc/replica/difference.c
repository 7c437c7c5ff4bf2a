/* Decoding the difference of two digests, and merging its keys. */
#include "difference.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../object/scan.h"
#include "digest.h"
#include "residue.h"
#include "apply.h"
#include "reserve.h"

#define CREDIT_BYTES (64u << 10)
#define METADATA_BYTES 256u /* upper bound on a replica's metadata per value */

static dsm_status no_memory(dsm_call *call, uint64_t bytes) {
  return dsm_fail(call, DSM_OS, "no memory for a replica repair", -1, -1, bytes, 0);
}

/* ---- the queue ---- */

static uint64_t entry_bytes(const dsm_key *key) {
  return sizeof(uint64_t) + ((key->length + 7ull) & ~7ull);
}

static dsm_status enqueue(dsm_call *call, dsm_difference *self, const dsm_key *key) {
  uint64_t end = self->end + entry_bytes(key), word = (uint64_t)key->kind << 32 | key->length;
  if (end > self->capacity) {
    uint8_t *keys = realloc(self->keys, 2 * end);
    if (!keys) return no_memory(call, 2 * end);
    self->keys = keys;
    self->capacity = 2 * end;
  }
  memcpy(self->keys + self->end, &word, sizeof word);
  memcpy(self->keys + self->end + sizeof word, key->bytes, key->length);
  self->end = end;
  return DSM_OK;
}

static dsm_key first_queued(const dsm_difference *self) {
  uint64_t word;
  memcpy(&word, self->keys + self->next, sizeof word);
  return (dsm_key){.bytes = self->keys + self->next + sizeof word,
                   .length = (uint32_t)word,
                   .kind = (uint8_t)(word >> 32)};
}

void dsm_difference_free(dsm_difference *self) {
  free(self->cells);
  free(self->keys);
  self->cells = NULL;
  self->keys = NULL;
  self->next = self->end = self->capacity = 0;
}

/* ---- decoding ---- */

static uint64_t *cell_at(const dsm_difference *self, uint32_t index) {
  return self->cells + index * dsm_digest_cell_words(self->group->replica_count);
}

static bool is_empty(const dsm_difference *self, uint32_t index) {
  const uint64_t *cell = cell_at(self, index);
  return (cell[0] | cell[1]) == 0;
}

typedef struct search {
  dsm_difference *difference;
  dsm_key_id id;
  unsigned replica;
  bool found;
} search;

static dsm_status match_key(dsm_call *call, dsm_key *key, void *context) {
  search *self = context;
  const dsm_group *group = self->difference->group;
  dsm_key_for_replica(call->space, &group->replicas[self->replica], key);
  dsm_key_id id = dsm_digest_key_id(call->space, group, key);
  if (memcmp(&id, &self->id, sizeof id) != 0) return DSM_OK;
  self->found = true;
  return self->replica == self->difference->source ? enqueue(call, self->difference, key) : DSM_OK;
}

static dsm_status search_replica(dsm_call *call, search *self, unsigned replica) {
  uint64_t first, last;
  self->replica = replica;
  dsm_digest_key_hashes(call->space, self->id, replica, &first, &last);
  return dsm_scan_hashes(call, self->difference->group->replicas[replica].copy, first, last,
                         match_key, self);
}

/* If the cell holds one key, finds it. A quotient counts only if a replica has such a key. */
static dsm_status decode_cell(dsm_call *call, dsm_difference *self, uint32_t index, search *out) {
  const uint64_t *cell = cell_at(self, index);
  *out = (search){.difference = self};
  if (cell[0] == 0) return DSM_OK;
  uint64_t inverse = dsm_residue_invert(cell[0]);
  for (unsigned word = 1; word < dsm_digest_cell_words(self->group->replica_count); word++)
    out->id.words[word - 1] = dsm_residue_multiply(cell[word], inverse);
  if (dsm_digest_cell(out->id, index / DSM_DIGEST_TABLE_CELLS) != index) return DSM_OK;
  DSM_TRY(search_replica(call, out, self->source));
  return out->found ? DSM_OK : search_replica(call, out, self->target);
}

/* Each cell gives at most one key, so that the loop also ends on a torn or corrupt digest. */
static dsm_status decode(dsm_call *call, dsm_difference *self) {
  enum { CHANGED, TRIED, DECODED };
  uint8_t states[DSM_DIGEST_CELLS] = {CHANGED};
  for (bool progress = true; progress;) {
    progress = false;
    for (uint32_t index = 0; index < DSM_DIGEST_CELLS; index++) {
      search key;
      if (states[index] != CHANGED) continue;
      DSM_TRY(decode_cell(call, self, index, &key));
      states[index] = key.found ? DECODED : TRIED;
      if (!key.found) continue;
      progress = true;
      dsm_digest_add(self->group, self->cells, key.id,
                     dsm_residue_subtract(0, cell_at(self, index)[0]));
      for (unsigned table = 0; table < DSM_DIGEST_TABLES; table++) {
        uint8_t *state = &states[dsm_digest_cell(key.id, table)];
        if (*state == TRIED) *state = CHANGED;
      }
    }
  }
  return DSM_OK;
}

static uint32_t count_cells(const dsm_difference *self) {
  uint32_t count = 0;
  for (uint32_t index = 0; index < DSM_DIGEST_CELLS; index++) count += !is_empty(self, index);
  return count;
}

dsm_status dsm_difference_find(dsm_call *call, dsm_difference *self) {
  const dsm_group *group = self->group;
  uint64_t bytes = dsm_digest_cell_bytes(group->replica_count), words = bytes / sizeof(uint64_t);
  self->next = self->end = 0;
  self->stripe = call->space->stripe_count;
  self->digested = dsm_digest_equal(call->space, group, self->source, self->target);
  if (self->digested) return DSM_OK;
  self->stripe = 0;
  if (!self->cells) self->cells = malloc(2 * bytes);
  if (!self->cells) return no_memory(call, 2 * bytes);
  uint64_t *targets = self->cells + words;
  self->digested = dsm_digest_copy(call->space, group, self->source, false, self->cells) &&
                   dsm_digest_copy(call->space, group, self->target, self->closed, targets);
  if (!self->digested) return DSM_OK;
  for (uint64_t i = 0; i < words; i++)
    self->cells[i] = dsm_residue_subtract(self->cells[i], targets[i]);
  self->link_bytes += count_cells(self) * (bytes / DSM_DIGEST_CELLS);
  DSM_TRY(decode(call, self));
  if (!count_cells(self)) self->stripe = call->space->stripe_count;
  return DSM_OK;
}

/* ---- scanning ---- */

static dsm_status consider_key(dsm_call *call, dsm_key *key, void *context) {
  dsm_difference *self = context;
  const dsm_group *group = self->group;
  uint64_t theirs, ours;
  if (self->digested) {
    dsm_key_for_replica(call->space, &group->replicas[self->source], key);
    dsm_key_id id = dsm_digest_key_id(call->space, group, key);
    for (unsigned table = 0; table < DSM_DIGEST_TABLES; table++)
      if (is_empty(self, dsm_digest_cell(id, table))) return DSM_OK;
  }
  if (self->closed) return enqueue(call, self, key);
  /* Filter out equal keys here, so that writers of the target do not wait for them. */
  DSM_TRY(dsm_digest_read_key(call, group, self->source, key, &theirs));
  DSM_TRY(dsm_digest_read_key(call, group, self->target, key, &ours));
  self->link_bytes += key->length + sizeof theirs;
  if (theirs != ours) return enqueue(call, self, key);
  dsm_fetch_add_relaxed_u64(&group->rounds->keys_compared, 1);
  return DSM_OK;
}

dsm_status dsm_difference_scan(dsm_call *call, dsm_difference *self) {
  self->next = self->end = 0;
  DSM_TRY(dsm_scan_stripes(call, self->group->replicas[self->source].copy, DSM_SCAN_ALL,
                           self->stripe, 1, consider_key, self));
  self->stripe++;
  return DSM_OK;
}

/* ---- merging ---- */

static const dsm_value *copy_object(void *context, const dsm_present *object) {
  dsm_fetched *self = context;
  object = dsm_replica_unless_forgotten(self->group, object);
  self->found = object != NULL;
  if (!object) return NULL;
  if (object->length >= self->capacity) {
    free(self->buffer);
    self->buffer = malloc(object->length + 1);
    self->capacity = self->buffer ? object->length + 1 : 0;
  }
  if (self->buffer) memcpy(self->buffer, object->bytes, object->length);
  self->object = (dsm_present){self->buffer, object->length, object->codec};
  return NULL;
}

dsm_status dsm_fetch_object(dsm_call *call, unsigned replica, dsm_key *key, dsm_fetched *out) {
  dsm_key_for_replica(call->space, &out->group->replicas[replica], key);
  DSM_TRY(dsm_put_decided(call, key, out->group->replication_factor, copy_object, out));
  return out->found && !out->buffer ? no_memory(call, out->object.length) : DSM_OK;
}

typedef struct tombstone_check {
  const dsm_fetched *tombstone;
  bool needed;
} tombstone_check;

static const dsm_value *check_value(void *context, const dsm_present *object) {
  tombstone_check *self = context;
  dsm_merged merged;
  if (!object || object->codec == DSM_CODEC_ABSENT) return NULL;
  self->needed |=
      dsm_merge_object(self->tombstone->group, &self->tombstone->object, object, &merged) ||
      merged.outcome != DSM_OK;
  free(merged.siblings);
  return NULL;
}

dsm_status dsm_tombstone_is_needed(dsm_call *call, unsigned replica, dsm_key *key,
                                   const dsm_fetched *tombstone, bool *needed) {
  const dsm_group *group = tombstone->group;
  tombstone_check check = {.tombstone = tombstone};
  for (unsigned other = 0; tombstone->found && other < group->replica_count; other++) {
    if (other == replica) continue;
    dsm_key_for_replica(call->space, &group->replicas[other], key);
    DSM_TRY(dsm_put_decided(call, key, group->replication_factor, check_value, &check));
  }
  *needed = check.needed;
  return DSM_OK;
}

typedef struct key_merge {
  const dsm_difference *difference;
  dsm_fetched theirs;
  dsm_merged merged;
  bool wanted; /* a target without an object should take it */
  bool changes;
  bool frees; /* a tombstone replaces a longer value */
  bool may_grow, skipped;
} key_merge;

/* Whether the object is a tombstone that a sweep may have removed from the target already. */
static bool was_swept(const key_merge *self) {
  const dsm_present *theirs = &self->theirs.object;
  dsm_sums_shm sums;
  return self->difference->digested && theirs->codec == DSM_CODEC_ABSENT &&
         !dsm_present_sums(theirs, &sums) &&
         dsm_present_stamp(theirs) <= dsm_load_acquire_u64(&self->theirs.group->rounds->swept);
}

static const dsm_value *decide_merge(void *context, const dsm_present *old) {
  key_merge *self = context;
  const dsm_group *group = self->difference->group;
  free(self->merged.siblings); /* set if the stripe was repaired in between */
  self->merged.siblings = NULL;
  old = dsm_replica_unless_forgotten(group, old);
  self->changes =
      (old || self->wanted) && dsm_merge_object(group, &self->theirs.object, old, &self->merged);
  self->skipped =
      self->changes && !self->may_grow && (!old || self->merged.value.length > old->length);
  self->changes &= !self->skipped;
  self->frees = self->changes && old && self->merged.value.codec == DSM_CODEC_ABSENT &&
                self->merged.value.length < old->length;
  return self->changes ? &self->merged.value : NULL;
}

/* Whether an object of this size leaves enough memory for deletes. Without digests the merge
 * follows a restore or a loss, and only brings back objects that had fitted before. */
static bool may_grow(dsm_space *space, dsm_difference *self, uint64_t bytes) {
  if (self->starved || !self->digested) return !self->starved;
  if (bytes > self->credit) {
    if (!dsm_reserve_obtain(space, dsm_reserve_bytes(space) / 2 + bytes)) return false;
    self->credit = bytes + CREDIT_BYTES;
  }
  self->credit -= bytes;
  return true;
}

/* Whether the fetched object may become visible at the target. An open causal or sequential replica
 * may take only writes that it should already have. */
static bool admit(const dsm_space *space, const dsm_difference *self) {
  const dsm_group *group = self->group;
  const dsm_replica *source = &group->replicas[self->source];
  uint64_t started[DSM_GROUP_SIZE_MAX];
  if (self->closed) return true;
  bool usable = dsm_replica_is_usable(space, source);
  for (unsigned log = 0; log < group->log_count; log++)
    started[log] = dsm_replica_started(source, log);
  if (group->level != DSM_LEVEL_EVENTUAL)
    return usable && dsm_replica_covers(group, self->target, started);
  for (unsigned log = 0; log < group->log_count; log++)
    dsm_replica_start(&group->replicas[self->target], log, started[log]);
  return true;
}

/* A delete that the target has missed may use the arenas' reserve, as a logged one does. */
static dsm_status store_merged(dsm_call *call, key_merge *merge, const dsm_key *key) {
  const dsm_difference *self = merge->difference;
  merge->frees = false;
  dsm_status status =
      dsm_digest_put(call, self->group, self->target, key, decide_merge, merge, &merge->merged);
  if (status != DSM_STORE_FULL || !merge->frees) return status;
  call->uses_reserve = true;
  status =
      dsm_digest_put(call, self->group, self->target, key, decide_merge, merge, &merge->merged);
  call->uses_reserve = false;
  return status;
}

static dsm_status merge_key(dsm_call *call, dsm_difference *self, key_merge *merge, dsm_key *key) {
  const dsm_group *group = self->group;
  const dsm_replica *target = &group->replicas[self->target];
  dsm_sums_shm sums;
  DSM_TRY(dsm_fetch_object(call, self->source, key, &merge->theirs));
  if (!merge->theirs.found || !admit(call->space, self)) return DSM_OK;
  if (dsm_present_sums(&merge->theirs.object, &sums))
    dsm_store_release_u32(&target->state->counted, 1);
  /* A tombstone that a replica still needs must spread, also around a cut link. */
  merge->wanted = !was_swept(merge);
  if (!merge->wanted && group->level == DSM_LEVEL_EVENTUAL)
    DSM_TRY(dsm_tombstone_is_needed(call, self->source, key, &merge->theirs, &merge->wanted));
  dsm_key_for_replica(call->space, target, key);
  merge->merged.outcome = DSM_OK;
  merge->may_grow =
      may_grow(call->space, self, key->length + merge->theirs.object.length + METADATA_BYTES);
  dsm_status status = store_merged(call, merge, key);
  free(merge->merged.siblings);
  merge->merged.siblings = NULL;
  if (status == DSM_STORE_FULL || (status == DSM_OK && merge->skipped)) {
    self->starved = true;
    return DSM_OK;
  }
  DSM_TRY(status);
  if (merge->merged.outcome == DSM_OS) return no_memory(call, merge->theirs.object.length);
  DSM_CRASH_POINT("difference.merged");
  if (!merge->changes) return DSM_OK;
  uint64_t bytes = key->length + merge->theirs.object.length;
  if (merge->merged.value.codec == DSM_CODEC_ABSENT)
    dsm_fetch_add_relaxed_u64(&target->state->tombstones, 1);
  dsm_fetch_add_relaxed_u64(&group->rounds->keys_repaired, 1);
  dsm_fetch_add_relaxed_u64(&group->rounds->bytes_copied, bytes);
  self->link_bytes += bytes;
  return DSM_OK;
}

dsm_status dsm_difference_apply(dsm_call *call, dsm_difference *self, uint32_t limit) {
  key_merge merge = {.difference = self, .theirs = {.group = self->group}};
  dsm_status status = DSM_OK;
  uint32_t count = 0;
  for (; count < limit && dsm_difference_queued(self); count++) {
    dsm_key key = first_queued(self);
    status = merge_key(call, self, &merge, &key);
    if (status != DSM_OK) break;
    self->next += entry_bytes(&key);
  }
  free(merge.theirs.buffer);
  dsm_fetch_add_relaxed_u64(&self->group->rounds->keys_compared, count);
  return status;
}

dsm_status dsm_difference_check_complete(dsm_call *call, const dsm_difference *self) {
  if (!self->starved) return DSM_OK;
  return dsm_fail(call, DSM_STORE_FULL, "the store has no space for the repair of a replica",
                  (int)dsm_group_node(call->space, self->group, self->target), -1,
                  dsm_reserve_bytes(call->space) / 2, 0);
}
