/* Applies records to objects by the rules in merge.h. */
#include "merge.h"

#include <stdlib.h>

#include "clock.h"
#include "vector_clock.h"

#define TRAILER sizeof(uint64_t)

static bool is_there(const dsm_present *object) {
  return object && object->codec != DSM_CODEC_ABSENT;
}

bool dsm_present_sums(const dsm_present *object, dsm_sums_shm *out) {
  if (!object || object->length < sizeof *out + TRAILER ||
      (object->codec != DSM_CODEC_COUNTED && object->codec != DSM_CODEC_ABSENT))
    return false;
  /* A longer tombstone is padded (apply.c). */
  if (object->codec == DSM_CODEC_ABSENT && object->length != sizeof *out + TRAILER) return false;
  memcpy(out, object->bytes + object->length - TRAILER - sizeof *out, sizeof *out);
  return true;
}

/* The user's value inside an object, without sums and timestamp. */
static dsm_part user_value(const dsm_present *object, bool counted) {
  return (dsm_part){object->bytes, object->length - TRAILER - (counted ? sizeof(dsm_sums_shm) : 0)};
}

/* Appends the sums, if there are any, and the timestamp to the parts of a value. */
static bool finish(dsm_merged *out, dsm_part *parts, uint32_t count, uint8_t codec, bool counted,
                   uint64_t stamp) {
  out->stamp = stamp;
  out->counted = counted;
  if (counted) parts[count++] = (dsm_part){&out->sums, sizeof out->sums};
  parts[count++] = (dsm_part){&out->stamp, sizeof out->stamp};
  out->value = (dsm_value){.parts = parts, .part_count = count, .codec = codec};
  for (uint32_t i = 0; i < count; i++) out->value.length += parts[i].length;
  return true;
}

static bool put_object(dsm_op *record, dsm_merged *out) {
  if (record->operation == DSM_OP_DELETE)
    return finish(out, out->parts, 0, DSM_CODEC_ABSENT, false, record->stamp);
  return finish(out, record->parts, record->value.part_count, record->value.codec, false,
                record->stamp);
}

/* ---- the ordered log ---------------------------------------------------------------------------
 */

static bool set_outcome(dsm_merged *out, dsm_status outcome, uint64_t result) {
  out->outcome = outcome;
  out->result = result;
  return outcome == DSM_OK;
}

static bool add_in_order(const dsm_op *record, const dsm_present *old, dsm_merged *out) {
  int64_t before = 0;
  if (is_there(old)) {
    if (old->codec != DSM_CODEC_INT64 || old->length != sizeof before + TRAILER)
      return set_outcome(out, dsm_no_counter(old->codec), old->codec);
    memcpy(&before, old->bytes, sizeof before);
  }
  if (__builtin_add_overflow(before, (int64_t)record->argument, &out->total))
    return set_outcome(out, DSM_OVERFLOW, (uint64_t)before);
  out->parts[0] = (dsm_part){&out->total, sizeof out->total};
  finish(out, out->parts, 1, DSM_CODEC_INT64, false, record->stamp);
  return set_outcome(out, DSM_OK, (uint64_t)out->total);
}

static bool evaluate_conditions(dsm_op *record, const dsm_present *old, dsm_merged *out) {
  uint64_t before = dsm_present_stamp(old), version = is_there(old) ? before : 0;
  if (before >= record->stamp) { /* already applied, possibly followed by later records */
    set_outcome(out, before == record->stamp ? DSM_OK : DSM_RETRY, before);
    if (before == record->stamp && record->operation == DSM_OP_ADD)
      memcpy(&out->result, old->bytes, sizeof out->result);
    return false;
  }
  if (record->flags & DSM_OP_CONDITION && record->argument != version)
    return set_outcome(out, DSM_VERSION_CONFLICT, version);
  if (record->operation == DSM_OP_ADD) return add_in_order(record, old, out);
  if (record->operation == DSM_OP_DELETE && !version) return set_outcome(out, DSM_NOT_FOUND, 0);
  put_object(record, out);
  return set_outcome(out, DSM_OK, record->stamp);
}

