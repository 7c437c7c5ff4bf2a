/* The main loop of the integrity worker. */
#include "integrity_worker.h"

#include <stdlib.h>

#include "../mem/nodes.h"
#include "../object/scrub.h"
#include "../repair/repair.h"
#include "array_watch.h"
#include "background.h"
#include "driver.h"
#include "rebuild.h"
#include "report.h"
#include "../object/repair.h"

#define CHECK_NS 100000000u           /* interval for polling repair requests */
#define IDLE_NS 2000000000u           /* the same for a node whose service thread polls them */
#define SEGMENTS_NS 250000000u        /* interval for checking the names of segments */
#define ROUND_PAUSE_NS 10000000000ull /* pause between two rounds of scrubbing */
#define URGENT 16                     /* speed-up of scrubbing after a takeover */
/* Minimum base rate after a takeover, even if scrubbing is off. */
#define URGENT_BYTES_MIN (16u << 20)
#define STRUCTURE_CHECKS 64u  /* polls over which the owner verifies all stripes' structure */
#define LAG_NS_MAX 200000000u /* limit on saved-up scrubbing time */

struct dsm_integrity_worker {
  dsm_cluster *cluster;
  int node; /* or -1 */
  dsm_background background;
  dsm_atomic_u32 serves;
  uint32_t ticked;      /* the repair request count at the latest tick */
  uint32_t asked;       /* the repair request count as last seen */
  bool deep;            /* a repair was requested since the last segment check */
  uint32_t next;        /* the next stripe to scrub */
  bool urgent;          /* the checksums have not all been verified since the takeover */
  uint64_t scrub_at_ns; /* when the rate limit allows the next step */
  uint64_t segments_ns; /* when to check the segments again */
  uint64_t report_ns;   /* when to report corruption again; limited so that it hides no failures */
  uint64_t checked[2];  /* regions that are known to have no protocol */
  dsm_array_watch arrays;
};

static dsm_space *space_of(const dsm_integrity_worker *self) {
  return &self->cluster->space;
}

static bool stopped(const dsm_integrity_worker *self) {
  return dsm_background_stopping(&self->background) || !dsm_cluster_running(self->cluster);
}

/* Repairs the corruption that readers and writers had to defer. */
static void repair_deferred(dsm_integrity_worker *self) {
  dsm_space *space = space_of(self);
  for (uint32_t stripe = 0; stripe < space->stripe_count && !stopped(self); stripe++) {
    if (!(dsm_load_relaxed_u32(&dsm_space_lock(space, stripe)->pending) & DSM_PENDING_CORRUPTION))
      continue;
    dsm_call call = dsm_call_make(space, DSM_LOCK_SLICE_MS);
    dsm_stripe_repair(&call, stripe);
  }
}

static void check_segments(dsm_integrity_worker *self) {
  dsm_space *space = space_of(self);
  bool deep = self->deep, intact = true;
  self->deep = false;
  for (uint32_t node = 0; node < space->node_count && !stopped(self); node++) {
    dsm_call call = dsm_call_make(space, DSM_LOCK_SLICE_MS);
    dsm_nodes_catch_up(&call);
    dsm_loss loss = dsm_loss_detect(&call, node, deep);
    if (loss == DSM_LOSS_NONE || space->config.detection.recovery == DSM_ON_DEATH_NOTHING) continue;
    intact = false;
    if (dsm_rebuild(&call, node, loss) != DSM_OK) self->deep |= deep; /* retry at the next check */
    repair_deferred(self);
  }
  dsm_call call = dsm_call_make(space, DSM_LOCK_SLICE_MS);
  if (intact && !stopped(self)) dsm_rebuild_remove_temporaries(&call);
  dsm_array_watch_poll(&self->arrays, self->cluster, deep, &self->background.stop);
}

/* The scrub rate in bytes per second, or 0 for none. After a takeover it is 0 until the node has
 * verified its segment's structure. */
