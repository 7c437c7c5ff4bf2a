/* The main loop of the service thread. */
#include "service.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/user.h"
#include "applier.h"
#include "integrity_worker.h"
#include "background_worker.h"
#include "driver.h"
#include "follower.h"
#include "coordinator.h"
#include "registry.h"
#include "report.h"
#include "spawner.h"

#define PUBLISH_WAIT_MS 1u
#define ABANDONMENT_CHECK_ROUNDS 10u

struct dsm_service {
  dsm_cluster *cluster;
  int node; /* or -1 */
  int stopping;
  bool stop_signaled;
  uint64_t period_ns, check_at_ns;
  dsm_os_thread *thread;
  dsm_background_worker *worker;
  dsm_integrity_worker *integrity;
  dsm_follower *follower; /* nodes only */
  dsm_driver *drivers[2]; /* nodes only, once there is a consensus region; [1] is for Python */
  uint64_t regions[2];    /* regions that each driver has checked */
  dsm_applier *applier;   /* coordinator only, once there is a consensus region */
  uint64_t checked[2];    /* regions already checked for a protocol */
  dsm_liveness *liveness;
  dsm_watch watch;
};

static dsm_call short_call(const struct dsm_service *self) {
  return dsm_call_make(&self->cluster->space, PUBLISH_WAIT_MS);
}

static void handle_death(void *context, uint32_t participant, uint32_t incarnation,
                         dsm_ending ending, uint64_t noticed_ns) {
  struct dsm_service *self = context;
  dsm_call call = short_call(self);
  /* If the ring is busy, the background worker records the event. */
  dsm_report_death(&call, participant, incarnation, noticed_ns);
  DSM_CRASH_POINT("service.reported");
  if (ending == DSM_ENDING_OVER) dsm_background_worker_reap(self->worker, participant);
}

static void send_heartbeat(struct dsm_service *self, uint64_t now_ns) {
  dsm_space *space = &self->cluster->space;
  dsm_participant_shm *slot = dsm_space_participant(space, space->participant);
  dsm_store_relaxed_u64(&slot->heartbeat_ns, now_ns);
  if (dsm_load_relaxed_u32(&slot->beating) != 1) dsm_store_release_u32(&slot->beating, 1);
}

static void run_applier(struct dsm_service *self, bool serves) {
  for (unsigned custom = 0; serves && !self->applier && custom < 2; custom++)
    if (dsm_driver_wanted(&self->cluster->space, custom, &self->checked[custom]))
      self->applier = dsm_applier_open(self->cluster);
  if (self->applier) dsm_applier_serves(self->applier, serves);
}

/* All processes wake at the same instants, which costs much less CPU time than separate wakeups. */
static void schedule_check(struct dsm_service *self, uint64_t now_ns) {
  self->check_at_ns = now_ns - now_ns % self->period_ns + self->period_ns;
}

static void check_peers(struct dsm_service *self, uint64_t now_ns) {
  dsm_space *space = &self->cluster->space;
  dsm_call call = short_call(self);
  schedule_check(self, now_ns);
  dsm_header_guard_check(&self->cluster->guard, space);
  dsm_user_serve_request(space);
  dsm_liveness_evaluate(self->liveness, space, now_ns);
  if (dsm_node_coordinator_evaluates(space, self->liveness))
    dsm_node_coordinator_evaluate(&call, self->liveness, &self->watch);
  else
    dsm_node_clear_suspicions(&call);
  bool serves = dsm_node_coordinator_serves(space, self->liveness);
  dsm_background_worker_tick(self->worker, serves);
  dsm_integrity_worker_tick(self->integrity, serves);
  run_applier(self, serves);
}

static void replace(struct dsm_service *self, uint64_t now_ns) {
  dsm_space *space = &self->cluster->space;
  if (self->node < 0 || !dsm_cluster_running(self->cluster) ||
      !dsm_node_coordinator_serves(space, self->liveness))
    return;
  dsm_call call = short_call(self);
  dsm_spawner_replace(&call, self->cluster, now_ns);
}

/* The creator of a consensus region wakes this thread (registry.h). */
static void drive(struct dsm_service *self) {
  for (unsigned custom = 0; custom < 2; custom++)
    while (self->node >= 0 &&
           dsm_driver_wanted(&self->cluster->space, custom, &self->regions[custom])) {
      if (!self->drivers[custom])
        self->drivers[custom] = dsm_driver_open(self->cluster, (unsigned)self->node, custom);
      if (!self->drivers[custom]) break;
      dsm_driver_wake(self->drivers[custom]);
      self->regions[custom]++;
    }
}

static bool wait_for_input(struct dsm_service *self) {
  uint64_t now_ns = dsm_os_monotonic_ns();
  uint64_t left_ns = self->check_at_ns > now_ns ? self->check_at_ns - now_ns : 0;
  uint32_t wait_ms = (uint32_t)((left_ns + 999999) / 1000000);
  return dsm_watch_wait(&self->watch, &self->cluster->space, wait_ms, handle_death, self);
}

