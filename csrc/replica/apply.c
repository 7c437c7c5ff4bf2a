/* Applies log records to a replica. */
#include "apply.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../base/sizes.h"
#include "../mem/lock.h"
#include "../stripe/new_object.h"
#include "../stripe/fetch.h"
#include "../stripe/slab_geometry.h"
#include "digest.h"
#include "link.h"
#include "outcome.h"
#include "payload.h"
#include "prepared.h"
#include "reserve.h"

#define PREFETCHED_RECORDS 8u

dsm_status dsm_replica_position(dsm_call *call, const dsm_group *group, unsigned replica,
                                unsigned log, uint64_t *position) {
  bool ok;
  const dsm_replica *self = &group->replicas[replica];
  *position = dsm_sync_get(call->space, &self->state->applied[log].position, &ok);
  return DSM_LIKELY(ok) ? DSM_OK
                        : dsm_sync_fail_corrupt(call, &self->sync,
                                                "a position in a replication log is corrupt");
}

/* The order matters. The timestamp may belong to a later position, but never to an earlier one. */
dsm_status dsm_replica_source_positions(dsm_call *call, const dsm_group *group, unsigned replica,
                                        dsm_log_positions *out) {
  for (unsigned log = 0; log < group->log_count; log++) {
    DSM_TRY(dsm_replica_position(call, group, replica, log, &out->positions[log]));
    dsm_fence_acquire();
    if (dsm_replica_resyncing(&group->replicas[replica], log))
      out->positions[log] = DSM_POSITION_LOST;
    out->stamps[log] = dsm_replica_applied(&group->replicas[replica], log);
  }
  return DSM_OK;
}

bool dsm_replica_is_furthest(dsm_call *call, const dsm_group *group, unsigned log,
                             uint64_t position) {
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    uint64_t at;
    if (dsm_replica_position(call, group, replica, log, &at) == DSM_OK && at != DSM_POSITION_LOST &&
        at > position)
      return false;
  }
  return true;
}

void dsm_replica_start(const dsm_replica *replica, unsigned log, uint64_t stamp) {
  dsm_atomic_u64 *started = &replica->state->applied[log].started;
  if (dsm_load_relaxed_u64(started) < stamp) dsm_store_release_u64(started, stamp);
}

void dsm_replica_move(const dsm_space *space, const dsm_group *group, unsigned replica,
                      unsigned log, uint64_t stamp, uint64_t position) {
  const dsm_replica *self = &group->replicas[replica];
  dsm_applied_shm *applied = &self->state->applied[log];
  if (dsm_replica_resyncing(self, log))
    dsm_store_release_u64(&self->digest->followed[log], stamp);
  else if (group->level != DSM_LEVEL_EVENTUAL || stamp > dsm_replica_applied(self, log))
    dsm_store_release_u64(&applied->stamp, stamp);
  DSM_CRASH_POINT("replica.stamped");
  dsm_sync_set(space, &applied->position, position);
}

void dsm_replica_lose(const dsm_space *space, const dsm_group *group, unsigned replica,
                      unsigned log) {
  dsm_sync_set(space, &group->replicas[replica].state->applied[log].position, DSM_POSITION_LOST);
}

const dsm_present *dsm_replica_unless_forgotten(const dsm_group *group, const dsm_present *object) {
  if (DSM_LIKELY(!object || object->codec != DSM_CODEC_ABSENT)) return object;
  dsm_sums_shm sums;
  uint64_t forgotten = dsm_load_acquire_u64(&group->replicas[0].state->forgotten);
  return dsm_present_stamp(object) <= forgotten && dsm_present_sums(object, &sums) ? NULL : object;
}

typedef struct applying {
  const dsm_group *group;
  dsm_op *record;
  dsm_merged merged;
  bool changes;
  bool replaces; /* the replica has an object under the key */
  bool vacated;  /* this delete has removed the object already, to make space for its tombstone */
} applying;

static const dsm_value *decide(void *context, const dsm_present *old) {
  applying *self = context;
  if (self->merged.siblings) free(self->merged.siblings); /* the stripe was repaired meanwhile */
  old = dsm_replica_unless_forgotten(self->group, old);
  uint64_t version = self->record->flags & DSM_OP_CONDITION ? self->record->argument : 1;
  dsm_present removed = {(const uint8_t *)&version, sizeof version, 0};
  if (DSM_UNLIKELY(self->vacated) && !old) old = &removed;
  self->replaces = old != NULL;
  self->changes = dsm_merge_record(self->group, self->record, old, &self->merged);
  return self->changes ? &self->merged.value : NULL;
}

