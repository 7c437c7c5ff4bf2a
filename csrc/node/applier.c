/* The applier's main loop, which visits all consensus regions in rounds. */
#include "applier.h"

#include <stdlib.h>

#include "../mem/region_record.h"
#include "../replica/digest.h"
#include "../replica/follow.h"
#include "../replica/link.h"
#include "../replica/request.h"
#include "../replica/tombstones.h"
#include "../replica/wake.h"
#include "background.h"
#include "background_repair.h"

#define BATCH 128u /* records applied under one hold of a replica's lock */
#define GRACE_US 20000u
#define IDLE_US 10000000u
#define COLLECT_NS 1000000000ull

/* Work that was pending at the latest check. */
typedef struct backlog {
  uint64_t position, since_ns; /* since_ns 0: there was none */
} backlog;

typedef struct watched_group {
  dsm_group group;
  dsm_tombstones tombstones;
  dsm_background_repair repair;
  backlog requests, replicas[DSM_GROUP_SIZE_MAX];
} watched_group;

struct dsm_applier {
  dsm_cluster *cluster;
  dsm_background background;
  dsm_atomic_u32 serves;
  watched_group *groups;
  uint32_t count;
  uint64_t regions; /* regions already checked for a protocol */
  uint64_t collect_ns;
  uint32_t wait_us; /* time until the next round */
};

static void find_groups(dsm_applier *self) {
  dsm_call call = dsm_call_make(&self->cluster->space, DSM_LOCK_SLICE_MS);
  uint64_t count;
  if (dsm_region_count(&call, &count) != DSM_OK) return;
  for (; self->regions < count; self->regions++) {
    const dsm_region_shm *record = dsm_region_record(call.space, (uint32_t)self->regions);
    if (!record || record->protocol == DSM_PROTOCOL_DIRECT) continue;
    watched_group *groups = realloc(self->groups, (self->count + 1) * sizeof *groups);
    if (!groups) return;
    self->groups = groups;
    groups[self->count] = (watched_group){0};
    if (dsm_group_open(&call, (uint16_t)self->regions, &groups[self->count].group) != DSM_OK)
      return;
    self->count++;
  }
}

/* Whether pending work has stayed at one position for so long that no client is doing it. */
static bool is_abandoned(dsm_applier *self, backlog *work, bool pending, uint64_t position) {
  uint64_t now_ns = dsm_os_monotonic_ns();
  if (!pending || !work->since_ns || work->position != position)
    *work = (backlog){position, pending ? now_ns : 0};
  if (!pending) return false;
  if (self->wait_us > GRACE_US) self->wait_us = GRACE_US;
  /* Behind an emulated link a member learns of a decision after the client has returned. */
  return now_ns - work->since_ns >= GRACE_US * 1000ull || !dsm_links_clean(&self->cluster->space);
}

static void complete_replica(dsm_applier *self, watched_group *watched, unsigned replica,
                             uint64_t tail) {
  const dsm_group *group = &watched->group;
  dsm_call call = dsm_call_make(&self->cluster->space, 0);
  backlog *work = &watched->replicas[replica];
  uint64_t position;
  if (dsm_replica_position(&call, group, replica, 0, &position) != DSM_OK) return;
  bool pending = position != tail || !dsm_replica_is_usable(call.space, &group->replicas[replica]);
  if (!is_abandoned(self, work, pending, position)) return;
  dsm_follow some = {.limit = BATCH, .due_ns = UINT64_MAX};
  dsm_background_follow(&call, group, replica, &watched->repair, &some);
  if (some.applied < BATCH) return;
  work->position += BATCH; /* this thread's progress does not restart the grace period */
  self->wait_us = 0;
}

static void complete_group(dsm_applier *self, watched_group *watched, bool collect) {
  const dsm_group *group = &watched->group;
  dsm_call call = dsm_call_make(&self->cluster->space, 0);
  uint64_t tail;
  if (dsm_oplog_tail(&call, &group->logs[0], &tail) != DSM_OK) return;
  if (is_abandoned(self, &watched->requests, dsm_requests_pending(call.space, group), tail)) {
    dsm_call waiting_call = dsm_call_make(call.space, 1);
    dsm_requests_advance(&waiting_call, group);
    dsm_oplog_tail(&call, &group->logs[0], &tail);
  }
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    complete_replica(self, watched, replica, tail);
    if (!dsm_digest_complete(&group->replicas[replica]) &&
        dsm_digest_rebuild_step(&call, group, replica) == DSM_OK)
      self->wait_us = 0;
  }
  if (dsm_background_repair_step(call.space, group, &watched->repair, &self->wait_us))
    self->wait_us = 0;
  dsm_tombstones_step(&call, group, &watched->tombstones, collect);
}

static void run(void *argument) {
  dsm_applier *self = argument;
  dsm_os_semaphore_shm *semaphore = &dsm_space_control(&self->cluster->space)->applier_semaphore;
  for (;;) {
    uint32_t heard = dsm_background_listen(&self->background);
    if (dsm_background_stopping(&self->background)) return;
    if (!dsm_load_acquire_u32(&self->serves)) {
      dsm_background_sleep(&self->background, heard, IDLE_US);
      continue;
    }
    uint64_t now_ns = dsm_os_monotonic_ns();
    bool collect = now_ns >= self->collect_ns;
    if (collect) self->collect_ns = now_ns + COLLECT_NS;
    self->wait_us = DSM_RECHECK_US;
    find_groups(self);
    for (uint32_t i = 0; i < self->count && dsm_cluster_running(self->cluster); i++)
      complete_group(self, &self->groups[i], collect);
    dsm_os_semaphore_wait(semaphore, self->wait_us);
  }
}

dsm_applier *dsm_applier_open(dsm_cluster *cluster) {
  dsm_applier *self = calloc(1, sizeof *self);
  if (!self) return NULL;
  self->cluster = cluster;
  if (dsm_background_start(&self->background, run, self) == DSM_OK) return self;
  free(self);
  return NULL;
}

void dsm_applier_serves(dsm_applier *self, bool serves) {
  if (dsm_exchange_acq_rel_u32(&self->serves, serves) != serves)
    dsm_background_ring(&self->background);
}

void dsm_applier_close(dsm_applier *self) {
  if (!self) return;
  dsm_store_release_u32(&self->background.stop, 1);
  dsm_applier_wake(&self->cluster->space);
  dsm_background_stop(&self->background);
  for (uint32_t i = 0; i < self->count; i++) dsm_background_repair_stop(&self->groups[i].repair);
  free(self->groups);
  free(self);
}
