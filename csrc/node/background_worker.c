/* The background worker's jobs, and the functions that request them. */
#include "background_worker.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../channel/channel.h"
#include "../mem/nodes.h"
#include "../object/decay.h"
#include "../stripe/fill_checksum.h"
#include "background.h"
#include "balance.h"
#include "lifetime.h"
#include "registry.h"

/* A fallback for a lost wake-up. The thread is normally woken explicitly. */
#define IDLE_SLEEP_US 10000000u
#define BALANCE_WAIT_MS DSM_LOCK_SLICE_MS /* wait for a busy stripe before trying another */
#define SWEEP_BATCHES 16u                 /* of messages, between two checks for other work */
#define WORDS ((DSM_PARTICIPANTS_MAX + 63) / 64)

struct dsm_background_worker {
  dsm_cluster *cluster;
  int node; /* or -1 */
  dsm_background background;
  dsm_atomic_u32 orphaned;
  dsm_atomic_u32 serving; /* 1: this process does the cluster's background work */
  dsm_balancer balancer;
  uint32_t sweep_cursor;
  dsm_atomic_u64 sweep_at_ns; /* when to check the next channels for expiry */
  dsm_atomic_u64 dead[WORDS]; /* participants to be reaped */
};

static bool has_lost_owner(const dsm_background_worker *self) {
  const dsm_space *space = &self->cluster->space;
  return dsm_load_relaxed_u32(&self->orphaned) == 0 &&
         dsm_load_acquire_u32(&dsm_space_participant(space, 0)->kind) == DSM_PARTICIPANT_DEAD &&
         dsm_lifetime_owner_ended(self->cluster);
}

/* It may wait, so the service thread must not call it. */
static bool orphan(const dsm_background_worker *self) {
  if (!has_lost_owner(self)) return false;
  dsm_lifetime_await_release(self->cluster);
  return dsm_lifetime_orphaned(self->cluster);
}

/* Runs once per process instead of once per cluster, because the first process may die midway. The
 * name may belong to a newer cluster by then, so only this cluster's segments are unlinked. */
static void end_cluster(dsm_background_worker *self) {
  dsm_store_relaxed_u32(&self->orphaned, 1);
  dsm_cluster_stop(self->cluster);
  dsm_cluster_unlink_own(self->cluster);
}

/* Whether this node must end a cluster that has been unused for long enough. */
static bool lifetime_expired(const dsm_background_worker *self) {
  return self->node >= 0 && dsm_load_relaxed_u32(&self->orphaned) == 0 &&
         dsm_load_acquire_u32(&self->serving) && dsm_lifetime_over(self->cluster);
}

/* Whether the slot still holds a process that has exited. */
static bool unreaped(const dsm_space *space, uint32_t participant) {
  uint32_t kind = dsm_load_acquire_u32(&dsm_space_participant(space, participant)->kind);
  return kind != DSM_PARTICIPANT_FREE && kind != DSM_PARTICIPANT_DEAD &&
         dsm_registry_ended(space, participant);
}

static void reap(dsm_background_worker *self, uint32_t participant) {
  dsm_space *space = &self->cluster->space;
  dsm_call call = dsm_call_make(space, DSM_LOCK_SLICE_MS);
  bool retired = false;
  dsm_registry_retire(&call, participant, &retired);
  DSM_CRASH_POINT("worker.retired");
  /* Make the senders check their tasks. The owner does so even if another process retired the
   * node. */
  if (participant < space->layout.clients_first && (retired || self->node < 0))
    dsm_mailboxes_notify(dsm_space_mailboxes(space));
  if (unreaped(space, participant))
    dsm_fetch_or_acq_rel_u64(&self->dead[participant / 64], 1ull << (participant % 64));
}

static bool sweep_due(const dsm_background_worker *self) {
  return dsm_os_monotonic_ns() >= dsm_load_relaxed_u64(&self->sweep_at_ns);
}

