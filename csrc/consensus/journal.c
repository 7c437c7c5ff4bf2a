/* Appending, compacting and spilling a member's values. */
#include "journal.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../object/read.h"
#include "../object/write.h"

#define READ_TRIES 64u
#define CHECK_SEED 0x4A524E4Cull

/* The value follows, padded to whole words. */
typedef struct record_shm {
  uint64_t check; /* checksum of the number, the length and the value */
  uint32_t number, length;
} record_shm;
_Static_assert(sizeof(record_shm) == 16, "two words");

typedef struct object_name {
  char prefix[4];
  uint32_t replica, number;
} object_name;

static dsm_consensus_shm *state_of(const dsm_journal *self) {
  return dsm_consensus_state(self->group, self->replica);
}

static uint32_t half_bytes(const dsm_journal *self) {
  return dsm_journal_half_bytes(self->group->protocol);
}

static record_shm *record_at(const dsm_journal *self, uint32_t half, uint32_t offset) {
  uint8_t *area = (uint8_t *)(state_of(self) + 1);
  return (record_shm *)(void *)(area + half * half_bytes(self) + offset);
}

static uint64_t record_bytes(uint32_t length) {
  return sizeof(record_shm) + (((uint64_t)length + 7) & ~7ull);
}

static uint64_t compute_check(const record_shm *record, uint32_t length) {
  return dsm_hash64(&record->number, 2 * sizeof(uint32_t) + length, CHECK_SEED);
}

/* The record at that offset of the current half, or NULL if it is corrupt. */
static const record_shm *verify_record(const dsm_journal *self, uint32_t offset) {
  if (offset + sizeof(record_shm) > self->end) return NULL;
  const record_shm *record = record_at(self, self->half, offset);
  uint32_t length = record->length;
  bool valid =
      offset + record_bytes(length) <= self->end && record->check == compute_check(record, length);
  return valid ? record : NULL;
}

/* A sealed word that was never written is zero. */
static bool load_word(const dsm_journal *self, const dsm_atomic_u64 *word, uint64_t *value) {
  bool ok;
  *value = dsm_sync_get(self->space, word, &ok);
  return ok || dsm_load_relaxed_u64(word) == 0;
}

static void commit(dsm_journal *self, uint32_t half, uint32_t end) {
  DSM_CRASH_POINT("journal.filled");
  dsm_sync_set(self->space, &state_of(self)->journal_end, (uint64_t)end << 1 | half);
  self->half = half;
  self->end = end;
}

static dsm_status reserve_number(dsm_journal *self, uint32_t number) {
  if (DSM_LIKELY(number < self->capacity)) return DSM_OK;
  uint32_t capacity = 2 * number + 16;
  uint32_t *offsets = realloc(self->offsets, capacity * sizeof *offsets);
  if (!offsets) return DSM_OS;
  memset(offsets + self->capacity, 0, (capacity - self->capacity) * sizeof *offsets);
  self->offsets = offsets;
  self->capacity = capacity;
  return DSM_OK;
}

static void index_record(dsm_journal *self, uint32_t number, uint32_t offset) {
  self->offsets[number] = offset + 1;
  if (number >= self->count) self->count = number + 1;
}

dsm_status dsm_journal_open(dsm_journal *self, dsm_space *space, const dsm_group *group,
                            unsigned replica) {
  uint64_t end, spilled;
  *self = (dsm_journal){.space = space, .group = group, .replica = replica};
  if (!load_word(self, &state_of(self)->journal_end, &end) || end >> 1 > half_bytes(self) ||
      !load_word(self, &state_of(self)->spilled, &spilled))
    return DSM_NO_REPLICAS;
  self->half = end & 1;
  self->end = (uint32_t)(end >> 1);
  self->count = self->spilled = (uint32_t)spilled;
  for (uint32_t offset = 0; offset < self->end;) {
    const record_shm *record = verify_record(self, offset);
    if (!record) return DSM_NO_REPLICAS;
    DSM_TRY(reserve_number(self, record->number));
    index_record(self, record->number, offset);
    offset += (uint32_t)record_bytes(record->length);
  }
  return DSM_OK;
}

void dsm_journal_close(dsm_journal *self) {
  free(self->offsets);
  *self = (dsm_journal){0};
}

/* ---- spilled values ----------------------------------------------------------------------------
 */

static dsm_key name_object(const dsm_journal *self, uint32_t number, object_name *name) {
  *name = (object_name){{'k', 'e', 'p', 't'}, self->replica, number};
  dsm_key key = {name, sizeof *name, DSM_KEY_BYTES, self->group->payloads, 0};
  key.hash = dsm_key_hash(self->space, key.bytes, key.length, key.kind, key.region);
  return key;
}