static bool any_object(void *context, const dsm_present *object) {
  (void)context, (void)object;
  return true;
}

static const dsm_value *keep_decision(void *context, const dsm_present *old) {
  (void)old;
  return &((applying *)context)->merged.value;
}

/* Pads the tombstone before its timestamp, so that it is stored in a wide slab like the object that
 * it replaces. False if it is wide already, or has sums, which its length identifies. */
static bool pad_tombstone(dsm_call *call, const dsm_key *key, dsm_merged *merged) {
  static const uint8_t zeros[DSM_NARROW_BYTES_MAX];
  dsm_value *value = &merged->value;
  dsm_new_object object;
  if (merged->counted || dsm_new_object_make(call, key, value, &object) != DSM_OK ||
      dsm_slab_is_wide(object.bytes))
    return false;
  uint64_t padding = DSM_NARROW_BYTES_MAX + sizeof merged->stamp - object.bytes;
  if (value->length + padding == sizeof merged->sums + sizeof merged->stamp) padding++;
  merged->parts[value->part_count] = merged->parts[value->part_count - 1];
  merged->parts[value->part_count - 1] = (dsm_part){zeros, padding};
  value->part_count++;
  value->length += padding;
  return true;
}

static bool is_vacated(const dsm_group *group, unsigned replica, const dsm_op *record) {
  return record->operation == DSM_OP_DELETE &&
         dsm_load_relaxed_u64(&group->replicas[replica].state->vacated) ==
             (record->stamp ^ record->key.hash);
}

/* In a full store, the tombstone takes the space of the object that it replaces. The replica
 * records that first, so after a kill the next process knows that the object existed. */
static dsm_status delete_in_full_store(dsm_call *call, unsigned replica, applying *self) {
  const dsm_group *group = self->group;
  const dsm_key *key = &self->record->key;
  if (!self->changes || !self->replaces || self->record->operation != DSM_OP_DELETE ||
      self->merged.value.codec != DSM_CODEC_ABSENT)
    return DSM_STORE_FULL;
  dsm_store_release_u64(&group->replicas[replica].state->vacated, self->record->stamp ^ key->hash);
  dsm_status status = dsm_digest_delete_if(call, group, replica, key, any_object, NULL);
  if (status != DSM_NOT_FOUND) DSM_TRY(status);
  status = dsm_digest_put(call, group, replica, key, keep_decision, self, &self->merged);
  if (status != DSM_STORE_FULL || !pad_tombstone(call, key, &self->merged)) return status;
  return dsm_digest_put(call, group, replica, key, keep_decision, self, &self->merged);
}

/* A logged record holds up the deletes behind it, so it may use the arenas' reserve. The backlog of
 * a lagging replica may grow only into half of it, because deletes can use another replica. */
static dsm_status merge_in_reserve(dsm_call *call, unsigned replica, applying *self) {
  const dsm_group *group = self->group;
  const dsm_op *record = self->record;
  dsm_store_relaxed_u64(dsm_group_credit(group), 0); /* the next put finds the store full */
  bool is_first = dsm_group_ordered(group)
                      ? dsm_replica_is_furthest(call, group, record->log, record->position)
                      : record->log == replica;
  bool frees = record->operation == DSM_OP_DELETE && self->replaces;
  if (!is_first && !frees &&
      !dsm_reserve_has_half_left(call->space, record->key.length + record->value.length))
    return DSM_STORE_FULL;
  self->vacated = is_vacated(group, replica, record);
  call->uses_reserve = true;
  dsm_status status =
      dsm_digest_put(call, group, replica, &record->key, decide, self, &self->merged);
  call->uses_reserve = false;
  return status;
}

