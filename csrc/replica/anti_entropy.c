/* The steps of a pull, and the schedule of rounds. */
#include "anti_entropy.h"

#include "../base/crash.h"
#include "digest.h"
#include "follow.h"
#include "join.h"
#include "link.h"

#define BATCH_KEYS 64u        /* merged under one hold of the target's lock */
#define CLAIM_NS 100000000ull /* a process idle for this long is considered dead or stopped */

static dsm_link link_of(const dsm_space *space, const dsm_group *group,
                        const dsm_reconcile_run *run) {
  return dsm_link_get(space, dsm_group_node(space, group, run->source),
                      dsm_group_node(space, group, run->target));
}

/* Records in transit should arrive through the logs, and not count as repairs. */
static dsm_follow one_lap(const dsm_group *group) {
  return (dsm_follow){
      .limit = DSM_OPLOG_SLOTS * group->log_count, .due_ns = UINT64_MAX, .may_wait = true};
}

/* A backlog that finds no memory does not stop the pull of an eventual replica. The pull may free
 * that memory, and tombstones are not collected until the replica has rejoined its logs. */
static dsm_status allow_backlog(const dsm_group *group, dsm_status status) {
  return status == DSM_STORE_FULL && group->level == DSM_LEVEL_EVENTUAL ? DSM_OK : status;
}

void dsm_reconcile_stop(dsm_reconcile_run *run) {
  dsm_difference_free(&run->difference);
  run->phase = DSM_RECONCILE_DONE;
}

/* ---- the target's log positions ---- */

/* In this order, a kill never leaves `followed` beyond a gap that `rejoined` does not cover. */
static void rejoin_log(const dsm_space *space, const dsm_group *group, const dsm_reconcile_run *run,
                       unsigned log) {
  dsm_digest_shm *digest = group->replicas[run->target].digest;
  dsm_replica_lose(space, group, run->target, log);
  dsm_store_release_u64(&digest->followed[log], 0);
  dsm_store_release_u64(&digest->rejoined[log], run->source_logs.stamps[log]);
  dsm_store_release_u32(&digest->resyncing, dsm_load_relaxed_u32(&digest->resyncing) | 1u << log);
  dsm_replica_move(space, group, run->target, log, run->source_logs.stamps[log],
                   run->source_logs.positions[log]);
  DSM_CRASH_POINT("repair.rejoined");
}

static bool covers_gap(const dsm_group *group, const dsm_reconcile_run *run, unsigned log) {
  return run->source_logs.stamps[log] >=
         dsm_load_relaxed_u64(&group->replicas[run->target].digest->rejoined[log]);
}

static dsm_status rejoin_logs(dsm_call *call, const dsm_group *group,
                              const dsm_reconcile_run *run) {
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t position;
    if (log == run->target || run->source_logs.positions[log] == DSM_POSITION_LOST) continue;
    DSM_TRY(dsm_replica_position(call, group, run->target, log, &position));
    if (position == DSM_POSITION_LOST ||
        (dsm_replica_resyncing(&group->replicas[run->target], log) && !covers_gap(group, run, log)))
      rejoin_log(call->space, group, run, log);
  }
  return DSM_OK;
}

/* The target now has every record up to the source's positions. */
static dsm_status advance_logs(dsm_call *call, const dsm_group *group,
                               const dsm_reconcile_run *run) {
  const dsm_replica *target = &group->replicas[run->target];
  dsm_digest_shm *digest = target->digest;
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t position;
    if (log == run->target || run->source_logs.positions[log] == DSM_POSITION_LOST) continue;
    if (dsm_replica_resyncing(target, log)) {
      if (!covers_gap(group, run, log)) continue;
      uint64_t followed = dsm_load_relaxed_u64(&digest->followed[log]);
      if (followed > dsm_replica_applied(target, log))
        dsm_store_release_u64(&target->state->applied[log].stamp, followed);
      DSM_CRASH_POINT("repair.published");
      dsm_store_release_u32(&digest->resyncing,
                            dsm_load_relaxed_u32(&digest->resyncing) & ~(1u << log));
    }
    DSM_TRY(dsm_replica_position(call, group, run->target, log, &position));
    if (position < run->source_logs.positions[log])
      dsm_replica_move(call->space, group, run->target, log, run->source_logs.stamps[log],
                       run->source_logs.positions[log]);
  }
  return DSM_OK;
}

