/* Submits a change to a log, and waits until the home replica has applied it. */
#include "submit.h"

#include <stdlib.h>

#include "../mem/lock.h"
#include "../stripe/prefetch.h"
#include "anti_entropy.h"
#include "append.h"
#include "follow.h"
#include "wake.h"
#include "link.h"
#include "merge.h"
#include "outcome.h"
#include "prepared.h"
#include "request.h"
#include "reserve.h"

#define BUSY_US 50u

/* The parts of the key's state at the home replica that a record depends on. */
typedef struct home_state {
  const dsm_group *group;
  dsm_sums_shm sums;
  uint64_t context[DSM_GROUP_SIZE_MAX]; /* the siblings' vector clock */
  int64_t total;
  uint8_t codec; /* codec of the user's value */
  bool there, counted;
} home_state;

static const dsm_value *read_home_state(void *context, const dsm_present *object) {
  home_state *self = context;
  object = dsm_replica_unless_forgotten(self->group, object);
  *self = (home_state){.group = self->group, .there = object && object->codec != DSM_CODEC_ABSENT};
  if (!object) return NULL;
  if (self->group->conflict == DSM_CONFLICT_SIBLINGS) dsm_present_context(object, self->context);
  self->counted = dsm_present_sums(object, &self->sums);
  self->codec = self->counted ? (uint8_t)self->sums.codec : object->codec;
  if (self->codec == DSM_CODEC_INT64) memcpy(&self->total, object->bytes, sizeof self->total);
  return NULL;
}

/* An addition is logged as its replica's new sum. */
static dsm_status prepare_sum(dsm_call *call, dsm_op *record, const home_state *seen,
                              uint64_t *result) {
  int64_t difference = (int64_t)record->argument, total, sum;
  if (seen->there && seen->codec != DSM_CODEC_INT64)
    return dsm_fail(call, dsm_no_counter(seen->codec), "counter", -1, -1, seen->codec,
                    DSM_CODEC_INT64);
  if (__builtin_add_overflow(seen->there ? seen->total : 0, difference, &total) ||
      __builtin_add_overflow(seen->sums.sums[record->home], difference, &sum))
    return dsm_fail(call, DSM_OVERFLOW, "counter", -1, -1, (uint64_t)seen->total,
                    (uint64_t)difference);
  record->argument = (uint64_t)sum;
  record->total = *result = (uint64_t)total;
  return DSM_OK;
}

/* With a log per replica, the change's conditions are checked here, against the home replica. */
static dsm_status prepare(dsm_call *call, const dsm_group *group, dsm_op *record,
                          uint64_t *result) {
  const dsm_replica *home = &group->replicas[record->home];
  bool adds = record->operation == DSM_OP_ADD;
  bool siblings = group->conflict == DSM_CONFLICT_SIBLINGS;
  dsm_replica_clock(group, record->home, record->seen);
  *result = 0;
  if (!adds && !siblings && record->operation != DSM_OP_DELETE &&
      !dsm_load_relaxed_u32(&home->state->counted))
    return DSM_OK;
  home_state seen = {.group = group};
  DSM_TRY(dsm_put_decided(call, &record->key, group->replication_factor, read_home_state, &seen));
  if (!adds && record->operation == DSM_OP_DELETE && !seen.there) return DSM_NOT_FOUND;
  /* A write supersedes only what its key shows. An eventual replica can have missed an update that
   * its vector clock covers, and a repair can bring one that the clock does not cover yet. */
  if (siblings || (seen.counted && group->level == DSM_LEVEL_EVENTUAL))
    memcpy(record->seen, siblings ? seen.context : seen.sums.as_of, sizeof record->seen);
  if (seen.counted || adds) memcpy(record->sums, seen.sums.sums, sizeof record->sums);
  if (adds) return prepare_sum(call, record, &seen, result);
  if (seen.counted) record->flags |= DSM_OP_COUNTED;
  return DSM_OK;
}