/* Returns true if expired channels remain. */
static bool sweep_channels(dsm_background_worker *self) {
  if (!sweep_due(self)) return false;
  if (dsm_channels_sweep(&self->cluster->space, &self->sweep_cursor, DSM_CHANNEL_SWEEP_RECORDS,
                         SWEEP_BATCHES))
    return true;
  dsm_store_relaxed_u64(&self->sweep_at_ns,
                        dsm_os_monotonic_ns() + DSM_CHANNEL_SWEEP_MS * 1000000ull);
  return false;
}

/* Does one piece of the cluster's background work. Returns the time to sleep before the next. */
static uint32_t serve(dsm_background_worker *self) {
  dsm_call call = dsm_call_make(&self->cluster->space, BALANCE_WAIT_MS);
  if (!dsm_cluster_running(self->cluster)) return IDLE_SLEEP_US;
  bool serves = dsm_load_acquire_u32(&self->serving);
  uint32_t pause = serves ? dsm_balancer_step(&call, &self->balancer) : IDLE_SLEEP_US;
  if ((serves && sweep_channels(self)) || dsm_decay_step(call.space)) return 0;
  return pause < IDLE_SLEEP_US ? pause : IDLE_SLEEP_US;
}

static void run(void *argument) {
  dsm_background_worker *self = argument;
  bool last;
  dsm_os_thread_prompt();
  dsm_registry_announce_thread(&self->cluster->space, 1);
  do {
    last = dsm_background_stopping(&self->background);
    uint32_t heard = dsm_background_listen(&self->background);
    for (uint32_t word = 0; word < WORDS; word++) {
      uint64_t dead = dsm_exchange_acq_rel_u64(&self->dead[word], 0);
      for (; dead; dead &= dead - 1) reap(self, word * 64 + (uint32_t)__builtin_ctzll(dead));
    }
    if (orphan(self) || lifetime_expired(self)) end_cluster(self);
    dsm_call call = dsm_call_make(&self->cluster->space, 0);
    dsm_nodes_catch_up(&call);
    if (!last && self->node >= 0) dsm_fill_checksum_node(&call, (unsigned)self->node);
    uint32_t sleep_us = last ? 0 : serve(self);
    if (sleep_us) dsm_background_sleep(&self->background, heard, sleep_us);
  } while (!last);
  dsm_registry_withdraw_thread(&self->cluster->space, 1);
}

dsm_background_worker *dsm_background_worker_open(dsm_cluster *cluster, int node) {
  dsm_background_worker *self = calloc(1, sizeof *self);
  if (!self) return NULL;
  self->cluster = cluster;
  self->node = node;
  if (dsm_background_start(&self->background, run, self) == DSM_OK) return self;
  free(self);
  return NULL;
}

void dsm_background_worker_close(dsm_background_worker *worker) {
  if (!worker) return;
  dsm_background_stop(&worker->background);
  free(worker);
}

void dsm_background_worker_reap(dsm_background_worker *worker, uint32_t participant) {
  dsm_fetch_or_acq_rel_u64(&worker->dead[participant / 64], 1ull << (participant % 64));
  dsm_background_ring(&worker->background);
}

void dsm_background_worker_tick(dsm_background_worker *worker, bool serves) {
  uint64_t dead = 0;
  for (uint32_t word = 0; word < WORDS; word++) dead |= dsm_load_relaxed_u64(&worker->dead[word]);
  const dsm_space *space = &worker->cluster->space;
  bool unhashed = worker->node >= 0 && dsm_fill_checksum_due(space, (unsigned)worker->node);
  bool behind = !dsm_space_current(space, dsm_space_epoch(space));
  dsm_store_release_u32(&worker->serving, serves);
  if (dead || unhashed || behind || has_lost_owner(worker) || lifetime_expired(worker) ||
      dsm_decay_due(space) || (serves && (dsm_balance_due(space) || sweep_due(worker))))
    dsm_background_ring(&worker->background);
}