/* ---- sums --------------------------------------------------------------------------------------
 */

static int64_t base_of(uint32_t codec, const void *bytes, uint64_t length) {
  int64_t base = 0;
  if (codec == DSM_CODEC_INT64 && length >= sizeof base) memcpy(&base, bytes, sizeof base);
  return base;
}

/* Initializes the sums of an object that has had no additions yet. */
static void begin_sums(const dsm_present *old, dsm_sums_shm *out) {
  uint8_t codec = old ? old->codec : DSM_CODEC_ABSENT;
  *out = (dsm_sums_shm){.base_codec = codec, .base_stamp = dsm_present_stamp(old)};
  if (old) out->base = base_of(codec, old->bytes, old->length);
}

/* Computes a counter's value from its base and additions. For any other value, the caller supplies
 * `count` parts. */
static bool finish_sums(dsm_merged *out, dsm_part *parts, uint32_t count, uint64_t stamp) {
  dsm_sums_shm *sums = &out->sums;
  uint64_t total = (uint64_t)sums->base; /* wraps around where concurrent additions overflow */
  bool unseen = false;
  for (unsigned i = 0; i < DSM_GROUP_SIZE_MAX; i++) {
    total += (uint64_t)sums->sums[i] - (uint64_t)sums->seen[i];
    unseen |= sums->sums[i] != sums->seen[i] || sums->as_of[i] > sums->base_stamp;
  }
  sums->codec = sums->base_codec;
  if (sums->base_codec == DSM_CODEC_ABSENT && unseen) sums->codec = DSM_CODEC_INT64;
  out->total = (int64_t)total;
  if (sums->codec == DSM_CODEC_ABSENT)
    return finish(out, out->parts, 0, DSM_CODEC_ABSENT, true, stamp);
  if (sums->codec == DSM_CODEC_INT64) {
    out->parts[0] = (dsm_part){&out->total, sizeof out->total};
    return finish(out, out->parts, 1, DSM_CODEC_COUNTED, true, stamp);
  }
  return finish(out, parts, count, DSM_CODEC_COUNTED, true, stamp);
}

static bool learn_sum(dsm_sums_shm *sums, unsigned replica, int64_t sum, uint64_t as_of) {
  if (as_of <= sums->as_of[replica]) return false;
  sums->sums[replica] = sum;
  sums->as_of[replica] = as_of;
  return true;
}

static bool count(dsm_op *record, const dsm_present *old, dsm_merged *out) {
  dsm_sums_shm *sums = &out->sums;
  dsm_part *parts = out->parts;
  uint32_t part_count = 1;
  uint64_t before = dsm_present_stamp(old);
  bool had = dsm_present_sums(old, sums), changed = false;
  bool knows = record->flags & DSM_OP_COUNTED, adds = record->operation == DSM_OP_ADD;
  if (!had) begin_sums(old, sums);
  if (old) out->parts[0] = user_value(old, had);
  for (unsigned i = 0; knows && i < DSM_GROUP_SIZE_MAX; i++)
    changed |= learn_sum(sums, i, record->sums[i], record->seen[i]);
  if (!adds && record->stamp > sums->base_stamp) {
    changed = true;
    sums->base_stamp = record->stamp;
    sums->base_codec = record->operation == DSM_OP_DELETE ? DSM_CODEC_ABSENT : record->value.codec;
    sums->base = !record->value.part_count
                     ? 0
                     : base_of(sums->base_codec, record->parts[0].bytes, record->parts[0].length);
    for (unsigned i = 0; i < DSM_GROUP_SIZE_MAX; i++) sums->seen[i] = knows ? record->sums[i] : 0;
    parts = record->parts;
    part_count = record->value.part_count;
  }
  if (adds) changed |= learn_sum(sums, record->home, (int64_t)record->argument, record->stamp);
  return changed &&
         finish_sums(out, parts, part_count, before > record->stamp ? before : record->stamp);
}

/* ---- siblings ----------------------------------------------------------------------------------
 */