/* With the log's lock held. */
static dsm_status append(dsm_call *call, const dsm_group *group, unsigned log, dsm_op *record) {
  uint64_t tail;
  DSM_TRY(dsm_oplog_tail(call, &group->logs[log], &tail));
  DSM_TRY(dsm_op_acceptable(call, group, tail, 0, record));
  DSM_TRY(dsm_oplog_has_space(call, group, log, tail));
  return dsm_oplog_append(call, group, log, tail, record);
}

/* Emulates the transit from the home to the ordered log. Returns DSM_BEHIND until it arrives. */
static dsm_status emulate_transit(dsm_call *call, const dsm_group *group, dsm_op *record) {
  const dsm_space *space = call->space;
  unsigned from = dsm_group_node(space, group, record->home), to = dsm_group_node(space, group, 0);
  uint64_t due_ns = UINT64_MAX, bytes = sizeof record->copy + record->value.length;
  if (!record->sent_ns) record->sent_ns = dsm_os_monotonic_ns();
  if (!dsm_link_transmitted(space, from, to, record->sent_ns, record->sent_ns, bytes, &due_ns))
    return dsm_fail(call, due_ns == UINT64_MAX ? DSM_UNREACHABLE : DSM_BEHIND,
                    "the message did not reach the replica that holds the region's log", (int)to,
                    -1, from, to);
  record->sent_ns = DSM_OP_ARRIVED;
  return DSM_OK;
}

static dsm_status append_ordered(dsm_call *call, const dsm_group *group, dsm_op *record) {
  if (!dsm_links_clean(call->space) && record->sent_ns != DSM_OP_ARRIVED)
    DSM_TRY(emulate_transit(call, group, record));
  if (dsm_op_is_awaited(group, record))
    record->seen[DSM_PREPARED_COORDINATOR] = dsm_sync_party_self(call->space);
  DSM_TRY(dsm_sync_take(call, &group->logs[0].sync));
  dsm_status status = append(call, group, 0, record);
  dsm_lock_drop(&group->logs[0].sync.record->lock);
  return status;
}

/* Converts a record's outcome in the ordered log to a status and a fault. */
static dsm_status outcome_status(dsm_call *call, const dsm_group *group, const dsm_op *record,
                                 dsm_status outcome, uint64_t result) {
  if (outcome != DSM_RETRY) dsm_outcome_forget(call->space, group, record);
  if (outcome == DSM_OK || outcome == DSM_NOT_FOUND) return outcome;
  bool version = outcome == DSM_VERSION_CONFLICT;
  return dsm_fail(call, outcome, version ? "version" : "counter", -1, -1,
                  version ? record->argument : result, version ? result : record->argument);
}

/* Whether the home has applied all records before the transaction. */
static dsm_status is_prepared(dsm_call *call, const dsm_group *group, unsigned home,
                              const dsm_op *record, uint64_t *result) {
  uint64_t position;
  DSM_TRY(dsm_replica_position(call, group, home, record->log, &position));
  *result = record->stamp;
  if (position < record->position || position == DSM_POSITION_LOST) return DSM_RETRY;
  return dsm_replica_is_usable(call->space, &group->replicas[home]) ? DSM_OK : DSM_RETRY;
}

/* Checks whether the home has applied a logged record, and returns its outcome. */
static dsm_status submit_done(dsm_call *call, const dsm_group *group, unsigned home,
                              const dsm_op *record, uint64_t *result) {
  dsm_status outcome;
  if (record->operation == DSM_OP_TRANSACTION)
    return is_prepared(call, group, home, record, result);
  if (dsm_replica_applied(&group->replicas[home], record->log) < record->stamp) return DSM_RETRY;
  if (!dsm_op_is_awaited(group, record)) {
    *result = record->operation == DSM_OP_ADD ? record->total : record->stamp;
    return DSM_OK;
  }
  DSM_TRY(dsm_outcome_get(call, group, record, &outcome, result));
  return outcome_status(call, group, record, outcome, *result);
}

/* Applies the record and its predecessors to the home replica. DSM_RETRY: not possible right
 * now. */
