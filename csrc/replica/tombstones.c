/* Computes the horizon and removes the tombstones that are older than it. */
#include "tombstones.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../object/scan.h"
#include "clock.h"
#include "difference.h"
#include "digest.h"
#include "apply.h"
#include "log_space.h"
#include "reserve.h"

#define FORGET_WAIT_MS 1u /* per replica; writers of the replicas already locked are waiting */

#define SWEEP_WAIT_MS 10u
/* A blocked sweep is repeated after this long, even if nothing was repaired. */
#define BLOCKED_NS 10000000000ull

/* Without dropped updates, replicas that have applied the same records are equal. */
static bool digests_agree(const dsm_space *space, const dsm_group *group) {
  if (!dsm_load_relaxed_u64(&group->rounds->updates_dropped)) return true;
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    dsm_digest_settle(&group->replicas[replica]);
    if (!dsm_digest_equal(space, group, 0, replica)) return false;
  }
  return true;
}

static bool is_resyncing(const dsm_replica *replica) {
  return dsm_load_acquire_u32(&replica->digest->resyncing) != 0;
}

/* Tries to make the replicas equal and to forget their deleted counters. True on success. */
static bool forget(dsm_space *space, const dsm_group *group, bool *blocked) {
  dsm_call call = dsm_call_make(space, FORGET_WAIT_MS);
  unsigned held = 0;
  while (held < group->replica_count && dsm_sync_take(&call, &group->replicas[held].sync) == DSM_OK)
    held++;
  bool equal = held == group->replica_count;
  for (unsigned replica = 0; equal && replica < held; replica++) {
    dsm_follow all = DSM_FOLLOW_ALL;
    equal = dsm_replica_is_usable(space, &group->replicas[replica]) &&
            dsm_replica_apply_pending(&call, group, replica, &all) == DSM_OK && !all.behind &&
            !is_resyncing(&group->replicas[replica]);
  }
  if (equal && group->level == DSM_LEVEL_EVENTUAL && !digests_agree(space, group)) {
    equal = false;
    *blocked = true;
  }
  if (equal) dsm_store_release_u64(&group->replicas[0].state->forgotten, dsm_clock_draw(space));
  while (held--) dsm_lock_drop(&group->replicas[held].sync.record->lock);
  return equal;
}

static uint64_t count(const dsm_group *group) {
  uint64_t most = 0;
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    uint64_t tombstones = dsm_load_relaxed_u64(&group->replicas[replica].state->tombstones);
    if (tombstones > most) most = tombstones;
  }
  return most;
}

static dsm_status take_horizon(dsm_call *call, const dsm_group *group, dsm_tombstones *self) {
  uint64_t horizon = dsm_clock_draw(call->space);
  for (unsigned log = 0; log < group->log_count; log++) {
    DSM_TRY(dsm_sync_take(call, &group->logs[log].sync));
    dsm_status status = dsm_oplog_tail(call, &group->logs[log], &self->tails[log]);
    dsm_lock_drop(&group->logs[log].sync.record->lock);
    DSM_TRY(status);
  }
  self->horizon = horizon;
  return DSM_OK;
}

/* Whether the replica can no longer apply a record from before the horizon. Sets a bit in *applied
 * for each log whose records it has. With `excused` it may lack them, and its lock is held. */
static bool has_passed(dsm_call *call, const dsm_group *group, const dsm_tombstones *self,
                       unsigned replica, bool excused, uint32_t *applied) {
  const dsm_replica *own = &group->replicas[replica];
  bool complete = !dsm_load_acquire_u32(&own->state->closed);
  uint32_t logs = 0;
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t position;
    if (dsm_replica_position(call, group, replica, log, &position) != DSM_OK ||
        position < self->tails[log])
      return false;
    /* An eventual replica reads the positions that it adopts without its lock, so they may be
     * old. */
    if (position == DSM_POSITION_LOST && (!excused || group->level == DSM_LEVEL_EVENTUAL))
      return false;
    if (position != DSM_POSITION_LOST) logs |= 1u << log;
  }
  dsm_fence_acquire();
  complete &= !is_resyncing(own);
  if (complete) *applied |= logs;
  return complete || excused;
}

/* If the replica has no memory for its next record, it gives up the positions that another replica
 * can supply again. Its repair replaces that backlog. The replica's lock is held. */
static void drop_starved_backlog(dsm_call *call, const dsm_group *group, unsigned replica) {
  dsm_follow lap = {.limit = DSM_OPLOG_SLOTS * group->log_count, .due_ns = UINT64_MAX};
  dsm_digest_settle(&group->replicas[replica]);
  if (!dsm_replica_is_usable(call->space, &group->replicas[replica]) ||
      dsm_replica_apply_pending(call, group, replica, &lap) != DSM_STORE_FULL)
    return;
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t position;
    if (dsm_replica_position(call, group, replica, log, &position) == DSM_OK &&
        !dsm_replica_is_furthest(call, group, log, position))
      dsm_replica_lose(call->space, group, replica, log);
  }
}

/* Whether all replicas have passed the horizon. Sets *excused if one of them awaits a repair. */
static bool all_have_passed(dsm_call *call, const dsm_group *group, const dsm_tombstones *self,
                            bool may_excuse, bool *excused) {
  uint32_t applied = 0, waiting = 0;
  for (unsigned replica = 0; replica < group->replica_count; replica++)
    if (!has_passed(call, group, self, replica, false, &applied)) waiting |= 1u << replica;
  *excused = waiting != 0;
  if (!waiting) return true;
  if (!may_excuse || applied != (1u << group->log_count) - 1 ||
      dsm_reserve_measure_free(call->space) > 2 * dsm_reserve_bytes(call->space))
    return false;
  for (; waiting; waiting &= waiting - 1) {
    unsigned replica = (unsigned)__builtin_ctz(waiting);
    if (dsm_sync_take(call, &group->replicas[replica].sync) != DSM_OK) return false;
    if (count(group) >= DSM_OPLOG_SLOTS) drop_starved_backlog(call, group, replica);
    bool passed = has_passed(call, group, self, replica, true, &applied);
    dsm_lock_drop(&group->replicas[replica].sync.record->lock);
    if (!passed) return false;
  }
  return true;
}

