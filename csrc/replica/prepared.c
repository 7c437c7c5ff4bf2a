/* Reads a transaction's decision, and iterates over the writes in its record. */
#include "prepared.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../mem/region_record.h"
#include "../object/decide.h"
#include "../object/read.h"
#include "../object/scan.h"
#include "../object/write.h"

#define TIMEOUT_NS 2000000000ull /* for a coordinator that is alive but has not decided */
#define SOONEST_NS 50000ull
#define LATEST_NS 20000000ull

static dsm_key key_in(const dsm_space *space, uint16_t region, const uint64_t *number) {
  dsm_key key = {number, sizeof *number, DSM_KEY_INTEGER, region, 0};
  key.hash = dsm_key_hash(space, key.bytes, key.length, key.kind, key.region);
  return key;
}

static dsm_key key_of(const dsm_space *space, const dsm_op *record) {
  return key_in(space, (uint16_t)record->seen[DSM_PREPARED_WORDS], &record->argument);
}

static dsm_condition only(const dsm_space *space, const dsm_key *key, uint64_t version) {
  const dsm_region_shm *region = dsm_region_record(space, key->region);
  return (dsm_condition){region ? region->replicas : 1, version};
}

static dsm_status read_word(dsm_call *call, const dsm_key *key, int64_t *word, uint64_t *version) {
  dsm_read read;
  dsm_status status = dsm_read_begin(call, key, &read);
  for (int tries = 0; status == DSM_OK && tries < 64; tries++) {
    if (read.header.value_bytes != sizeof *word)
      return dsm_fail(call, DSM_CORRUPT, "a transaction's decision is corrupt", -1, -1,
                      read.header.value_bytes, 0);
    status = dsm_read_copy(call, &read, word);
    if (status != DSM_OK) *word = 0; /* an invalid word decides nothing */
    *version = read.header.version;
    if (status == DSM_RETRY)
      status = dsm_read_begin(call, key, &read);
    else if (status == DSM_CORRUPT)
      status = dsm_read_again(call, key, &read);
    else
      return status;
  }
  return status == DSM_OK ? DSM_LOCK_TIMEOUT : status;
}

bool dsm_op_writer_is_alive(const dsm_space *space, const dsm_op *record) {
  dsm_sync_party party = (dsm_sync_party)record->seen[DSM_PREPARED_COORDINATOR];
  uint32_t index = dsm_sync_party_participant(party);
  dsm_os_process process;
  return index < DSM_PARTICIPANTS_MAX && dsm_space_living(space, index, &process) &&
         dsm_sync_party_make(
             index, dsm_load_relaxed_u32(&dsm_space_participant(space, index)->incarnation)) ==
             party;
}

dsm_status dsm_prepared_poll(dsm_call *call, const dsm_op *record, dsm_verdict *verdict,
                             uint64_t *due_ns) {
  int64_t word = 0;
  uint64_t version, now_ns = dsm_os_monotonic_ns(), age_ns = now_ns - record->written_ns;
  dsm_key key = key_of(call->space, record);
  dsm_status status = read_word(call, &key, &word, &version);
  bool blocking = record->seen[DSM_PREPARED_WORDS] & DSM_PREPARED_BLOCKING;
  if (status == DSM_OK && word <= 0 && !blocking &&
      (age_ns > TIMEOUT_NS || !dsm_op_writer_is_alive(call->space, record))) {
    status = dsm_delete(call, &key, only(call->space, &key, version), &version);
    if (status == DSM_OK) status = DSM_NOT_FOUND;
    if (status == DSM_VERSION_CONFLICT) status = read_word(call, &key, &word, &version);
  }
  if (status == DSM_LOCK_TIMEOUT) status = DSM_OK; /* another process is deciding right now */
  if (status == DSM_NO_REPLICAS) status = DSM_OK;  /* lost; undecided until the loss is accepted */
  *verdict = status == DSM_NOT_FOUND ? DSM_VERDICT_ABORT
             : word > 0              ? DSM_VERDICT_COMMIT
                                     : DSM_VERDICT_NONE;
  if (status != DSM_OK && status != DSM_NOT_FOUND) return status;
  uint64_t pause_ns = age_ns / 4;
  if (pause_ns < SOONEST_NS) pause_ns = SOONEST_NS;
  if (pause_ns > LATEST_NS) pause_ns = LATEST_NS;
  if (*verdict == DSM_VERDICT_NONE && now_ns + pause_ns < *due_ns) *due_ns = now_ns + pause_ns;
  return DSM_OK;
}

bool dsm_prepared_next(const dsm_op *record, uint64_t *at, dsm_op *out) {
  dsm_write_shm head;
  const uint8_t *bytes = record->value.length ? record->parts[0].bytes : NULL;
  uint64_t left = record->value.length - *at;
  if (left < sizeof head) return false;
  memcpy(&head, bytes + *at, sizeof head);
  left -= sizeof head;
  if (head.key_bytes > left || head.value_bytes > left - head.key_bytes) return false;
  const uint8_t *key = bytes + *at + sizeof head;
  *at += sizeof head + head.key_bytes + head.value_bytes;
  out->stamp = record->stamp;
  out->position = record->position;
  out->log = record->log;
  out->home = record->home;
  out->flags = 0;
  out->argument = 0;
  out->operation = head.operation;
  out->key = (dsm_key){.bytes = key, .length = head.key_bytes, .kind = head.key_kind};
  out->parts = out->own_parts;
  out->parts[0] = (dsm_part){key + head.key_bytes, head.value_bytes};
  out->value = (dsm_value){out->parts, 1, head.codec, head.value_bytes};
  return true;
}