/* The user's value starts with its context, the vector clock of all writes that it reflects. The
 * writes that no other one supersedes follow, each as a header, its own vector clock and its value.
 * Siblings from the checkpoints of release 0.1 have no clock. */
typedef struct sibling {
  uint64_t stamp, codec, length;
} sibling;

#define CONTEXT_BYTES (DSM_GROUP_SIZE_MAX * sizeof(uint64_t))

typedef struct family {
  uint64_t seen[DSM_GROUP_SIZE_MAX];
  uint8_t *bytes; /* the encoded value */
  uint64_t length;
} family;

static bool covers(const uint64_t *seen, uint64_t stamp) {
  unsigned log = dsm_stamp_log(stamp);
  return log >= DSM_GROUP_SIZE_MAX || seen[log] >= stamp;
}

void dsm_present_context(const dsm_present *object, uint64_t *out) {
  memset(out, 0, CONTEXT_BYTES);
  if (object && object->length >= CONTEXT_BYTES + TRAILER)
    memcpy(out, object->bytes, CONTEXT_BYTES);
}

/* Iterates over an object's siblings. *at starts at 0. */
static bool next_sibling(const dsm_present *object, uint64_t *at, sibling *header,
                         dsm_part *value) {
  if (!is_there(object)) return false;
  uint64_t end = object->length - TRAILER;
  if (*at == 0) *at = CONTEXT_BYTES;
  if (*at + sizeof *header > end) return false;
  memcpy(header, object->bytes + *at, sizeof *header);
  *at += sizeof *header;
  if (header->length > end - *at) return false;
  *value = (dsm_part){object->bytes + *at, header->length};
  *at += header->length;
  return true;
}

static bool has_sibling(const dsm_present *object, uint64_t stamp) {
  sibling header;
  dsm_part value;
  for (uint64_t at = 0; next_sibling(object, &at, &header, &value);)
    if (header.stamp == stamp) return true;
  return false;
}

static void append(family *self, const void *bytes, uint64_t length) {
  memcpy(self->bytes + self->length, bytes, length);
  self->length += length;
}

/* Keeps the object's siblings that `seen` does not cover, and those that `other` has as well. */
static void keep_all(family *self, const dsm_present *object, const uint64_t *seen,
                     const dsm_present *other) {
  sibling header;
  dsm_part value;
  for (uint64_t at = 0; next_sibling(object, &at, &header, &value);)
    if (!covers(seen, header.stamp) || has_sibling(other, header.stamp)) {
      append(self, &header, sizeof header);
      append(self, value.bytes, value.length);
    }
}

static bool begin_family(family *self, uint64_t bytes, dsm_merged *out) {
  self->bytes = malloc(CONTEXT_BYTES + bytes);
  self->length = CONTEXT_BYTES;
  if (!self->bytes) out->outcome = DSM_OS;
  return self->bytes != NULL;
}

static bool finish_family(family *self, uint64_t stamp, dsm_merged *out) {
  memcpy(self->bytes, self->seen, CONTEXT_BYTES);
  out->siblings = self->bytes;
  out->parts[0] = (dsm_part){self->bytes, self->length};
  bool none = self->length == CONTEXT_BYTES;
  return finish(out, out->parts, 1, none ? DSM_CODEC_ABSENT : DSM_CODEC_SIBLINGS, false, stamp);
}

static uint64_t later(uint64_t one, uint64_t other) {
  return one > other ? one : other;
}

/* A record supersedes all writes that it has seen, even if a later record supersedes it in turn.
 * The replicas therefore agree regardless of the order of arrival. */
