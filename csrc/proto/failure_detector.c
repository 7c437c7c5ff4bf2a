/* Missed beats and the observer's own health. */
#include "failure_detector.h"

#include <string.h>

void dsm_local_health_init(dsm_local_health *health, uint32_t score_max) {
  *health = (dsm_local_health){0, score_max};
}

void dsm_local_health_note(dsm_local_health *health, int32_t delta) {
  int64_t score = (int64_t)health->score + delta;
  if (score < 0) score = 0;
  if (score > health->score_max) score = health->score_max;
  health->score = (uint32_t)score;
}

uint64_t dsm_local_health_stretch_us(const dsm_local_health *health, uint64_t timeout_us) {
  uint64_t stretched_us;
  bool over = __builtin_mul_overflow(timeout_us, health->score + UINT64_C(1), &stretched_us);
  return over ? UINT64_MAX : stretched_us;
}

void dsm_observer_init(dsm_observer *observer, uint64_t period_us, uint32_t score_max,
                       uint64_t now_us) {
  dsm_local_health_init(&observer->health, score_max);
  observer->period_us = period_us;
  observer->last_tick_us = now_us;
}

uint64_t dsm_observer_tick(dsm_observer *observer, uint64_t now_us) {
  uint64_t gap_us = now_us > observer->last_tick_us ? now_us - observer->last_tick_us : 0;
  observer->last_tick_us = now_us;
  bool late = gap_us > observer->period_us && gap_us - observer->period_us > observer->period_us;
  dsm_local_health_note(&observer->health, late ? 1 : -1);
  return late ? gap_us - observer->period_us : 0;
}

dsm_status dsm_detector_init(dsm_detector *detector, uint64_t incarnation,
                             const dsm_detector_options *options, uint64_t now_us) {
  if (options->interval_us == 0) return DSM_USAGE;
  if (options->missed_suspected == 0 || options->missed_dead <= options->missed_suspected)
    return DSM_USAGE;
  memset(detector, 0, sizeof *detector);
  detector->options = *options;
  detector->incarnation = incarnation;
  detector->last_beat_us = now_us;
  return DSM_OK;
}

bool dsm_detector_beat(dsm_detector *detector, uint64_t incarnation, uint64_t now_us) {
  if (incarnation < detector->incarnation) return false;
  bool was_alive = detector->state == DSM_PEER_ALIVE;
  if (incarnation > detector->incarnation) {
    /* The options were valid once, so the new life's detector cannot be refused. */
    dsm_detector_options options = detector->options;
    (void)dsm_detector_init(detector, incarnation, &options, now_us);
    return !was_alive;
  }
  if (detector->state == DSM_PEER_DEAD) return false;
  if (now_us > detector->last_beat_us) detector->last_beat_us = now_us;
  detector->state = DSM_PEER_ALIVE;
  return !was_alive;
}

static uint64_t silence_us(const dsm_detector *detector, uint64_t now_us) {
  return now_us > detector->last_beat_us ? now_us - detector->last_beat_us : 0;
}

bool dsm_detector_check(dsm_detector *detector, const dsm_local_health *health, uint64_t now_us) {
  uint64_t interval_us = dsm_local_health_stretch_us(health, detector->options.interval_us);
  uint64_t missed = silence_us(detector, now_us) / interval_us;
  bool suspicious = missed >= detector->options.missed_suspected;
  bool hopeless = missed >= detector->options.missed_dead;
  dsm_peer_state before = detector->state;
  if (before == DSM_PEER_ALIVE && suspicious) detector->state = DSM_PEER_SUSPECTED;
  if (before == DSM_PEER_SUSPECTED && hopeless) detector->state = DSM_PEER_DEAD;
  /* Health that improved, or silence that was forgiven, is a reason to take a suspicion back. */
  if (before == DSM_PEER_SUSPECTED && !suspicious) detector->state = DSM_PEER_ALIVE;
  return detector->state != before;
}

void dsm_detector_forgive(dsm_detector *detector, uint64_t stall_us, uint64_t now_us) {
  uint64_t silent_us = silence_us(detector, now_us);
  detector->last_beat_us += stall_us < silent_us ? stall_us : silent_us;
}