/* ---- steps ---- */

typedef dsm_status locked_step(dsm_call *call, const dsm_group *group,
                               const dsm_reconcile_run *run);

/* Only an eventual replica adopts another replica's log positions. */
static dsm_status change_positions(dsm_call *call, const dsm_group *group,
                                   const dsm_reconcile_run *run, locked_step *step) {
  if (group->level != DSM_LEVEL_EVENTUAL) return DSM_OK;
  DSM_TRY(dsm_replica_lock(call, group, run->target));
  dsm_status status = step(call, group, run);
  dsm_replica_unlock(group, run->target);
  return status;
}

/* Moves to the next pair of a round, or ends the run. */
static dsm_status end_pull(const dsm_group *group, dsm_reconcile_run *run) {
  dsm_reconcile_stop(run);
  if (!run->is_round) {
    dsm_store_relaxed_u64(&group->replicas[run->target].digest->claimed_ns, 0);
  } else if (++run->source == group->replica_count) {
    run->source = 0;
    run->target++;
  }
  if (run->is_round && run->target < group->replica_count)
    run->phase = DSM_RECONCILE_COMPARE;
  else
    dsm_fetch_add_relaxed_u64(&group->rounds->rounds, 1);
  return DSM_OK;
}

static dsm_status prepare(dsm_call *call, const dsm_group *group, dsm_reconcile_run *run) {
  dsm_follow lap = one_lap(group);
  DSM_TRY(dsm_replica_lock(call, group, run->target));
  dsm_status status =
      allow_backlog(group, dsm_replica_apply_pending(call, group, run->target, &lap));
  if (status == DSM_OK && run->recompute) dsm_digest_discard(&group->replicas[run->target]);
  dsm_replica_unlock(group, run->target);
  DSM_TRY(status);
  DSM_TRY(dsm_digest_check_totals(call, group, run->target));
  if (++run->target < group->replica_count) return DSM_OK;
  run->target = 0;
  run->phase = DSM_RECONCILE_COMPARE;
  return DSM_OK;
}

/* A closed replica opens when its lock is taken. */
static dsm_status open_replica(dsm_call *call, const dsm_group *group, unsigned replica) {
  DSM_TRY(dsm_replica_lock(call, group, replica));
  dsm_replica_unlock(group, replica);
  return DSM_OK;
}

static dsm_status compare(dsm_call *call, const dsm_group *group, dsm_reconcile_run *run) {
  const dsm_replica *source = &group->replicas[run->source];
  for (unsigned i = 0; i < 2; i++) {
    unsigned replica = i ? run->target : run->source;
    if (!dsm_replica_is_usable(call->space, &group->replicas[replica]))
      return open_replica(call, group, replica);
    if (!dsm_digest_complete(&group->replicas[replica]))
      return dsm_digest_rebuild_step(call, group, replica);
  }
  dsm_follow lap = one_lap(group);
  lap.may_wait = false;
  DSM_TRY(allow_backlog(group, dsm_replica_follow(call, group, run->target, &lap)));
  DSM_TRY(dsm_replica_source_positions(call, group, run->source, &run->source_logs));
  if (!dsm_replica_is_usable(call->space, source)) return DSM_OK;
  if (group->level != DSM_LEVEL_EVENTUAL &&
      !dsm_replica_covers(group, run->target, run->source_logs.stamps))
    return end_pull(group, run); /* the logs deliver the rest in order */
  DSM_TRY(change_positions(call, group, run, rejoin_logs));
  dsm_difference_free(&run->difference);
  run->difference = (dsm_difference){.group = group, .source = run->source, .target = run->target};
  run->compared_ns = dsm_os_monotonic_ns();
  DSM_TRY(dsm_difference_find(call, &run->difference));
  if (run->difference.digested) run->phase = DSM_RECONCILE_TRANSFER; /* else rebuild first */
  DSM_CRASH_POINT("repair.compared");
  return DSM_OK;
}