static dsm_status merge(dsm_call *call, const dsm_group *group, unsigned replica, dsm_op *record,
                        uint64_t *result) {
  applying self = {.group = group, .record = record};
  if (record->key.region != group->replicas[replica].copy)
    dsm_key_for_replica(call->space, &group->replicas[replica], &record->key);
  /* Set this before the object has sums, because reapplying after a kill would change nothing. */
  dsm_atomic_u32 *counted = &group->replicas[replica].state->counted;
  if ((record->operation == DSM_OP_ADD || record->flags & DSM_OP_COUNTED) &&
      !dsm_load_relaxed_u32(counted))
    dsm_store_release_u32(counted, 1);
  self.vacated = is_vacated(group, replica, record);
  dsm_status status =
      dsm_digest_put(call, group, replica, &record->key, decide, &self, &self.merged);
  if (DSM_UNLIKELY(status == DSM_STORE_FULL)) status = delete_in_full_store(call, replica, &self);
  if (DSM_UNLIKELY(status == DSM_STORE_FULL)) status = merge_in_reserve(call, replica, &self);
  if (self.merged.siblings) free(self.merged.siblings);
  if (status != DSM_OK) return status;
  if (self.changes && self.merged.value.codec == DSM_CODEC_ABSENT)
    dsm_fetch_add_relaxed_u64(&group->replicas[replica].state->tombstones, 1);
  *result = self.merged.result;
  record->outcome = self.merged.outcome;
  if (self.merged.outcome == DSM_OS) return DSM_OS;
  if (dsm_group_ordered(group) && self.merged.outcome != DSM_RETRY)
    dsm_outcome_set(group, record, self.merged.outcome, *result);
  return DSM_OK;
}

static dsm_status merge_writes(dsm_call *call, const dsm_group *group, unsigned replica,
                               const dsm_op *record, uint64_t *result) {
  dsm_op write;
  for (uint64_t at = 0; dsm_prepared_next(record, &at, &write);)
    DSM_TRY(merge(call, group, replica, &write, result));
  return DSM_OK;
}

/* The last replica to apply a record removes its payload. A duplicate removal is harmless. A
 * replica that has lost its position is repaired from another one, and needs no payload. */
static void drop_payload(dsm_call *call, const dsm_group *group, const dsm_op *record) {
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    uint64_t position;
    if (dsm_replica_applied(&group->replicas[replica], record->log) < record->stamp &&
        (dsm_replica_position(call, group, replica, record->log, &position) != DSM_OK ||
         position != DSM_POSITION_LOST))
      return;
  }
  dsm_payload_drop(call, group, record->payload);
}

static void pass_record(dsm_call *call, const dsm_group *group, unsigned replica,
                        const dsm_op *record) {
  dsm_replica_move(call->space, group, replica, record->log, record->stamp, record->position + 1);
  if (record->flags & DSM_OP_ELSEWHERE) drop_payload(call, group, record);
}

static dsm_status take_effect(dsm_call *call, const dsm_group *group, unsigned replica,
                              dsm_op *record, uint64_t *result) {
  dsm_payload held;
  bool none = record->operation == DSM_OP_NONE;
  bool elsewhere = record->flags & DSM_OP_ELSEWHERE && record->parts == record->own_parts && !none;
  if (elsewhere) DSM_TRY(dsm_payload_get(call, group, record, &held));
  dsm_replica_start(&group->replicas[replica], record->log, record->stamp);
  dsm_status status = none ? DSM_OK
                      : record->operation == DSM_OP_TRANSACTION
                          ? merge_writes(call, group, replica, record, result)
                          : merge(call, group, replica, record, result);
  if (elsewhere) dsm_payload_release(call, &held);
  return status;
}

dsm_status dsm_replica_apply(dsm_call *call, const dsm_group *group, unsigned replica,
                             dsm_op *record, uint64_t *result) {
  if (DSM_UNLIKELY(dsm_replica_applied(&group->replicas[replica], record->log) >= record->stamp)) {
    /* A killed process applied it but did not store the position. The payload may be gone. */
    dsm_replica_move(call->space, group, replica, record->log, record->stamp, record->position + 1);
    return DSM_OK;
  }
  DSM_TRY(take_effect(call, group, replica, record, result));
  DSM_CRASH_POINT("replica.merged");
  pass_record(call, group, replica, record);
  return DSM_OK;
}

/* The node from which a log's records are sent. */
static unsigned origin(const dsm_space *space, const dsm_group *group, unsigned log) {
  return dsm_group_node(space, group, dsm_group_ordered(group) ? 0 : log);
}