static dsm_status apply_home(dsm_call *call, const dsm_group *group, dsm_op *record,
                             uint64_t *result) {
  uint64_t position;
  unsigned home = record->home;
  DSM_TRY(dsm_replica_position(call, group, home, record->log, &position));
  dsm_follow some = DSM_FOLLOW_ALL;
  bool at_once = record->operation != DSM_OP_TRANSACTION && dsm_links_clean(call->space);
  if (at_once && position < record->position) {
    some.limit = (uint32_t)(record->position - position);
    DSM_TRY(dsm_replica_apply_pending(call, group, home, &some));
    DSM_TRY(dsm_replica_position(call, group, home, record->log, &position));
  }
  if (DSM_LIKELY(at_once && position == record->position)) {
    record->outcome = DSM_RETRY;
    DSM_TRY(dsm_replica_apply(call, group, home, record, result));
    return outcome_status(call, group, record, record->outcome, *result);
  }
  return DSM_RETRY;
}

static dsm_status submit_locked(dsm_call *call, const dsm_group *group, dsm_op *record,
                                uint64_t *result) {
  /* Apply outstanding records first, because a killed process may have left some. If the replica
   * cannot apply them, as in a full store, nothing more is written. */
  uint64_t sum, position, tail;
  unsigned log = dsm_group_ordered(group) ? 0 : record->home;
  DSM_TRY(dsm_replica_position(call, group, record->home, log, &position));
  DSM_TRY(dsm_oplog_tail(call, &group->logs[log], &tail));
  if (DSM_UNLIKELY(position != tail)) {
    dsm_follow some = DSM_FOLLOW_ALL;
    if (dsm_group_ordered(group) && position < tail) some.limit = (uint32_t)(tail - position);
    DSM_TRY(dsm_replica_follow_locked(call, group, record->home, &some));
  }
  if (dsm_group_ordered(group)) {
    DSM_TRY(append_ordered(call, group, record));
    dsm_status status = apply_home(call, group, record, result);
    if (status != DSM_RETRY) return status;
    DSM_TRY(dsm_replica_follow_locked(call, group, record->home, &DSM_FOLLOW_ALL));
    return submit_done(call, group, record->home, record, result);
  }
  DSM_TRY(prepare(call, group, record, result));
  DSM_TRY(append(call, group, log, record));
  DSM_TRY(dsm_replica_apply(call, group, record->home, record, &sum));
  if (record->operation != DSM_OP_ADD) *result = record->stamp;
  return DSM_OK;
}

/* Writes a request as soon as both logs have space for it. Ordering and applying the requests that
 * are decided creates that space. */
static dsm_status write_request(dsm_call *call, const dsm_group *group, unsigned home,
                                dsm_op *record) {
  uint64_t until_ns = dsm_os_monotonic_ns() + call->wait_ms * 1000000ull;
  for (;;) {
    bool fits = dsm_requests_fit(call, group);
    if (DSM_UNLIKELY(!fits)) dsm_requests_advance(call, group);
    if (DSM_UNLIKELY(!fits) && dsm_oplog_free_space(call, group, 0) != DSM_OK) {
      if (call->wait_ms) dsm_os_pause(BUSY_US);
      return dsm_fail(call, DSM_LOCK_TIMEOUT, "the region's log is full", -1, -1, home, 0);
    }
    dsm_status status = dsm_request(call, group, home, record);
    if (status != DSM_RETRY || dsm_os_monotonic_ns() >= until_ns) return status;
    if (!dsm_requests_pending(call->space, group)) dsm_os_pause(BUSY_US);
    DSM_TRY(dsm_requests_advance(call, group));
  }
}

/* Applies the ordered log to the other replicas, because members apply nothing (request.h). A
 * replica that is locked or must be resynchronized is left to the applier. */
static void update_other_replicas(dsm_space *space, const dsm_group *group, unsigned home) {
  dsm_call brief = dsm_call_make(space, 0);
  uint64_t tail, position;
  if (dsm_oplog_tail(&brief, &group->logs[0], &tail) != DSM_OK) return;
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    if (replica == home || !dsm_replica_is_usable(space, &group->replicas[replica]) ||
        dsm_replica_position(&brief, group, replica, 0, &position) != DSM_OK || position >= tail)
      continue;
    dsm_replica_follow(&brief, group, replica, &DSM_FOLLOW_ALL);
  }
}