static dsm_status spill(dsm_journal *self) {
  dsm_call call = dsm_call_make(self->space, DSM_LOCK_SLICE_MS);
  dsm_condition any = {self->group->replication_factor, DSM_ANY_VERSION};
  self->spilled = self->count;
  dsm_sync_set(self->space, &state_of(self)->spilled, self->spilled);
  for (uint32_t number = 0; number < self->capacity; number++) {
    if (!self->offsets[number]) continue;
    const record_shm *record = verify_record(self, self->offsets[number] - 1);
    if (!record) return DSM_NO_REPLICAS;
    object_name name;
    uint64_t version;
    dsm_key key = name_object(self, number, &name);
    dsm_part part = {record + 1, record->length};
    DSM_TRY(dsm_put(&call, &key, &(dsm_value){&part, 1, 0, part.length}, any, &version));
    self->offsets[number] = 0;
  }
  commit(self, self->half, 0);
  return DSM_OK;
}

static dsm_status read_spilled(const dsm_journal *self, uint32_t number, void *bytes,
                               uint32_t capacity, uint32_t *length) {
  object_name name;
  dsm_key key = name_object(self, number, &name);
  dsm_call call = dsm_call_make(self->space, DSM_LOCK_SLICE_MS);
  dsm_read read;
  DSM_TRY(dsm_read_begin(&call, &key, &read));
  for (unsigned i = 0; i < READ_TRIES; i++) {
    if (read.header.codec == DSM_CODEC_LOST || read.header.value_bytes > capacity)
      return DSM_NO_REPLICAS;
    *length = (uint32_t)read.header.value_bytes;
    dsm_status status = dsm_read_copy(&call, &read, bytes);
    if (status == DSM_OK) return DSM_OK;
    DSM_TRY(status == DSM_CORRUPT ? dsm_read_again(&call, &key, &read)
                                  : dsm_read_begin(&call, &key, &read));
  }
  return DSM_RETRY;
}

dsm_status dsm_journal_erase(dsm_space *space, const dsm_group *group, unsigned replica) {
  dsm_journal self = {.space = space, .group = group, .replica = replica};
  dsm_call call = dsm_call_make(space, DSM_LOCK_SLICE_MS);
  uint64_t spilled, version;
  load_word(&self, &state_of(&self)->spilled, &spilled);
  for (uint32_t number = 0; number < spilled; number++) {
    object_name name;
    dsm_key key = name_object(&self, number, &name);
    dsm_condition any = {group->replication_factor, DSM_ANY_VERSION};
    if (dsm_delete(&call, &key, any, &version) == DSM_LOCK_TIMEOUT) return DSM_RETRY;
  }
  dsm_sync_set(space, &state_of(&self)->spilled, 0);
  commit(&self, 0, 0);
  return DSM_OK;
}

/* ---- values ------------------------------------------------------------------------------------
 */

/* Copies the latest record of each number to the other half. */
static dsm_status compact(dsm_journal *self) {
  uint32_t other = self->half ^ 1, end = 0;
  for (uint32_t number = 0; number < self->capacity; number++) {
    if (!self->offsets[number]) continue;
    const record_shm *record = verify_record(self, self->offsets[number] - 1);
    if (!record) return DSM_NO_REPLICAS;
    uint32_t bytes = (uint32_t)record_bytes(record->length);
    memcpy(record_at(self, other, end), record, bytes);
    self->offsets[number] = end + 1;
    end += bytes;
  }
  commit(self, other, end);
  return DSM_OK;
}

dsm_status dsm_journal_write(dsm_journal *self, uint32_t number, const void *bytes,
                             uint32_t length) {
  uint64_t needed = record_bytes(length), half = half_bytes(self);
  if (needed > half) return DSM_USAGE;
  DSM_TRY(reserve_number(self, number));
  if (DSM_UNLIKELY(self->end + needed > half)) {
    DSM_TRY(compact(self));
    if (self->end + needed > half - half / 8) DSM_TRY(spill(self));
  }
  uint32_t offset = self->end;
  record_shm *record = record_at(self, self->half, offset);
  record->number = number;
  record->length = length;
  memcpy(record + 1, bytes, length);
  record->check = compute_check(record, length);
  commit(self, self->half, offset + (uint32_t)needed);
  index_record(self, number, offset);
  return DSM_OK;
}

dsm_status dsm_journal_read(const dsm_journal *self, uint32_t number, void *bytes,
                            uint32_t capacity, uint32_t *length) {
  if (number >= self->capacity || !self->offsets[number])
    return number < self->spilled ? read_spilled(self, number, bytes, capacity, length)
                                  : DSM_NOT_FOUND;
  const record_shm *record = verify_record(self, self->offsets[number] - 1);
  if (!record || record->length > capacity) return DSM_NO_REPLICAS;
  *length = record->length;
  memcpy(bytes, record + 1, *length);
  return DSM_OK;
}

void dsm_journal_discard(dsm_journal *self, uint32_t number) {
  if (number < self->capacity) self->offsets[number] = 0;
}