static bool add_sibling(dsm_op *record, const dsm_present *old, dsm_merged *out) {
  family self;
  uint64_t clock[DSM_GROUP_SIZE_MAX];
  memcpy(clock, record->seen, sizeof clock);
  clock[record->log] = record->stamp;
  dsm_present_context(old, self.seen);
  if (dsm_vector_clock_covers(self.seen, clock, DSM_GROUP_SIZE_MAX)) return false;
  bool known = covers(self.seen, record->stamp);
  dsm_vector_clock_merge(self.seen, self.seen, clock, DSM_GROUP_SIZE_MAX);
  sibling header = {record->stamp, record->value.codec | DSM_SIBLING_CLOCKED,
                    sizeof clock + record->value.length};
  if (!begin_family(&self, (old ? old->length : 0) + sizeof header + header.length, out))
    return false;
  keep_all(&self, old, record->seen, NULL);
  if (!known && record->operation == DSM_OP_PUT) {
    append(&self, &header, sizeof header);
    append(&self, clock, sizeof clock);
    for (uint32_t i = 0; i < record->value.part_count; i++)
      append(&self, record->parts[i].bytes, record->parts[i].length);
  }
  return finish_family(&self, later(dsm_present_stamp(old), record->stamp), out);
}

/* A sibling stays unless the other side has seen it and no longer has it. */
static bool join_families(const dsm_present *theirs, const dsm_present *old, dsm_merged *out) {
  family self;
  uint64_t mine[DSM_GROUP_SIZE_MAX], others[DSM_GROUP_SIZE_MAX];
  dsm_present_context(old, mine);
  dsm_present_context(theirs, others);
  if (dsm_vector_clock_covers(mine, others, DSM_GROUP_SIZE_MAX) ||
      !begin_family(&self, theirs->length + (old ? old->length : 0), out))
    return false;
  dsm_vector_clock_merge(self.seen, mine, others, DSM_GROUP_SIZE_MAX);
  keep_all(&self, theirs, mine, NULL);
  keep_all(&self, old, others, theirs);
  return finish_family(&self, later(dsm_present_stamp(theirs), dsm_present_stamp(old)), out);
}

/* ---- entry points ---- */

bool dsm_merge_record(const dsm_group *group, dsm_op *record, const dsm_present *old,
                      dsm_merged *out) {
  dsm_sums_shm sums;
  out->siblings = NULL;
  out->outcome = DSM_OK;
  if (dsm_group_ordered(group)) return evaluate_conditions(record, old, out);
  if (group->conflict == DSM_CONFLICT_SIBLINGS) return add_sibling(record, old, out);
  if (record->operation == DSM_OP_ADD || record->flags & DSM_OP_COUNTED ||
      dsm_present_sums(old, &sums))
    return count(record, old, out);
  return dsm_present_stamp(old) < record->stamp && put_object(record, out);
}

static bool join_sums(const dsm_present *theirs, const dsm_present *old, dsm_merged *out) {
  dsm_sums_shm other, *sums = &out->sums;
  bool others = dsm_present_sums(theirs, &other), had = dsm_present_sums(old, sums);
  if (!others) begin_sums(theirs, &other);
  if (!had) begin_sums(old, sums);
  bool newer = other.base_stamp > sums->base_stamp, changed = newer || (others && !had);
  if (newer) {
    sums->base = other.base;
    sums->base_stamp = other.base_stamp;
    sums->base_codec = other.base_codec;
    memcpy(sums->seen, other.seen, sizeof sums->seen);
  }
  for (unsigned i = 0; i < DSM_GROUP_SIZE_MAX; i++)
    changed |= learn_sum(sums, i, other.sums[i], other.as_of[i]);
  if (newer)
    out->parts[0] = user_value(theirs, others);
  else if (old)
    out->parts[0] = user_value(old, had);
  return changed &&
         finish_sums(out, out->parts, 1, later(dsm_present_stamp(theirs), dsm_present_stamp(old)));
}

bool dsm_merge_object(const dsm_group *group, const dsm_present *theirs, const dsm_present *old,
                      dsm_merged *out) {
  dsm_sums_shm sums;
  out->siblings = NULL;
  out->outcome = DSM_OK;
  if (group->conflict == DSM_CONFLICT_SIBLINGS) return join_families(theirs, old, out);
  if (dsm_present_sums(theirs, &sums) || dsm_present_sums(old, &sums))
    return join_sums(theirs, old, out);
  if (dsm_present_stamp(old) >= dsm_present_stamp(theirs)) return false;
  out->parts[0] = user_value(theirs, false);
  return finish(out, out->parts, 1, theirs->codec, false, dsm_present_stamp(theirs));
}
