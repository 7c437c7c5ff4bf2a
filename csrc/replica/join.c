/* Implements the four repair steps that join.h describes. */
#include "join.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "append.h"
#include "clock.h"
#include "difference.h"
#include "digest.h"
#include "link.h"
#include "apply.h"
#include "tombstones.h"

#define ROUNDS 64u /* then the caller checks its timeout, and the next call continues */

static dsm_status join_objects(dsm_call *call, const dsm_group *group, unsigned from, unsigned to) {
  dsm_difference difference = {.group = group, .source = from, .target = to, .closed = true};
  dsm_status status = dsm_difference_find(call, &difference);
  while (status == DSM_OK && !dsm_difference_done(call->space, &difference))
    status = dsm_difference_queued(&difference)
                 ? dsm_difference_apply(call, &difference, UINT32_MAX)
                 : dsm_difference_scan(call, &difference);
  dsm_difference_free(&difference);
  return status == DSM_OK ? dsm_difference_check_complete(call, &difference) : status;
}

static bool has_lost(const dsm_log_positions *self, unsigned log) {
  return self->positions[log] == DSM_POSITION_LOST;
}

/* Clears *done unless `to` is as far as `from` in every log that `from` follows. */
static dsm_status caught_up(dsm_call *call, const dsm_group *group, unsigned from, unsigned to,
                            bool *done) {
  dsm_log_positions theirs;
  DSM_TRY(dsm_replica_source_positions(call, group, from, &theirs));
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t ours;
    DSM_TRY(dsm_replica_position(call, group, to, log, &ours));
    if (!has_lost(&theirs, log) && (ours == DSM_POSITION_LOST || ours < theirs.positions[log]))
      *done = false;
  }
  return DSM_OK;
}

static dsm_status copy_positions(dsm_call *call, const dsm_group *group, unsigned from,
                                 unsigned to) {
  dsm_log_positions theirs;
  DSM_TRY(dsm_replica_source_positions(call, group, from, &theirs));
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t ours;
    DSM_TRY(dsm_replica_position(call, group, to, log, &ours));
    if (ours == DSM_POSITION_LOST &&
        (!has_lost(&theirs, log) ||
         theirs.stamps[log] > dsm_replica_applied(&group->replicas[to], log)))
      dsm_replica_move(call->space, group, to, log, theirs.stamps[log], theirs.positions[log]);
  }
  return DSM_OK;
}

/* A source that is itself being resynchronized may still lack objects that only its sources
 * have. */
static dsm_status take_objects(dsm_call *call, const dsm_group *group, uint32_t *sources,
                               unsigned to) {
  uint32_t left = ((1u << group->replica_count) - 1) & ~(1u << to);
  while (*sources & left) {
    unsigned from = (unsigned)__builtin_ctz(*sources & left);
    left &= ~(1u << from);
    *sources |= dsm_load_acquire_u32(&group->replicas[from].state->closed) & left;
    DSM_TRY(join_objects(call, group, from, to));
    for (unsigned log = 0; log < group->log_count; log++)
      dsm_replica_start(&group->replicas[to], log,
                        dsm_replica_started(&group->replicas[from], log));
  }
  return DSM_OK;
}

/* A lost object may come from a lagging replica. Replaying the logs supplies the later changes. */
static dsm_status resynchronize(dsm_call *call, const dsm_group *group, uint32_t *sources,
                                unsigned to) {
  uint64_t slowest[DSM_GROUP_SIZE_MAX];
  unsigned slowest_replica;
  for (unsigned log = 0; log < group->log_count; log++)
    DSM_TRY(
        dsm_oplog_slowest(call, group, log, DSM_POSITION_LOST, &slowest[log], &slowest_replica));
  DSM_TRY(take_objects(call, group, sources, to));
  for (unsigned log = 0; log < group->log_count; log++)
    DSM_TRY(dsm_replica_replay(call, group, to, log, slowest[log]));
  return DSM_OK;
}

static dsm_status join_sources(dsm_call *call, const dsm_group *group, unsigned replica) {
  dsm_replica_state_shm *state = group->replicas[replica].state;
  uint32_t sources = dsm_load_relaxed_u32(&state->closed);
  bool done = false;
  for (unsigned round = 0; !done; round++) {
    if (round == ROUNDS)
      return dsm_fail(call, DSM_RETRY, "the other replicas are still changing", -1, -1, replica, 0);
    for (unsigned from = 0; from < group->replica_count; from++)
      if (sources >> from & 1) DSM_TRY(copy_positions(call, group, from, replica));
    DSM_TRY(resynchronize(call, group, &sources, replica));
    DSM_CRASH_POINT("join.moved");
    dsm_follow all = DSM_FOLLOW_ALL;
    all.any_link = true;
    DSM_TRY(dsm_replica_apply_pending(call, group, replica, &all));
    done = true;
    for (unsigned from = 0; from < group->replica_count; from++)
      if (sources >> from & 1) DSM_TRY(caught_up(call, group, from, replica, &done));
  }
  dsm_store_release_u32(&state->closed, 0);
  dsm_fetch_add_relaxed_u64(&group->rounds->rounds, 1);
  return DSM_OK;
}