static uint64_t rate_of(const dsm_integrity_worker *self) {
  const dsm_space *space = space_of(self);
  uint64_t rate = (uint64_t)space->config.scrub_kib_per_s * 1024;
  if (!self->urgent) return self->node < 0 ? 0 : rate;
  if (dsm_load_acquire_u32(&dsm_space_participant(space, space->participant)->ready) == 0) return 0;
  return (rate > URGENT_BYTES_MIN ? rate : URGENT_BYTES_MIN) * URGENT;
}

/* Whether a step of scrubbing can be made. Only then may its due time shorten the thread's sleep,
 * because only a step advances that time. */
static bool can_scrub(const dsm_integrity_worker *self) {
  return rate_of(self) > 0 && !stopped(self) &&
         dsm_space_present(space_of(self), (unsigned)self->node);
}

/* A node that is stopped with a stripe's lock would block the clients of consensus regions. While
 * there are such regions, the owner does the part of scrubbing that takes locks. */
static bool owner_verifies_structure(dsm_integrity_worker *self) {
  const dsm_space *space = space_of(self);
  return !self->urgent && space->config.scrub_kib_per_s &&
         dsm_load_relaxed_u32(&dsm_space_participant(space, 0)->kind) == DSM_PARTICIPANT_OWNER &&
         (dsm_driver_wanted(space, false, &self->checked[0]) ||
          dsm_driver_wanted(space, true, &self->checked[1]));
}

static void verify_structure(dsm_integrity_worker *self, uint64_t now_ns) {
  dsm_space *space = space_of(self);
  uint32_t end = self->next + (space->stripe_count + STRUCTURE_CHECKS - 1) / STRUCTURE_CHECKS;
  for (; self->next < end && self->next < space->stripe_count && !stopped(self); self->next++)
    for (unsigned node = 0; node < space->node_count; node++) {
      dsm_call call = dsm_call_make(space, 0);
      bool corrupt = false;
      if (dsm_space_present(space, node))
        dsm_scrub_stripe(&call, node, self->next, DSM_SCRUB_STRUCTURE, &corrupt);
      if (corrupt)
        dsm_fetch_add_relaxed_u64(&dsm_space_repair_counts(space)->scrubs[node].found, 1);
    }
  self->scrub_at_ns = now_ns + CHECK_NS;
  if (self->next < space->stripe_count) return;
  self->next = 0;
  self->deep = true; /* the next check of the segments walks the arenas */
  self->scrub_at_ns = now_ns + ROUND_PAUSE_NS;
}

static void scrub(dsm_integrity_worker *self, uint64_t now_ns) {
  dsm_space *space = space_of(self);
  uint64_t rate = rate_of(self);
  unsigned node = (unsigned)self->node;
  dsm_scrub_shm *record = &dsm_space_repair_counts(space)->scrubs[node];
  dsm_call call = dsm_call_make(space, 0);
  bool corrupt, values_only = owner_verifies_structure(self);
  uint64_t bytes = dsm_scrub_stripe(&call, node, self->next,
                                    values_only ? DSM_SCRUB_VALUES : DSM_SCRUB_ALL, &corrupt);
  dsm_fetch_add_relaxed_u64(&record->bytes, bytes);
  if (corrupt) dsm_fetch_add_relaxed_u64(&record->found, 1);
  if (self->scrub_at_ns + LAG_NS_MAX < now_ns) self->scrub_at_ns = now_ns;
  self->scrub_at_ns += bytes * 1000000000u / rate;
  self->next++;
  if (self->urgent) dsm_store_relaxed_u32(&record->takeover_left, space->stripe_count - self->next);
  if (self->next < space->stripe_count) return;
  self->urgent = false;
  self->next = 0;
  self->scrub_at_ns = now_ns + ROUND_PAUSE_NS;
  dsm_fetch_add_relaxed_u64(&record->rounds, 1);
  /* The arena belongs to no stripe. The coordinator replaces a segment that cannot be repaired. */
  if (!values_only && dsm_loss_detect(&call, node, true) == DSM_LOSS_CORRUPT)
    dsm_fetch_add_relaxed_u32(&dsm_space_repair_counts(space)->asked, 1);
}