static void forget(dsm_call *call, const dsm_op *record) {
  int64_t word = 0;
  uint64_t version, place = record->seen[DSM_PREPARED_WORDS] >> 16 & 63;
  dsm_key key = key_of(call->space, record);
  dsm_status status;
  do {
    status = read_word(call, &key, &word, &version);
    /* Undecided: its coordinator has only just started, and will abort. */
    if (status != DSM_OK || word <= 0) break;
    word &= (int64_t) ~(1ull << place);
    dsm_part part = {&word, sizeof word};
    dsm_value value = {&part, 1, DSM_CODEC_INT64, sizeof word};
    dsm_condition condition = only(call->space, &key, version);
    status = word ? dsm_put(call, &key, &value, condition, &version)
                  : dsm_delete(call, &key, condition, &version);
  } while (status == DSM_VERSION_CONFLICT);
}

dsm_status dsm_prepared_overwrite(dsm_call *call, const dsm_group *group, unsigned log,
                                  uint64_t tail, dsm_op *record) {
  dsm_op before;
  if (DSM_LIKELY(log != 0 || dsm_oplog_slot(group, 0, tail)->operation != DSM_OP_TRANSACTION) ||
      dsm_oplog_read(group, 0, tail - DSM_OPLOG_SLOTS, &before) != DSM_OK)
    return dsm_oplog_write(call, group, log, record);
  DSM_TRY(dsm_oplog_write(call, group, log, record));
  DSM_CRASH_POINT("prepared.overwritten");
  dsm_call waiting_call = dsm_call_make(call->space, DSM_LOCK_SLICE_MS);
  forget(&waiting_call, &before);
  return DSM_OK;
}

/* ---- words that kills have left ---- */

typedef struct suspect {
  uint64_t number, version; /* the version is 0 once a record is found */
} suspect;

typedef struct sweeping {
  uint16_t region;
  suspect *suspects;
  size_t count, capacity;
} sweeping;

static int by_number(const void *left, const void *right) {
  const suspect *a = left, *b = right;
  return (a->number > b->number) - (a->number < b->number);
}

/* Lists a word unless its transaction can still get a record. */
static dsm_status list_word(dsm_call *call, dsm_key *listed, void *context) {
  sweeping *self = context;
  suspect found;
  int64_t word;
  if (listed->length != sizeof found.number) return DSM_OK;
  memcpy(&found.number, listed->bytes, sizeof found.number);
  dsm_key key = key_in(call->space, self->region, &found.number);
  if (read_word(call, &key, &word, &found.version) != DSM_OK ||
      (word <= 0 && dsm_space_has_pid(call->space, -(uint64_t)word)))
    return DSM_OK;
  if (self->count == self->capacity) {
    size_t capacity = 2 * self->capacity + 64;
    suspect *suspects = realloc(self->suspects, capacity * sizeof *suspects);
    if (!suspects) return dsm_fail(call, DSM_OS, "no memory to list decisions", -1, -1, 0, 0);
    self->suspects = suspects;
    self->capacity = capacity;
  }
  self->suspects[self->count++] = found;
  return DSM_OK;
}

static dsm_status find_records(dsm_call *call, sweeping *self, uint16_t region) {
  dsm_group group;
  uint64_t tail;
  DSM_TRY(dsm_group_open(call, region, &group));
  DSM_TRY(dsm_oplog_tail(call, &group.logs[0], &tail));
  for (uint64_t distance = 1; distance <= tail && distance <= DSM_OPLOG_SLOTS; distance++) {
    dsm_op record;
    if (dsm_oplog_slot(&group, 0, tail - distance)->operation != DSM_OP_TRANSACTION ||
        dsm_oplog_read(&group, 0, tail - distance, &record) != DSM_OK)
      continue;
    suspect *found = bsearch(&(suspect){.number = record.argument}, self->suspects, self->count,
                             sizeof *found, by_number);
    if (found) found->version = 0;
  }
  return DSM_OK;
}

/* The order matters. All records of a committed word were in their logs before it was listed. */
static dsm_status sweep(dsm_call *call, sweeping *self) {
  const dsm_space *space = call->space;
  uint64_t regions, version;
  DSM_TRY(dsm_region_find_hidden(call, DSM_REGION_DECISIONS, &self->region));
  DSM_TRY(dsm_scan_stripes(call, self->region, DSM_SCAN_PRESENT, 0, space->stripe_count, list_word,
                           self));
  if (!self->count) return DSM_OK;
  qsort(self->suspects, self->count, sizeof *self->suspects, by_number);
  DSM_TRY(dsm_region_count(call, &regions));
  for (uint32_t region = 0; region < regions; region++) {
    const dsm_region_shm *record = dsm_region_record(space, region);
    if (!record || record->level == DSM_LEVEL_SEQUENTIAL)
      DSM_TRY(find_records(call, self, (uint16_t)region));
  }
  for (const suspect *left = self->suspects; left < self->suspects + self->count; left++) {
    if (!left->version) continue;
    dsm_key key = key_in(space, self->region, &left->number);
    dsm_delete(call, &key, only(space, &key, left->version), &version);
    DSM_CRASH_POINT("prepared.swept");
  }
  return DSM_OK;
}

dsm_status dsm_prepared_sweep(dsm_call *call) {
  sweeping self = {0};
  dsm_status status = sweep(call, &self);
  free(self.suspects);
  return status;
}