static bool passes(dsm_call *call, const dsm_group *group, unsigned replica, const dsm_op *record,
                   uint64_t *due_ns) {
  const dsm_space *space = call->space;
  if (dsm_links_clean(space) || dsm_group_uses_consensus(group)) return true;
  unsigned from = origin(space, group, record->log), to = dsm_group_node(space, group, replica);
  uint64_t bytes = sizeof record->copy;
  if (record->flags & DSM_OP_ELSEWHERE) bytes += dsm_payload_bytes(call, group, record->payload);
  return dsm_link_transmitted(space, from, to, record->written_ns, record->stamp, bytes, due_ns);
}

/* How far the replica may follow. A consensus member learns the order through messages, so behind a
 * slow or cut link it knows only part of the log. */
static dsm_status end_of(dsm_call *call, const dsm_group *group, unsigned replica, unsigned log,
                         dsm_follow *self, uint64_t *end) {
  DSM_TRY(dsm_oplog_tail(call, &group->logs[log], end));
  if (!dsm_group_uses_consensus(group) || self->any_link || dsm_links_clean(call->space))
    return DSM_OK;
  bool ok;
  uint64_t known = dsm_sync_get(call->space, &group->replicas[replica].state->member.known, &ok);
  if (!ok || known >= *end) return DSM_OK;
  *end = known;
  self->behind = true;
  return DSM_OK;
}

/* Checks whether a transaction is decided. An aborted one becomes a no-op. */
static dsm_status is_decided(dsm_call *call, const dsm_group *group, dsm_op *record,
                             dsm_follow *self, bool *decided) {
  dsm_verdict verdict;
  dsm_op again;
  *decided = true;
  if (DSM_LIKELY(record->operation != DSM_OP_TRANSACTION)) return DSM_OK;
  DSM_TRY(dsm_prepared_poll(call, record, &verdict, &self->due_ns));
  /* The decision is removed with the record, so it is valid only while the record is still
   * there. */
  if (dsm_oplog_read(group, record->log, record->position, &again) != DSM_OK) return DSM_NOT_FOUND;
  *decided = verdict != DSM_VERDICT_NONE;
  if (verdict == DSM_VERDICT_ABORT) record->operation = DSM_OP_NONE;
  return DSM_OK;
}

dsm_status dsm_replica_replay(dsm_call *call, const dsm_group *group, unsigned replica,
                              unsigned log, uint64_t position) {
  uint64_t result, applied = dsm_replica_applied(&group->replicas[replica], log);
  dsm_follow all = DSM_FOLLOW_ALL;
  dsm_op record;
  while (dsm_oplog_read(group, log, position++, &record) == DSM_OK && record.stamp <= applied) {
    bool decided;
    dsm_status status = is_decided(call, group, &record, &all, &decided);
    if (status == DSM_OK && decided) status = take_effect(call, group, replica, &record, &result);
    if (status != DSM_NOT_FOUND && status != DSM_NO_REPLICAS) DSM_TRY(status);
  }
  return DSM_OK;
}

/* If the payload is lost and no replica has applied the record, its keys are marked as lost. */
static dsm_status apply_what_is_left(dsm_call *call, const dsm_group *group, unsigned replica,
                                     dsm_op *record) {
  uint64_t result;
  dsm_status status = dsm_replica_apply(call, group, replica, record, &result);
  if (DSM_LIKELY(status != DSM_NOT_FOUND) || !(record->flags & DSM_OP_OUTLINED) ||
      !dsm_replica_is_furthest(call, group, record->log, record->position))
    return status;
  record->flags &= (uint8_t)~DSM_OP_ELSEWHERE;
  record->value.codec = DSM_CODEC_LOST;
  return dsm_replica_apply(call, group, replica, record, &result);
}

/* How many records an injected fault drops from this one on. A replica that will notice the gap
 * drops only what another one has applied, so that it has a source for its repair. */
static uint64_t take_drops(dsm_call *call, const dsm_group *group, unsigned replica,
                           const dsm_op *record, uint64_t tail) {
  dsm_atomic_u64 *drops = &group->replicas[replica].digest->drops;
  uint64_t left = dsm_load_relaxed_u64(drops), count = 1;
  if (DSM_LIKELY(left == 0) || record->home == replica ||
      record->stamp <= dsm_replica_applied(&group->replicas[replica], record->log))
    return 0;
  if (group->level != DSM_LEVEL_EVENTUAL) {
    if (dsm_replica_is_furthest(call, group, record->log, record->position)) return 0;
    count = tail - record->position;
  }
  if (count > left) count = left;
  dsm_store_relaxed_u64(drops, left - count);
  dsm_fetch_add_relaxed_u64(&group->rounds->updates_dropped, count);
  return count;
}