/* Handles repair requests, and then the periodic work. */
static void do_pending_work(dsm_integrity_worker *self) {
  uint32_t asked = dsm_load_acquire_u32(&dsm_space_repair_counts(space_of(self))->asked);
  uint64_t now_ns = dsm_os_monotonic_ns();
  if (asked != self->asked) {
    self->asked = asked;
    self->deep = true;
    self->segments_ns = now_ns;
    repair_deferred(self);
  }
  if (dsm_load_relaxed_u32(&self->serves) && now_ns >= self->segments_ns) {
    check_segments(self);
    self->segments_ns = dsm_os_monotonic_ns() + SEGMENTS_NS;
  }
  if (now_ns >= self->report_ns) {
    dsm_call call = dsm_call_make(space_of(self), DSM_LOCK_SLICE_MS);
    dsm_report_repairs(&call, self->node);
    self->report_ns = now_ns + CHECK_NS;
  }
  if (now_ns >= self->scrub_at_ns && can_scrub(self)) scrub(self, now_ns);
  if (self->node < 0 && now_ns >= self->scrub_at_ns && owner_verifies_structure(self))
    verify_structure(self, now_ns);
}

/* Whether the thread can leave the polling to dsm_integrity_worker_tick. Reports of repairs are
 * then left to the process that serves the cluster. */
static bool may_idle(const dsm_integrity_worker *self) {
  return self->node >= 0 && !self->urgent && !stopped(self) &&
         !dsm_load_relaxed_u32(&self->serves) &&
         space_of(self)->config.detection.heartbeat_ms * 1000000ull <= CHECK_NS;
}

static void run(void *argument) {
  dsm_integrity_worker *self = argument;
  self->scrub_at_ns = dsm_os_monotonic_ns() + (self->urgent ? 0 : ROUND_PAUSE_NS / 10);
  while (!dsm_background_stopping(&self->background)) {
    uint32_t heard = dsm_background_listen(&self->background);
    if (!stopped(self)) do_pending_work(self);
    uint64_t now_ns = dsm_os_monotonic_ns(), wait_ns = may_idle(self) ? IDLE_NS : CHECK_NS;
    if (can_scrub(self) && self->scrub_at_ns < now_ns + wait_ns)
      wait_ns = self->scrub_at_ns > now_ns ? self->scrub_at_ns - now_ns : 0;
    if (wait_ns >= 1000) dsm_background_sleep(&self->background, heard, (uint32_t)(wait_ns / 1000));
  }
}

dsm_integrity_worker *dsm_integrity_worker_open(dsm_cluster *cluster, int node) {
  dsm_integrity_worker *self = calloc(1, sizeof *self);
  if (!self) return NULL;
  self->cluster = cluster;
  self->node = node;
  /* A new incarnation checks for work that its predecessor left (I-7). */
  self->asked = dsm_load_relaxed_u32(&dsm_space_repair_counts(&cluster->space)->asked) - 1;
  const dsm_space *space = &cluster->space;
  self->urgent =
      node >= 0 &&
      dsm_load_relaxed_u32(&dsm_space_participant(space, space->participant)->incarnation) > 1;
  if (self->urgent)
    dsm_store_relaxed_u32(&dsm_space_repair_counts(space)->scrubs[node].takeover_left,
                          space->stripe_count);
  if (dsm_background_start(&self->background, run, self) == DSM_OK) return self;
  free(self);
  return NULL;
}

void dsm_integrity_worker_close(dsm_integrity_worker *integrity) {
  if (!integrity) return;
  dsm_background_stop(&integrity->background);
  free(integrity);
}

void dsm_integrity_worker_tick(dsm_integrity_worker *integrity, bool serves) {
  uint32_t asked = dsm_load_relaxed_u32(&dsm_space_repair_counts(space_of(integrity))->asked);
  bool has_changed =
      asked != integrity->ticked || serves != dsm_load_relaxed_u32(&integrity->serves);
  integrity->ticked = asked;
  dsm_store_release_u32(&integrity->serves, serves);
  if (has_changed) dsm_background_ring(&integrity->background);
}