/* Whether the link has carried everything that was sent so far. */
static bool has_arrived(const dsm_space *space, const dsm_group *group, dsm_reconcile_run *run) {
  unsigned from = dsm_group_node(space, group, run->source);
  unsigned to = dsm_group_node(space, group, run->target);
  if (run->difference.link_bytes) dsm_link_used(space, from, to, run->difference.link_bytes);
  run->difference.link_bytes = 0;
  return dsm_link_passed(space, from, to, run->compared_ns, run->compared_ns, &run->due_ns);
}

static dsm_status apply_batch(dsm_call *call, const dsm_group *group, dsm_reconcile_run *run) {
  dsm_follow lap = one_lap(group);
  lap.limit = 2 * BATCH_KEYS;
  DSM_TRY(dsm_replica_lock(call, group, run->target));
  dsm_status status =
      allow_backlog(group, dsm_replica_apply_pending(call, group, run->target, &lap));
  if (status == DSM_OK) status = dsm_difference_apply(call, &run->difference, BATCH_KEYS);
  dsm_replica_unlock(group, run->target);
  return status;
}

static dsm_status transfer(dsm_call *call, const dsm_group *group, dsm_reconcile_run *run) {
  dsm_difference *difference = &run->difference;
  difference->group = group; /* the caller may have moved it */
  bool done = dsm_difference_done(call->space, difference);
  if (!done && !has_arrived(call->space, group, run)) return DSM_RETRY;
  if (dsm_difference_queued(difference)) return apply_batch(call, group, run);
  if (!done) return dsm_difference_scan(call, difference);
  has_arrived(call->space, group, run); /* the last batch occupies the link too */
  if (difference->starved) run->phase = DSM_RECONCILE_COMPARE;
  DSM_TRY(dsm_difference_check_complete(call, difference));
  DSM_TRY(change_positions(call, group, run, advance_logs));
  return end_pull(group, run);
}

dsm_status dsm_reconcile_step(dsm_call *call, const dsm_group *group, dsm_reconcile_run *run) {
  run->due_ns = UINT64_MAX;
  if (run->phase == DSM_RECONCILE_DONE) return DSM_OK;
  if (run->phase == DSM_RECONCILE_PREPARE) return prepare(call, group, run);
  if (run->source == run->target) return end_pull(group, run);
  if (link_of(call->space, group, run).cut) {
    run->links_cut++;
    return end_pull(group, run);
  }
  if (!run->is_round)
    dsm_store_relaxed_u64(&group->replicas[run->target].digest->claimed_ns, dsm_os_monotonic_ns());
  return run->phase == DSM_RECONCILE_COMPARE ? compare(call, group, run)
                                             : transfer(call, group, run);
}

/* ---- starting ---- */

void dsm_reconcile_start_round(dsm_reconcile_run *run, bool recompute) {
  *run =
      (dsm_reconcile_run){.phase = DSM_RECONCILE_PREPARE, .is_round = true, .recompute = recompute};
}

static bool is_claimed(const dsm_replica *replica) {
  uint64_t claimed_ns = dsm_load_relaxed_u64(&replica->digest->claimed_ns);
  return claimed_ns && dsm_os_monotonic_ns() - claimed_ns < CLAIM_NS;
}

