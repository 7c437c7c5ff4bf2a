/* Starts, steps and abandons the repairs of one region. */
#include "background_repair.h"

#include "../replica/digest.h"
#include "../replica/follow.h"

#define RETRY_US 5000u           /* delay after a failed step */
#define REPAIR_WAIT_MS 1u        /* lock wait, so that a busy writer cannot starve a repair */
#define STALLED_NS 2000000000ull /* a repair that fails for this long is abandoned */
#define AUDIT_SHARE 2000u        /* audits use 1/n of the time */
#define AUDIT_BLOCKS 64u         /* maximum after each round */
#define STARVED_SHARE 8u         /* attempts without memory use 1/n of the time */

/* When to repeat an attempt that has just run out of memory. */
static uint64_t retry_time(uint64_t started_ns) {
  uint64_t now_ns = dsm_os_monotonic_ns(), pause_ns = (now_ns - started_ns) * STARVED_SHARE;
  return now_ns + (pause_ns < STALLED_NS ? pause_ns : STALLED_NS);
}

dsm_status dsm_background_follow(dsm_call *call, const dsm_group *group, unsigned replica,
                                 dsm_background_repair *self, dsm_follow *some) {
  uint64_t now_ns = dsm_os_monotonic_ns();
  if (now_ns < self->deferred_ns[replica]) return DSM_STORE_FULL;
  dsm_status status = dsm_replica_follow(call, group, replica, some);
  if (status == DSM_STORE_FULL) self->deferred_ns[replica] = retry_time(now_ns);
  return status;
}

static bool step(dsm_call *call, const dsm_group *group, dsm_background_repair *self,
                 dsm_reconcile_run *run, uint32_t *wait_us) {
  uint64_t *failing_ns = &self->failing_ns[run->is_round];
  if (run->phase == DSM_RECONCILE_DONE) return false;
  dsm_status status = dsm_reconcile_step(call, group, run);
  bool failed = status != DSM_OK && run->due_ns == UINT64_MAX;
  if (status == DSM_STORE_FULL) {
    if (!run->is_round) self->resync_due_ns = retry_time(self->resync_ns);
    dsm_reconcile_stop(run);
    *failing_ns = 0;
  } else if (!failed) {
    *failing_ns = 0;
  } else if (!*failing_ns) {
    *failing_ns = dsm_os_monotonic_ns();
  } else if (dsm_os_monotonic_ns() - *failing_ns > STALLED_NS) {
    dsm_reconcile_stop(run);
    *failing_ns = 0;
  }
  if (status != DSM_OK && *wait_us > RETRY_US) *wait_us = RETRY_US;
  dsm_wake_by(run->due_ns, wait_us);
  return status == DSM_OK;
}

static bool audit(dsm_call *call, const dsm_group *group, dsm_background_repair *self,
                  uint64_t now_ns) {
  if (self->audit_ns > now_ns) self->audits = 0;
  if (!self->audits) return false;
  self->audits--;
  dsm_digest_audit_step(call, group);
  self->audit_ns += (dsm_os_monotonic_ns() - now_ns) * AUDIT_SHARE;
  return true;
}

bool dsm_background_repair_step(dsm_space *space, const dsm_group *group,
                                dsm_background_repair *self, uint32_t *wait_us) {
  dsm_call call = dsm_call_make(space, REPAIR_WAIT_MS);
  uint64_t now_ns = dsm_os_monotonic_ns();
  if (!self->audit_ns) self->audit_ns = now_ns;
  for (unsigned replica = 0; self->resync.phase == DSM_RECONCILE_DONE &&
                             now_ns >= self->resync_due_ns && replica < group->replica_count;
       replica++)
    if (dsm_reconcile_start_resync(&call, group, replica, false, &self->resync))
      self->resync_ns = now_ns;
  if (self->round.phase == DSM_RECONCILE_DONE && dsm_reconcile_claim_round(group, now_ns)) {
    dsm_reconcile_start_round(&self->round, false);
    self->audits = AUDIT_BLOCKS;
  }
  bool progress = audit(&call, group, self, now_ns);
  progress |= step(&call, group, self, &self->resync, wait_us);
  progress |= step(&call, group, self, &self->round, wait_us);
  return progress;
}

void dsm_background_repair_stop(dsm_background_repair *self) {
  dsm_reconcile_stop(&self->resync);
  dsm_reconcile_stop(&self->round);
}