/* Overlaps the cache misses of the next records (stripe/prefetch.h). Returns the position after
 * them. The slots are not verified, because the keys are only hints. */
static uint64_t prefetch_records(const dsm_space *space, const dsm_group *group, unsigned replica,
                                 unsigned log, uint64_t position, uint64_t tail) {
  dsm_ahead ahead[PREFETCHED_RECORDS];
  uint64_t bytes[PREFETCHED_RECORDS];
  uint16_t region = group->replicas[replica].copy;
  unsigned count = (unsigned)dsm_min(tail - position, PREFETCHED_RECORDS);
  for (unsigned i = 0; i < count; i++)
    for (size_t at = 0; at < sizeof(dsm_op_shm); at += DSM_LINE_BYTES)
      __builtin_prefetch((const uint8_t *)dsm_oplog_slot(group, log, position + i) + at);
  for (unsigned i = 0; i < count; i++) {
    dsm_op_shm slot;
    dsm_copy_out(&slot, dsm_oplog_slot(group, log, position + i), sizeof slot);
    uint32_t length = (uint32_t)dsm_min(slot.key_bytes, DSM_OP_BYTES);
    bytes[i] = sizeof(dsm_object_shm) + length + slot.value_bytes + sizeof slot.stamp;
    dsm_ahead_heads(&ahead[i], space,
                    dsm_key_hash(space, slot.bytes, length, slot.key_kind, region));
  }
  for (unsigned i = 0; i < count; i++) dsm_ahead_slots(&ahead[i], space);
  for (unsigned i = 0; i < count; i++) dsm_ahead_slabs(&ahead[i], space, bytes[i]);
  for (unsigned i = 0; i < count; i++) dsm_ahead_extents(&ahead[i], space, region);
  for (unsigned i = 0; i < count; i++) dsm_ahead_moves(&ahead[i], space);
  return position + count;
}

/* Applies the available records of one log. */
static dsm_status follow_log(dsm_call *call, const dsm_group *group, unsigned replica, unsigned log,
                             dsm_follow *self) {
  uint64_t position, tail, fetched = 0;
  DSM_TRY(end_of(call, group, replica, log, self, &tail));
  DSM_TRY(dsm_replica_position(call, group, replica, log, &position));
  for (; position < tail || position == DSM_POSITION_LOST; position++) {
    dsm_op record;
    self->behind = true;
    if (self->limit == 0) return DSM_OK;
    if (position >= fetched && position + 1 < tail && position != DSM_POSITION_LOST)
      fetched = prefetch_records(call->space, group, replica, log, position, tail);
    if (position == DSM_POSITION_LOST || dsm_oplog_read(group, log, position, &record) != DSM_OK) {
      dsm_replica_lose(call->space, group, replica, log);
      return DSM_OK;
    }
    if (group->level == DSM_LEVEL_CAUSAL && !dsm_replica_covers(group, replica, record.seen))
      return DSM_OK;
    if (!self->any_link && !passes(call, group, replica, &record, &self->due_ns)) return DSM_OK;
    bool decided;
    dsm_status status = is_decided(call, group, &record, self, &decided);
    if (!decided) return DSM_OK;
    if (status == DSM_OK) {
      if (self->any_link || !take_drops(call, group, replica, &record, tail))
        status = apply_what_is_left(call, group, replica, &record);
      else if (group->level == DSM_LEVEL_EVENTUAL)
        pass_record(call, group, replica, &record);
      else
        status = DSM_NOT_FOUND;
    }
    if (status == DSM_NOT_FOUND || status == DSM_NO_REPLICAS) {
      /* The record was dropped or its payload is gone. A replica that has it repairs this one. */
      dsm_replica_lose(call->space, group, replica, log);
      return DSM_OK;
    }
    DSM_TRY(status);
    self->limit--;
    self->applied++;
  }
  return DSM_OK;
}

dsm_status dsm_replica_apply_pending(dsm_call *call, const dsm_group *group, unsigned replica,
                                     dsm_follow *self) {
  uint32_t before;
  do { /* records of one log may unblock those of another */
    before = self->applied;
    self->behind = false;
    for (unsigned log = 0; log < group->log_count; log++)
      DSM_TRY(follow_log(call, group, replica, log, self));
  } while (self->behind && self->applied != before && self->limit);
  return DSM_OK;
}
