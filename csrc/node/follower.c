/* Round after round over all groups, for as long as there is something to be applied. */
#include "follower.h"

#include <stdlib.h>

#include "../replica/anti_entropy.h"
#include "../replica/digest.h"
#include "../replica/tombstones.h"
#include "../replica/follow.h"
#include "../replica/wake.h"
#include "../mem/region_record.h"
#include "background.h"

#define BATCH 128u      /* records applied under one hold of a seat's lock */
#define SPIN_ROUNDS 400 /* about twenty microseconds: a writer that goes on wakes nobody */
#define NAP_US DSM_RECHECK_US
#define LONG_NAP_US 10000000u
#define BUSY_US 200u  /* until a seat that is in use is looked at again */
#define HELD_US 5000u /* … and one that a cut link, or a full store, holds back */
#define CLOSE_US 100u
#define TIDY_NS 1000000000ull
#define REPAIR_WAIT_MS 1u        /* for a lock, so that a busy writer cannot starve a repair */
#define STALLED_NS 2000000000ull /* a repair that fails for so long is given up */
#define AUDIT_SHARE 2000u        /* audits take one part in so many of the time */
#define AUDIT_BLOCKS 64u         /* at most, after each round */

typedef struct followed {
  dsm_group group;
  dsm_tombstones tombstones;
  dsm_repair_run resync, round;
  uint64_t failing_ns[2]; /* since when the steps of those two fail; 0: they do not */
  uint64_t rebuild_ns;    /* no rebuild is tried before this time */
  uint64_t audit_ns;      /* the time that audits have used up so far */
  uint32_t audits;        /* blocks still to be audited after the latest round */
} followed;

struct dsm_follower {
  dsm_cluster *cluster;
  dsm_background background;
  dsm_atomic_u32 exited;
  followed *groups;
  uint32_t count, room;
  uint64_t regions; /* of them that were looked at */
  uint64_t tidy_ns;
};

/* Opens the groups of regions that have come since. */
static void find_groups(dsm_follower *self) {
  dsm_call call = dsm_call_make(&self->cluster->space, DSM_LOCK_SLICE_MS);
  uint64_t count;
  if (dsm_region_count(&call, &count) != DSM_OK) return;
  for (; self->regions < count; self->regions++) {
    const dsm_region_shm *record = dsm_region_record(call.space, (uint32_t)self->regions);
    /* Nodes are the members of consensus regions, and must hold none of their locks (applier.h). */
    if (!record || record->level == DSM_LEVEL_STRONG || record->protocol != DSM_PROTOCOL_DIRECT)
      continue;
    if (self->count == self->room) {
      uint32_t room = self->room ? self->room * 2 : 4;
      followed *groups = realloc(self->groups, room * sizeof *groups);
      if (!groups) return;
      self->groups = groups;
      self->room = room;
    }
    followed *next = &self->groups[self->count];
    *next = (followed){.audit_ns = dsm_os_monotonic_ns()};
    if (dsm_group_open(&call, (uint16_t)self->regions, &next->group) != DSM_OK) return;
    self->count++;
  }
}

/* Without any lock: whether the seat has everything. */
static bool is_behind(dsm_call *call, const dsm_group *group, unsigned seat) {
  if (!dsm_seat_is_whole(call->space, &group->seats[seat])) return true;
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t tail, position;
    if (dsm_oplog_tail(call, &group->logs[log], &tail) == DSM_OK &&
        dsm_seat_position(call, group, seat, log, &position) == DSM_OK && position != tail)
      return true;
  }
  return false;
}

static void wake_by(uint64_t due_ns, uint32_t *wait_us) {
  if (due_ns == UINT64_MAX) return;
  uint64_t now_ns = dsm_os_monotonic_ns();
  uint64_t due_us = due_ns > now_ns ? (due_ns - now_ns) / 1000 + 1 : 1;
  if (due_us < *wait_us) *wait_us = (uint32_t)due_us;
}

/* *wait_us: how long until it is worth to look again, if that is sooner than what stands there. */
static bool follow(dsm_follower *self, uint32_t *wait_us) {
  bool progress = false;
  for (uint32_t i = 0; i < self->count; i++) {
    const dsm_group *group = &self->groups[i].group;
    for (unsigned seat = 0; seat < group->seat_count; seat++) {
      dsm_call call = dsm_call_make(&self->cluster->space, 0);
      if (!is_behind(&call, group, seat)) continue;
      dsm_follow some = {.limit = BATCH, .due_ns = UINT64_MAX, .patient = true};
      dsm_status status = dsm_seat_follow(&call, group, seat, &some);
      progress |= some.applied > 0;
      if (status == DSM_LOCK_TIMEOUT && *wait_us > BUSY_US) *wait_us = BUSY_US;
      if ((status != DSM_OK || some.behind) && *wait_us > HELD_US) *wait_us = HELD_US;
      wake_by(some.due_ns, wait_us);
    }
  }
  return progress;
}

static bool step(dsm_call *call, const dsm_group *group, dsm_repair_run *run, uint64_t *failing_ns,
                 uint32_t *wait_us) {
  if (run->phase == DSM_REPAIR_DONE) return false;
  dsm_status status = dsm_repair_step(call, group, run);
  bool failed = status != DSM_OK && run->due_ns == UINT64_MAX;
  if (!failed) {
    *failing_ns = 0;
  } else if (!*failing_ns) {
    *failing_ns = dsm_os_monotonic_ns();
  } else if (dsm_os_monotonic_ns() - *failing_ns > STALLED_NS) {
    dsm_repair_stop(run);
    *failing_ns = 0;
  }
  if (status != DSM_OK && *wait_us > HELD_US) *wait_us = HELD_US;
  wake_by(run->due_ns, wait_us);
  return status == DSM_OK;
}

