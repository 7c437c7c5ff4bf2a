/* Applies records in rounds over all groups, until none is left to apply. */
#include "follower.h"

#include <stdlib.h>

#include "../replica/digest.h"
#include "../replica/tombstones.h"
#include "../replica/follow.h"
#include "../replica/wake.h"
#include "../mem/region_record.h"
#include "background.h"
#include "background_repair.h"

#define BATCH 128u      /* records applied under one hold of a replica's lock */
#define SPIN_ROUNDS 400 /* about 20 microseconds, so that a busy writer need not wake anyone */
#define SLEEP_US DSM_RECHECK_US
#define IDLE_SLEEP_US 10000000u
#define BUSY_US 200u  /* retry delay for a locked replica */
#define HELD_US 5000u /* retry delay for a replica blocked by a cut link or a full store */
#define CLOSE_US 100u
#define TIDY_NS 1000000000ull
#define REBUILD_WAIT_MS 1u /* lock wait, so that a busy writer cannot starve a rebuild */

typedef struct followed {
  dsm_group group;
  dsm_tombstones tombstones;
  dsm_background_repair repair;
  uint64_t rebuild_ns; /* no rebuild is tried before this time */
} followed;

struct dsm_follower {
  dsm_cluster *cluster;
  dsm_background background;
  dsm_atomic_u32 running; /* 1 while the thread may sleep on the semaphore */
  followed *groups;
  uint32_t count, capacity;
  uint64_t regions; /* regions already checked */
  uint64_t tidy_ns;
};

/* Opens the groups of newly created regions. */
static void find_groups(dsm_follower *self) {
  dsm_call call = dsm_call_make(&self->cluster->space, DSM_LOCK_SLICE_MS);
  uint64_t count;
  if (dsm_region_count(&call, &count) != DSM_OK) return;
  for (; self->regions < count; self->regions++) {
    const dsm_region_shm *record = dsm_region_record(call.space, (uint32_t)self->regions);
    /* Nodes are the members of consensus regions, and must hold none of their locks (applier.h). */
    if (!record || record->level == DSM_LEVEL_STRONG || record->protocol != DSM_PROTOCOL_DIRECT)
      continue;
    if (self->count == self->capacity) {
      uint32_t capacity = self->capacity ? self->capacity * 2 : 4;
      followed *groups = realloc(self->groups, capacity * sizeof *groups);
      if (!groups) return;
      self->groups = groups;
      self->capacity = capacity;
    }
    followed *next = &self->groups[self->count];
    *next = (followed){0};
    if (dsm_group_open(&call, (uint16_t)self->regions, &next->group) != DSM_OK) return;
    self->count++;
  }
}

/* Whether the replica lacks records or needs a repair. Takes no lock. */
static bool is_behind(dsm_call *call, const dsm_group *group, unsigned replica) {
  if (!dsm_replica_is_usable(call->space, &group->replicas[replica])) return true;
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t tail, position;
    if (dsm_oplog_tail(call, &group->logs[log], &tail) == DSM_OK &&
        dsm_replica_position(call, group, replica, log, &position) == DSM_OK && position != tail)
      return true;
  }
  return false;
}

/* Applies records to all replicas. Lowers *wait_us if one should be checked again sooner. */
static bool follow(dsm_follower *self, uint32_t *wait_us) {
  bool progress = false;
  for (uint32_t i = 0; i < self->count; i++) {
    const dsm_group *group = &self->groups[i].group;
    for (unsigned replica = 0; replica < group->replica_count; replica++) {
      dsm_call call = dsm_call_make(&self->cluster->space, 0);
      if (!is_behind(&call, group, replica)) continue;
      dsm_follow some = {.limit = BATCH, .due_ns = UINT64_MAX, .may_wait = true};
      dsm_status status =
          dsm_background_follow(&call, group, replica, &self->groups[i].repair, &some);
      progress |= some.applied > 0;
      if (status == DSM_LOCK_TIMEOUT && *wait_us > BUSY_US) *wait_us = BUSY_US;
      if ((status != DSM_OK || some.behind) && *wait_us > HELD_US) *wait_us = HELD_US;
      dsm_wake_by(some.due_ns, wait_us);
    }
  }
  return progress;
}

/* Only the follower at the replica's node rebuilds its digest in advance. */
static bool rebuild(dsm_call *call, followed *self, uint64_t now_ns) {
  const dsm_group *group = &self->group;
  for (unsigned replica = 0; now_ns >= self->rebuild_ns && replica < group->replica_count;
       replica++) {
    if (dsm_digest_complete(&group->replicas[replica]) ||
        dsm_group_driver(call->space, group, replica) + 1 != call->space->participant)
      continue;
    if (dsm_digest_rebuild_step(call, group, replica) == DSM_OK) return true;
    self->rebuild_ns = now_ns + HELD_US * 1000ull;
  }
  return false;
}

/* One step of anti-entropy in each group that needs one. True if more can be done at once. */
static bool repair(dsm_follower *self, uint32_t *wait_us) {
  bool progress = false;
  for (uint32_t i = 0; i < self->count; i++) {
    followed *next = &self->groups[i];
    dsm_call call = dsm_call_make(&self->cluster->space, REBUILD_WAIT_MS);
    progress |= rebuild(&call, next, dsm_os_monotonic_ns());
    progress |= dsm_background_repair_step(call.space, &next->group, &next->repair, wait_us);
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

/* Whether a write arrives within the time that sleeping and waking would take. */
static bool write_arrives_soon(dsm_follower *self) {
  for (int round = 0; round < SPIN_ROUNDS; round++) {
    const dsm_group *group = &self->groups[(uint32_t)round % self->count].group;
    dsm_call call = dsm_call_make(&self->cluster->space, 0);
    for (unsigned replica = 0; replica < group->replica_count; replica++)
      if (is_behind(&call, group, replica)) return true;
    dsm_cpu_relax();
  }
  return false;
}

static void run(void *argument) {
  dsm_follower *self = argument;
  const dsm_space *space = &self->cluster->space;
  bool applied = false;
  dsm_store_relaxed_u32(&self->running, 1);
  dsm_fence_seq_cst(); /* either this thread sees `stop`, or the closer sees `running` */
  while (!dsm_background_stopping(&self->background)) {
    uint32_t wait_us = SLEEP_US;
    bool was_busy = applied;
    find_groups(self);
    applied = dsm_cluster_running(self->cluster) && follow(self, &wait_us);
    uint32_t repair_us = IDLE_SLEEP_US;
    bool repaired = dsm_cluster_running(self->cluster) && repair(self, &repair_us);
    if (applied) continue;
    tidy(self);
    if (repaired) continue;
    if (was_busy && wait_us == SLEEP_US && write_arrives_soon(self)) continue;
    dsm_followers_rest(space);
    wait_us = self->count ? SLEEP_US : IDLE_SLEEP_US;
    if (repair_us < wait_us) wait_us = repair_us;
    applied = dsm_cluster_running(self->cluster) && follow(self, &wait_us);
    if (applied) continue;
    if (!dsm_background_stopping(&self->background)) dsm_followers_sleep(space, wait_us);
  }
  dsm_store_release_u32(&self->running, 0);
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
  dsm_fence_seq_cst();
  while (dsm_load_acquire_u32(&self->running)) { /* a post may wake another node's follower */
    dsm_followers_post(&self->cluster->space);
    dsm_os_pause(CLOSE_US);
  }
  dsm_background_stop(&self->background);
  for (uint32_t i = 0; i < self->count; i++) dsm_background_repair_stop(&self->groups[i].repair);
  free(self->groups);
  free(self);
}