/* A node that has left exits by itself if there is no owner to stop it. */
static bool must_exit(const struct dsm_service *self) {
  dsm_space *space = &self->cluster->space;
  dsm_call call = dsm_call_make(space, 0);
  return self->node >= 0 && dsm_nodes_has_left(&call, (unsigned)self->node) &&
         dsm_load_acquire_u32(&dsm_space_participant(space, 0)->kind) != DSM_PARTICIPANT_OWNER;
}

static void signal_stop(struct dsm_service *self, bool due) {
  if (due && !self->stop_signaled) {
    self->stop_signaled = true;
    dsm_os_event_set(self->stopping);
  }
  /* Python code may be asleep on the mailbox, and must learn that no more tasks will come. */
  if (self->stop_signaled && self->node >= 0) {
    dsm_wakeup_shm *wakeup =
        &dsm_space_mailboxes(&self->cluster->space)->workers[self->node].wakeup;
    dsm_wakeup_signal(wakeup);
    dsm_wakeup_signal_second(wakeup);
  }
}

/* Whether neither the owner nor a node is left to stop the cluster. */
static bool is_abandoned(const dsm_space *space) {
  dsm_os_process process;
  for (uint32_t i = 0; i <= DSM_NODES_MAX; i++)
    if (dsm_space_living(space, i, &process)) return false;
  return true;
}

/* A worker without a segment watches no other process, so its idle cost is constant. */
static void run_storeless(void *argument) {
  struct dsm_service *self = argument;
  dsm_space *space = &self->cluster->space;
  uint32_t round = 0;
  do {
    uint64_t now_ns = dsm_os_monotonic_ns();
    schedule_check(self, now_ns);
    send_heartbeat(self, now_ns);
    dsm_header_guard_check(&self->cluster->guard, space);
    if (++round % ABANDONMENT_CHECK_ROUNDS == 0 && is_abandoned(space))
      dsm_cluster_stop(self->cluster);
    signal_stop(self, dsm_cluster_stopping(self->cluster));
  } while (wait_for_input(self));
}

static void run(void *argument) {
  struct dsm_service *self = argument;
  dsm_space *space = &self->cluster->space;
  dsm_os_thread_prompt();
  dsm_registry_announce_thread(space, 0);
  dsm_registry_wake(space);
  do {
    uint64_t now_ns = dsm_os_monotonic_ns();
    send_heartbeat(self, now_ns);
    dsm_watch_refresh(&self->watch, space, handle_death, self);
    if (now_ns >= self->check_at_ns) check_peers(self, now_ns);
    replace(self, now_ns);
    drive(self);
    signal_stop(self, dsm_cluster_stopping(self->cluster) || must_exit(self));
  } while (wait_for_input(self));
  dsm_registry_withdraw_thread(space, 0);
}

static void dispose(struct dsm_service *self) {
  for (unsigned custom = 0; custom < 2; custom++) dsm_driver_close(self->drivers[custom]);
  dsm_follower_close(self->follower);
  dsm_applier_close(self->applier);
  dsm_integrity_worker_close(self->integrity);
  dsm_background_worker_close(self->worker);
  dsm_watch_close(&self->watch);
  dsm_liveness_close(self->liveness);
  dsm_os_close(self->stopping);
  free(self);
}

/* Starts what a process needs to take part in failure detection and storage. */
static bool open_helpers(struct dsm_service *self) {
  self->liveness = dsm_liveness_open(&self->cluster->space, dsm_os_monotonic_ns());
  self->worker = dsm_background_worker_open(self->cluster, self->node);
  self->integrity = dsm_integrity_worker_open(self->cluster, self->node);
  if (self->node >= 0) self->follower = dsm_follower_open(self->cluster);
  return self->liveness && self->worker && self->integrity && (self->node < 0 || self->follower);
}

dsm_status dsm_service_start(dsm_cluster *cluster, int node, int *stopping) {
  struct dsm_service *self = calloc(1, sizeof *self);
  if (!self) return DSM_OS;
  dsm_space *space = &cluster->space;
  self->cluster = cluster;
  self->node = node;
  self->period_ns = (uint64_t)space->config.detection.heartbeat_ms * 1000000u;
  self->stopping = dsm_os_event_open();
  dsm_status status = dsm_watch_open(&self->watch, space);
  bool storeless = dsm_space_storeless(space, node);
  if (self->stopping < 0 || (!storeless && !open_helpers(self))) status = DSM_OS;
  /* Heartbeats are expected from now on, even if the thread never gets to run. */
  if (status == DSM_OK) send_heartbeat(self, dsm_os_monotonic_ns());
  if (status == DSM_OK)
    status = dsm_os_thread_start(storeless ? run_storeless : run, self, &self->thread);
  if (status != DSM_OK) {
    dispose(self);
    return status;
  }
  cluster->service = self;
  if (stopping) *stopping = self->stopping;
  return DSM_OK;
}

void dsm_service_stop(dsm_cluster *cluster) {
  struct dsm_service *self = cluster->service;
  if (!self || dsm_cluster_forked(cluster)) return;
  cluster->service = NULL;
  dsm_os_event_set(self->watch.stop);
  dsm_os_thread_join(self->thread);
  dispose(self);
}