typedef struct sweeping {
  const dsm_group *group;
  unsigned replica;
  uint64_t horizon, left;
  bool excused;  /* a replica awaits a repair, and may have missed deletes */
  bool locked;   /* the replica's lock is held for the rest of the stripe */
  bool counters; /* some tombstones that are left have sums */
  bool blocked;  /* some are left because a replica has missed the delete */
  bool needed;   /* the current one is among those */
  dsm_fetched tombstone;
} sweeping;

static bool is_old(void *context, const dsm_present *object) {
  sweeping *self = context;
  dsm_sums_shm sums;
  if (object->codec != DSM_CODEC_ABSENT) return false;
  bool counter = dsm_present_sums(object, &sums);
  bool old = counter ? !dsm_replica_unless_forgotten(self->group, object)
                     : dsm_present_stamp(object) <= self->horizon;
  self->counters |= counter && !old;
  self->blocked |= old && self->needed;
  self->left += !old || self->needed;
  return old && !self->needed;
}

/* Sets `needed` if another replica has a value that this replica's tombstone would change. */
static dsm_status check_others(dsm_call *call, sweeping *self, dsm_key *key) {
  self->needed = false;
  if (self->group->level != DSM_LEVEL_EVENTUAL && !self->excused) return DSM_OK;
  DSM_TRY(dsm_fetch_object(call, self->replica, key, &self->tombstone));
  return dsm_tombstone_is_needed(call, self->replica, key, &self->tombstone, &self->needed);
}

static dsm_status sweep_key(dsm_call *call, dsm_key *key, void *context) {
  sweeping *self = context;
  const dsm_replica *replica = &self->group->replicas[self->replica];
  if (!self->locked) DSM_TRY(dsm_sync_take(call, &replica->sync));
  self->locked = true;
  DSM_TRY(check_others(call, self, key));
  dsm_key_for_replica(call->space, replica, key);
  dsm_status status = dsm_digest_delete_if(call, self->group, self->replica, key, is_old, self);
  DSM_CRASH_POINT("tombstones.removed");
  return status == DSM_NOT_FOUND ? DSM_OK : status;
}

/* Sweeps even if the count is 0. A kill can leave a tombstone uncounted, and anti-entropy would
 * copy it back to the other replicas after every sweep. */
static dsm_status sweep_replica(dsm_call *call, sweeping *self) {
  const dsm_replica *replica = &self->group->replicas[self->replica];
  uint64_t before = dsm_load_relaxed_u64(&replica->state->tombstones);
  self->left = 0;
  for (uint32_t stripe = 0; stripe < call->space->stripe_count; stripe++) {
    dsm_status status =
        dsm_scan_stripes(call, replica->copy, DSM_SCAN_ABSENT, stripe, 1, sweep_key, self);
    if (self->locked) dsm_lock_drop(&replica->sync.record->lock);
    self->locked = false;
    DSM_TRY(status);
  }
  dsm_fetch_add_relaxed_u64(&replica->state->tombstones, self->left - before);
  return DSM_OK;
}

static dsm_status sweep(dsm_call *call, sweeping *self) {
  dsm_status status = DSM_OK;
  for (self->replica = 0; status == DSM_OK && self->replica < self->group->replica_count;
       self->replica++)
    status = sweep_replica(call, self);
  return status;
}

/* A sweep reads the whole region, so a blocked one is not repeated until something was repaired. */
static bool is_blocked(const dsm_group *group, const dsm_tombstones *self) {
  return self->blocked_ns && dsm_os_monotonic_ns() - self->blocked_ns < BLOCKED_NS &&
         dsm_load_relaxed_u64(&group->rounds->keys_repaired) == self->keys_repaired;
}

dsm_status dsm_tombstones_step(dsm_call *call, const dsm_group *group, dsm_tombstones *self,
                               bool all) {
  uint64_t tombstones = count(group);
  bool excused;
  for (unsigned log = 0; all && log < group->log_count; log++)
    dsm_oplog_free_payloads(call, group, log, &self->freed[log]);
  if (tombstones == 0 || (!all && tombstones < DSM_TOMBSTONES_MIN) || is_blocked(group, self))
    return DSM_OK;
  if (self->horizon == 0) return take_horizon(call, group, self);
  if (!all_have_passed(call, group, self, all, &excused)) return DSM_OK;
  sweeping run = {
      .group = group, .horizon = self->horizon, .excused = excused, .tombstone = {.group = group}};
  dsm_call waiting_call = dsm_call_make(call->space, SWEEP_WAIT_MS);
  self->horizon = 0;
  self->keys_repaired = dsm_load_relaxed_u64(&group->rounds->keys_repaired);
  if (run.horizon > dsm_load_relaxed_u64(&group->rounds->swept))
    dsm_store_release_u64(&group->rounds->swept, run.horizon);
  dsm_status status = sweep(&waiting_call, &run);
  if (status == DSM_OK && run.counters && !excused && forget(call->space, group, &run.blocked))
    status = sweep(&waiting_call, &run);
  self->blocked_ns = run.blocked ? dsm_os_monotonic_ns() : 0;
  free(run.tombstone.buffer);
  if (status != DSM_OK) call->fault = waiting_call.fault;
  return status;
}