/* Only the follower at the seat's node rebuilds its digest ahead of need. */
static bool rebuild(dsm_call *call, followed *self, uint64_t now_ns) {
  const dsm_group *group = &self->group;
  for (unsigned seat = 0; now_ns >= self->rebuild_ns && seat < group->seat_count; seat++) {
    if (dsm_digest_complete(&group->seats[seat]) ||
        dsm_group_driver(call->space, group, seat) + 1 != call->space->participant)
      continue;
    if (dsm_digest_rebuild_step(call, group, seat) == DSM_OK) return true;
    self->rebuild_ns = now_ns + HELD_US * 1000ull;
  }
  return false;
}

static bool audit(dsm_call *call, followed *self, uint64_t now_ns) {
  if (self->audit_ns > now_ns) self->audits = 0;
  if (!self->audits) return false;
  self->audits--;
  dsm_digest_audit_step(call, &self->group);
  self->audit_ns += (dsm_os_monotonic_ns() - now_ns) * AUDIT_SHARE;
  return true;
}

/* One step of anti-entropy in each group that needs one. True if more can be done at once. */
static bool repair(dsm_follower *self, uint32_t *wait_us) {
  bool progress = false;
  for (uint32_t i = 0; i < self->count; i++) {
    followed *next = &self->groups[i];
    const dsm_group *group = &next->group;
    dsm_call call = dsm_call_make(&self->cluster->space, REPAIR_WAIT_MS);
    uint64_t now_ns = dsm_os_monotonic_ns();
    for (unsigned seat = 0; next->resync.phase == DSM_REPAIR_DONE && seat < group->seat_count;
         seat++)
      dsm_repair_start_resync(&call, group, seat, false, &next->resync);
    if (next->round.phase == DSM_REPAIR_DONE && dsm_repair_claim_round(group, now_ns)) {
      dsm_repair_start_round(&next->round, false);
      next->audits = AUDIT_BLOCKS;
    }
    progress |= audit(&call, next, now_ns);
    progress |= rebuild(&call, next, now_ns);
    progress |= step(&call, group, &next->resync, &next->failing_ns[0], wait_us);
    progress |= step(&call, group, &next->round, &next->failing_ns[1], wait_us);
  }
  return progress;
}

static void tidy(dsm_follower *self) {
  uint64_t now_ns = dsm_os_monotonic_ns();
  bool all = now_ns >= self->tidy_ns;
  if (all) self->tidy_ns = now_ns + TIDY_NS;
  for (uint32_t i = 0; i < self->count; i++) {
    dsm_call call = dsm_call_make(&self->cluster->space, 0);
    dsm_tombstones_step(&call, &self->groups[i].group, &self->groups[i].tombstones, all);
  }
}

/* Whether somebody writes within the time that it would take to fall asleep and be woken. */
static bool writers_go_on(dsm_follower *self) {
  for (int round = 0; round < SPIN_ROUNDS; round++) {
    const dsm_group *group = &self->groups[(uint32_t)round % self->count].group;
    dsm_call call = dsm_call_make(&self->cluster->space, 0);
    for (unsigned seat = 0; seat < group->seat_count; seat++)
      if (is_behind(&call, group, seat)) return true;
    dsm_cpu_relax();
  }
  return false;
}

static void run(void *argument) {
  dsm_follower *self = argument;
  const dsm_space *space = &self->cluster->space;
  bool applied = false;
  while (!dsm_background_stopping(&self->background)) {
    uint32_t wait_us = NAP_US;
    bool was_busy = applied;
    find_groups(self);
    applied = dsm_cluster_running(self->cluster) && follow(self, &wait_us);
    uint32_t repair_us = LONG_NAP_US;
    bool repaired = dsm_cluster_running(self->cluster) && repair(self, &repair_us);
    if (applied) continue;
    tidy(self);
    if (repaired) continue;
    if (was_busy && wait_us == NAP_US && writers_go_on(self)) continue;
    dsm_followers_rest(space);
    wait_us = self->count ? NAP_US : LONG_NAP_US;
    if (repair_us < wait_us) wait_us = repair_us;
    applied = dsm_cluster_running(self->cluster) && follow(self, &wait_us);
    if (applied) continue;
    if (!dsm_background_stopping(&self->background)) dsm_followers_sleep(space, wait_us);
  }
  dsm_store_release_u32(&self->exited, 1);
}

dsm_follower *dsm_follower_open(dsm_cluster *cluster) {
  dsm_follower *self = calloc(1, sizeof *self);
  if (!self) return NULL;
  self->cluster = cluster;
  if (dsm_background_start(&self->background, run, self) == DSM_OK) return self;
  free(self);
  return NULL;
}

void dsm_follower_close(dsm_follower *self) {
  if (!self) return;
  dsm_store_release_u32(&self->background.stop, 1);
  while (!dsm_load_acquire_u32(&self->exited)) { /* a post may wake another node's follower */
    dsm_followers_post(&self->cluster->space);
    dsm_os_pause(CLOSE_US);
  }
  dsm_background_stop(&self->background);
  for (uint32_t i = 0; i < self->count; i++) {
    dsm_repair_stop(&self->groups[i].resync);
    dsm_repair_stop(&self->groups[i].round);
  }
  free(self->groups);
  free(self);
}