/* A delete is refused before it is logged if its home has no memory for the earlier records. The
 * caller can then use another home. */
static dsm_status check_home_has_memory(dsm_call *call, const dsm_group *group, unsigned home) {
  uint64_t tail, position;
  DSM_TRY(dsm_oplog_tail(call, &group->logs[0], &tail));
  DSM_TRY(dsm_replica_position(call, group, home, 0, &position));
  if (DSM_LIKELY(position == tail)) return DSM_OK;
  dsm_status status = dsm_replica_follow(call, group, home, &DSM_FOLLOW_ALL);
  return status == DSM_STORE_FULL ? status : DSM_OK;
}

static dsm_status submit(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record,
                         uint64_t *result) {
  dsm_status status;
  uint8_t flags = record->flags;
  uint64_t argument = record->argument;
  record->stamp = 0;
  /* Both arrays are stored and merged in full, including the entries beyond the group's logs. */
  memset(record->sums, 0, sizeof record->sums);
  if (record->operation != DSM_OP_TRANSACTION) memset(record->seen, 0, sizeof record->seen);
  if (dsm_group_uses_consensus(group)) {
    if (record->operation == DSM_OP_DELETE) DSM_TRY(check_home_has_memory(call, group, home));
    DSM_TRY(write_request(call, group, home, record));
    return call->wait_ms ? dsm_submit_done(call, group, home, record, result) : DSM_RETRY;
  }
  dsm_ahead ahead; /* these lines arrive while the record is appended */
  if (record->operation != DSM_OP_TRANSACTION && record->key.region == group->replicas[home].copy)
    dsm_ahead_heads(&ahead, call->space, record->key.hash);
  record->home = (uint8_t)home;
  record->log = 0; /* dsm_op_is_awaited reads it before the record is appended */
  do {
    DSM_TRY(dsm_replica_lock(call, group, home));
    status = submit_locked(call, group, record, result);
    dsm_replica_unlock(group, home);
    if (record->stamp) break;
    record->flags = flags; /* restore them for the next attempt, which may be another call */
    record->argument = argument;
    if (status == DSM_RETRY && call->wait_ms == 0)
      return dsm_fail(call, DSM_LOCK_TIMEOUT, "the region's log is full", -1, -1, home, 0);
    if (status == DSM_RETRY)
      status = dsm_oplog_free_space(call, group, dsm_group_ordered(group) ? 0 : home) == DSM_OK
                   ? DSM_RETRY
                   : dsm_fail(call, DSM_BEHIND, "the region's log is full", -1, -1, home, 0);
  } while (status == DSM_RETRY);
  dsm_followers_wake(call->space);
  return status;
}

/* Unapplied puts reserve memory (append.h), and unapplied deletes have not freed theirs. The store
 * is therefore full only once all replicas have applied their records. */
static dsm_status apply_backlogs(dsm_call *call, const dsm_group *group, unsigned home) {
  if (!call->wait_ms)
    return dsm_fail(call, DSM_LOCK_TIMEOUT, "the replicas must catch up", -1, -1, home, 0);
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    dsm_call own = dsm_call_make(call->space, call->wait_ms);
    dsm_follow lap = {.limit = DSM_OPLOG_SLOTS * group->log_count, .due_ns = UINT64_MAX};
    if (dsm_replica_is_usable(call->space, &group->replicas[replica]))
      dsm_replica_follow(&own, group, replica, &lap);
  }
  for (unsigned log = 0; log < group->log_count; log++)
    dsm_oplog_free_payloads(call, group, log, &(uint64_t){0});
  return DSM_OK;
}

dsm_status dsm_submit(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record,
                      uint64_t *result) {
  dsm_status status = submit(call, group, home, record, result);
  if (DSM_LIKELY(status != DSM_STORE_FULL) || record->stamp) return status;
  DSM_TRY(apply_backlogs(call, group, home));
  return submit(call, group, home, record, result);
}