/* Gives up each position that an open source can supply again. */
static dsm_status leave_logs(dsm_call *call, const dsm_group *group, unsigned replica) {
  uint32_t sources = dsm_load_relaxed_u32(&group->replicas[replica].state->closed);
  for (unsigned from = 0; from < group->replica_count; from++) {
    dsm_log_positions theirs;
    if (!(sources >> from & 1) || !dsm_replica_is_usable(call->space, &group->replicas[from]))
      continue;
    DSM_TRY(dsm_replica_source_positions(call, group, from, &theirs));
    for (unsigned log = 0; log < group->log_count; log++) {
      uint64_t ours;
      DSM_TRY(dsm_replica_position(call, group, replica, log, &ours));
      if (!has_lost(&theirs, log) && ours <= theirs.positions[log])
        dsm_replica_lose(call->space, group, replica, log);
    }
  }
  return DSM_OK;
}

static dsm_status join(dsm_call *call, const dsm_group *group, unsigned replica) {
  dsm_status status = join_sources(call, group, replica);
  if (status == DSM_STORE_FULL) DSM_TRY(leave_logs(call, group, replica));
  return status;
}

/* A bit mask of the other replicas. Those behind a cut link are included only if no others
 * exist. */
static uint32_t others_of(const dsm_space *space, const dsm_group *group, unsigned replica) {
  uint32_t all = ((1u << group->replica_count) - 1) & ~(1u << replica), near = 0;
  unsigned to = dsm_group_node(space, group, replica);
  for (unsigned from = 0; from < group->replica_count; from++)
    if (!dsm_link_get(space, dsm_group_node(space, group, from), to).cut) near |= 1u << from;
  return all & near ? all & near : all;
}

dsm_status dsm_join_again(dsm_call *call, const dsm_group *group, unsigned replica) {
  dsm_replica_state_shm *state = group->replicas[replica].state;
  uint64_t lost = dsm_load_relaxed_u64(&dsm_space_repair_counts(call->space)->objects_lost);
  uint32_t closed = dsm_load_relaxed_u32(&state->closed);
  if (lost != dsm_load_relaxed_u64(&state->losses)) {
    closed |= others_of(call->space, group, replica);
    dsm_digest_discard(&group->replicas[replica]);
  }
  dsm_store_release_u32(&state->closed, closed);
  DSM_CRASH_POINT("join.again");
  dsm_store_relaxed_u64(&state->losses, lost);
  return closed ? join(call, group, replica) : DSM_OK;
}

/* Among equally advanced replicas, prefer the log's own, which cannot have dropped a record. */
dsm_status dsm_join_find_source(dsm_call *call, const dsm_group *group, unsigned replica,
                                unsigned log, int *source) {
  const dsm_space *space = call->space;
  uint64_t furthest = 0;
  *source = -1;
  for (unsigned i = 0; i < group->replica_count; i++) {
    unsigned from = (log + i) % group->replica_count;
    dsm_log_positions theirs;
    if (from == replica || dsm_load_relaxed_u32(&group->replicas[from].state->closed)) continue;
    if (dsm_link_get(space, dsm_group_node(space, group, from),
                     dsm_group_node(space, group, replica))
            .cut)
      continue;
    DSM_TRY(dsm_replica_source_positions(call, group, from, &theirs));
    if (has_lost(&theirs, log) || (*source >= 0 && theirs.positions[log] <= furthest)) continue;
    furthest = theirs.positions[log];
    *source = (int)from;
  }
  return DSM_OK;
}

dsm_status dsm_join_if_lost(dsm_call *call, const dsm_group *group, unsigned replica,
                            bool may_wait) {
  uint32_t sources = 0;
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t position;
    int source;
    if (group->level == DSM_LEVEL_EVENTUAL && log != replica) continue;
    DSM_TRY(dsm_replica_position(call, group, replica, log, &position));
    if (position != DSM_POSITION_LOST) continue;
    DSM_TRY(dsm_join_find_source(call, group, replica, log, &source));
    if (source < 0) continue;
    if (may_wait && !(dsm_digest_complete(&group->replicas[replica]) &&
                      dsm_digest_complete(&group->replicas[source])))
      return DSM_OK;
    sources |= 1u << source;
  }
  if (!sources) return DSM_OK;
  dsm_store_release_u32(&group->replicas[replica].state->closed, sources);
  DSM_CRASH_POINT("join.closed");
  return join(call, group, replica);
}

dsm_status dsm_join_all(dsm_call *call, const dsm_group *group) {
  uint64_t now = dsm_clock_draw(call->space);
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    const dsm_replica *self = &group->replicas[replica];
    DSM_TRY(dsm_sync_take(call, &self->sync));
    /* Later writes causally follow all restored objects. */
    for (unsigned log = 0; log < group->log_count; log++)
      dsm_store_release_u64(&self->state->applied[log].stamp, now | log);
    dsm_digest_discard(self);
    dsm_store_relaxed_u32(&self->state->counted, 1); /* restored objects may have sums */
    dsm_store_relaxed_u64(&self->state->tombstones, DSM_TOMBSTONES_MIN);
    dsm_store_release_u32(&self->state->closed,
                          ((1u << group->replica_count) - 1) & ~(1u << replica));
    dsm_lock_drop(&self->sync.record->lock);
  }
  return DSM_OK;
}
