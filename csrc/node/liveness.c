/* Feeds the heartbeats in the participant slots to the failure detector. */
#include "liveness.h"

#include <float.h>
#include <stdlib.h>

/* Heartbeats are read from memory, so a late observer misses none. Its lateness only suggests that
 * the others are starved too. It doubles the timeouts, and counts as a stall from 0.1 s on. */
#define HEALTH_MAX 1u
#define OBSERVER_PERIOD_US_MIN 50000u
#define ACCRUAL_SAMPLES 64u
#define PEERS (1 + DSM_NODES_MAX)

typedef struct peer {
  dsm_detector detector; /* counts missed heartbeats, which bounds the time to a verdict */
  dsm_detector accrual;  /* if enabled, learns the intervals and may reach a verdict earlier */
  uint64_t heartbeat_ns; /* the latest heartbeat passed to the detector */
  bool known;            /* false until first seen, and with settings that the detector refuses */
} peer;

struct dsm_liveness {
  dsm_observer observer;
  dsm_detector_options options;
  bool accrues;
  uint64_t timeout_ns;  /* a heartbeat younger than this needs no evaluation */
  uint32_t calm[PEERS]; /* incarnation that was alive at the latest evaluation; 0: none */
  peer peers[PEERS];
};

static uint32_t heartbeats_of(uint32_t silence_ms, uint32_t heartbeat_ms) {
  return (silence_ms + heartbeat_ms - 1) / heartbeat_ms;
}

dsm_liveness *dsm_liveness_open(const dsm_space *space, uint64_t now_ns) {
  const dsm_detection_shm *chosen = &space->config.detection;
  dsm_liveness *self = calloc(1, sizeof *self);
  if (!self) return NULL;
  uint64_t period_us = (uint64_t)chosen->heartbeat_ms * 1000u;
  uint64_t observer_us = period_us > OBSERVER_PERIOD_US_MIN ? period_us : OBSERVER_PERIOD_US_MIN;
  dsm_observer_init(&self->observer, observer_us, HEALTH_MAX, now_ns / 1000u);
  self->options = (dsm_detector_options){
      .interval_us = period_us,
      .missed_suspected = heartbeats_of(chosen->suspect_ms, chosen->heartbeat_ms),
      .missed_dead = heartbeats_of(chosen->timeout_ms, chosen->heartbeat_ms),
      .phi_suspected = chosen->phi_suspect_milli / 1000.0,
      .phi_dead = chosen->phi_dead_milli / 1000.0,
      .deviation_min_us = period_us / 2,
      .pause_us = (uint64_t)chosen->pause_ms * 1000u,
      .samples = ACCRUAL_SAMPLES,
  };
  self->accrues = chosen->accrual == 1;
  self->timeout_ns = period_us * 2000u;
  /* If deaths are only reported, no peer is declared dead, because it may still respond. */
  if (chosen->recovery == DSM_ON_DEATH_NOTHING) {
    self->options.missed_dead = UINT32_MAX;
    self->options.phi_dead = DBL_MAX;
  }
  return self;
}

void dsm_liveness_close(dsm_liveness *liveness) {
  free(liveness);
}

/* Returns the slot's peer, or NULL if it is not expected to send heartbeats. A node's join counts
 * as its first heartbeat, because it may hang before its thread starts. An owner starts its thread
 * only when all nodes are up. */
static peer *peer_of(dsm_liveness *self, const dsm_participant_shm *slot, uint32_t participant,
                     uint64_t now_us) {
  uint32_t kind = dsm_load_acquire_u32(&slot->kind);
  if (kind != DSM_PARTICIPANT_OWNER && kind != DSM_PARTICIPANT_NODE) return NULL;
  if (kind == DSM_PARTICIPANT_OWNER && dsm_load_acquire_u32(&slot->beating) != 1) return NULL;
  uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
  peer *found = &self->peers[participant];
  if (found->known && found->detector.incarnation == incarnation) return found;
  found->heartbeat_ns = 0;
  found->known = dsm_detector_init(&found->detector, incarnation, &self->options, now_us) == DSM_OK;
  if (found->known && self->accrues) {
    dsm_detector_options options = self->options;
    options.accrual = true;
    found->known = dsm_detector_init(&found->accrual, incarnation, &options, now_us) == DSM_OK;
  }
  return found->known ? found : NULL;
}

/* The fast path: the peer was alive and has a recent heartbeat. It touches one cache line of the
 * slot and one local word. The detector receives the latest heartbeat when it is next consulted. */
static bool is_recently_alive(const dsm_liveness *self, const dsm_participant_shm *slot,
                              uint32_t participant, uint64_t now_ns) {
  uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
  return self->calm[participant] == incarnation && incarnation != 0 && !self->accrues &&
         now_ns < dsm_load_relaxed_u64(&slot->heartbeat_ns) + self->timeout_ns;
}

/* heartbeat_at_us: the time of a new heartbeat, or 0 if there was none. */
static void update(dsm_detector *detector, const dsm_local_health *health, uint64_t heartbeat_at_us,
                   uint64_t stall_us, uint64_t now_us) {
  if (heartbeat_at_us) dsm_detector_heartbeat(detector, detector->incarnation, heartbeat_at_us);
  if (stall_us) dsm_detector_forgive(detector, stall_us, now_us);
  dsm_detector_check(detector, health, now_us);
}

void dsm_liveness_evaluate(dsm_liveness *liveness, const dsm_space *space, uint64_t now_ns) {
  uint64_t now_us = now_ns / 1000u;
  uint64_t stall_us = dsm_observer_tick(&liveness->observer, now_us);
  const dsm_local_health *health = &liveness->observer.health;
  uint32_t high = dsm_load_acquire_u32(&dsm_space_control(space)->participants_high);
  for (uint32_t i = 0; i < PEERS && i < high; i++) {
    const dsm_participant_shm *slot = dsm_space_participant(space, i);
    if (i == space->participant || (!stall_us && is_recently_alive(liveness, slot, i, now_ns)))
      continue;
    peer *found = peer_of(liveness, slot, i, now_us);
    liveness->calm[i] = 0;
    if (!found) continue;
    /* A heartbeat stored right now is seen at the next check, and no timeout is that tight. */
    uint64_t heartbeat_ns = dsm_load_relaxed_u64(&slot->heartbeat_ns);
    dsm_detector *detector = &found->detector;
    uint64_t heartbeat_at_us = heartbeat_ns != found->heartbeat_ns ? heartbeat_ns / 1000u : 0;
    found->heartbeat_ns = heartbeat_ns;
    update(detector, health, heartbeat_at_us, stall_us, now_us);
    if (liveness->accrues) update(&found->accrual, health, heartbeat_at_us, stall_us, now_us);
    if (detector->state == DSM_PEER_ALIVE) liveness->calm[i] = (uint32_t)detector->incarnation;
  }
}

dsm_peer_state dsm_liveness_verdict(const dsm_liveness *liveness, uint32_t participant,
                                    uint32_t incarnation) {
  const peer *found = participant < PEERS ? &liveness->peers[participant] : NULL;
  if (!found || !found->known || found->detector.incarnation != incarnation) return DSM_PEER_ALIVE;
  dsm_peer_state missed = found->detector.state, accrual = found->accrual.state;
  return missed > accrual ? missed : accrual;
}