dsm_status dsm_submit_done(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record,
                           uint64_t *result) {
  if (dsm_group_uses_consensus(group) && record->log != 0)
    DSM_TRY(dsm_request_wait(call, group, record));
  dsm_status status = submit_done(call, group, home, record, result);
  if (status != DSM_RETRY) return status;
  dsm_follow all = DSM_FOLLOW_ALL;
  DSM_TRY(dsm_replica_follow(call, group, home, &all));
  status = submit_done(call, group, home, record, result);
  if (dsm_group_uses_consensus(group)) update_other_replicas(call->space, group, home);
  return status;
}

/* The timestamp of the last record, which may be overwritten while it is read. If it is corrupt,
 * uses the latest that any replica has applied, because no later one was acknowledged. */
static dsm_status end_of(dsm_call *call, const dsm_group *group, unsigned log, uint64_t *stamp) {
  uint64_t tail, before = 0;
  dsm_op last;
  for (;; before = tail) {
    DSM_TRY(dsm_oplog_tail(call, &group->logs[log], &tail));
    if (tail == before) break;
    if (dsm_oplog_read(group, log, tail - 1, &last) != DSM_OK) continue;
    *stamp = last.stamp;
    return DSM_OK;
  }
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    uint64_t applied = dsm_replica_applied(&group->replicas[replica], log);
    if (applied > *stamp) *stamp = applied;
  }
  return DSM_OK;
}

dsm_status dsm_ends(dsm_call *call, const dsm_group *group, unsigned replica, uint64_t *stamps,
                    bool *behind) {
  *behind = false;
  /* The request of a killed client takes effect now. If this fails, no such write has returned. */
  if (dsm_group_uses_consensus(group)) dsm_requests_advance(call, group);
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t position, tail;
    stamps[log] = 0;
    DSM_TRY(dsm_oplog_tail(call, &group->logs[log], &tail));
    DSM_TRY(dsm_replica_position(call, group, replica, log, &position));
    if (DSM_LIKELY(position == tail) && !dsm_replica_resyncing(&group->replicas[replica], log))
      continue;
    *behind = true;
    DSM_TRY(end_of(call, group, log, &stamps[log]));
  }
  *behind |= !dsm_replica_is_usable(call->space, &group->replicas[replica]);
  return DSM_OK;
}

static bool has_reached(const dsm_space *space, const dsm_group *group, unsigned replica,
                        const uint64_t *stamps) {
  /* The order matters. A replica is closed before it adopts timestamps whose objects it lacks. */
  return dsm_replica_covers(group, replica, stamps) &&
         dsm_replica_is_usable(space, &group->replicas[replica]);
}

static dsm_status reach(dsm_call *call, const dsm_group *group, unsigned replica,
                        const uint64_t *stamps, uint64_t *due_ns) {
  if (has_reached(call->space, group, replica, stamps)) return DSM_OK;
  dsm_follow all = DSM_FOLLOW_ALL;
  DSM_TRY(dsm_replica_follow(call, group, replica, &all));
  if (call->wait_ms && !has_reached(call->space, group, replica, stamps))
    DSM_TRY(dsm_reconcile_resync(call, group, replica, false));
  *due_ns = all.due_ns;
  return has_reached(call->space, group, replica, stamps)
             ? DSM_OK
             : dsm_fail(call, DSM_RETRY, "log records are still pending", -1, -1, replica, 0);
}

dsm_status dsm_reach(dsm_call *call, const dsm_group *group, unsigned replica,
                     const uint64_t *stamps, uint64_t *due_ns) {
  dsm_status status = reach(call, group, replica, stamps, due_ns);
  if (DSM_LIKELY(status != DSM_STORE_FULL)) return status;
  dsm_fault fault = call->fault;
  uint64_t before = dsm_reserve_measure_free(call->space);
  DSM_TRY(apply_backlogs(call, group, replica));
  status = reach(call, group, replica, stamps, due_ns);
  /* A repair that has only started again must not hide that it still lacks the memory. */
  if (status == DSM_OK || dsm_reserve_measure_free(call->space) > before) return status;
  call->fault = fault;
  return DSM_STORE_FULL;
}