bool dsm_reconcile_start_resync(dsm_call *call, const dsm_group *group, unsigned replica,
                                bool force, dsm_reconcile_run *run) {
  const dsm_replica *target = &group->replicas[replica];
  for (unsigned log = 0; group->level == DSM_LEVEL_EVENTUAL && log < group->log_count; log++) {
    uint64_t position;
    int source;
    if (log == replica || dsm_replica_position(call, group, replica, log, &position) != DSM_OK ||
        (position != DSM_POSITION_LOST && !dsm_replica_resyncing(target, log)))
      continue;
    if (!force && is_claimed(target)) return false;
    if (dsm_join_find_source(call, group, replica, log, &source) != DSM_OK || source < 0) continue;
    *run = (dsm_reconcile_run){
        .phase = DSM_RECONCILE_COMPARE, .source = (unsigned)source, .target = replica};
    return true;
  }
  return false;
}

dsm_status dsm_reconcile_resync(dsm_call *call, const dsm_group *group, unsigned replica,
                                bool force) {
  dsm_reconcile_run run;
  if (!dsm_reconcile_start_resync(call, group, replica, force, &run)) return DSM_OK;
  dsm_link link = link_of(call->space, group, &run);
  if (link.delay_us || link.jitter_us || link.kib_per_s) return DSM_OK;
  dsm_status status = DSM_OK;
  while (status == DSM_OK && run.phase != DSM_RECONCILE_DONE)
    status = dsm_reconcile_step(call, group, &run);
  dsm_reconcile_stop(&run);
  return status;
}

dsm_status dsm_reconcile_drop_updates(dsm_call *call, const dsm_group *group, unsigned replica,
                                      uint64_t count) {
  dsm_follow lap = one_lap(group);
  DSM_TRY(dsm_replica_lock(call, group, replica));
  dsm_status status = dsm_replica_apply_pending(call, group, replica, &lap);
  if (status == DSM_OK) dsm_store_release_u64(&group->replicas[replica].digest->drops, count);
  dsm_replica_unlock(group, replica);
  return status;
}

dsm_reconcile_totals dsm_reconcile_read_totals(const dsm_group *group) {
  const dsm_rounds_shm *shared = group->rounds;
  return (dsm_reconcile_totals){.rounds = dsm_load_relaxed_u64(&shared->rounds),
                                .keys_compared = dsm_load_relaxed_u64(&shared->keys_compared),
                                .keys_repaired = dsm_load_relaxed_u64(&shared->keys_repaired),
                                .bytes_copied = dsm_load_relaxed_u64(&shared->bytes_copied),
                                .updates_dropped = dsm_load_relaxed_u64(&shared->updates_dropped)};
}

/* ---- the schedule ---- */

uint64_t dsm_reconcile_interval_us(const dsm_group *group) {
  uint64_t interval_us = dsm_load_relaxed_u64(&group->rounds->interval_us);
  return interval_us ? interval_us : DSM_INTERVAL_DEFAULT_US;
}

void dsm_reconcile_set_interval(const dsm_group *group, uint64_t interval_us) {
  uint64_t unset = 0;
  while (!dsm_cas_acq_rel_u64(&group->rounds->interval_us, &unset, interval_us) && !unset) {
  }
}

bool dsm_reconcile_claim_round(const dsm_group *group, uint64_t now_ns) {
  dsm_atomic_u64 *scheduled = &group->rounds->scheduled_ns;
  uint64_t interval_us = dsm_reconcile_interval_us(group),
           last_ns = dsm_load_relaxed_u64(scheduled);
  if (interval_us == DSM_INTERVAL_NEVER || group->replica_count < 2) return false;
  /* Another thread may have read the clock just after this one. Further ahead means corruption. */
  if (last_ns > now_ns && last_ns - now_ns < 10 * CLAIM_NS) return false;
  if (last_ns && last_ns <= now_ns && (now_ns - last_ns) / 1000 < interval_us) return false;
  bool first = last_ns == 0; /* the first interval only starts now */
  return dsm_cas_acq_rel_u64(scheduled, &last_ns, now_ns) && !first;
}
