/* Failure detection: decides whether a peer has been unresponsive for too long.
 *
 * A detector either counts missed heartbeats or uses phi accrual (Hayashibara et al., "The phi
 * accrual failure detector", 2004), which learns the distribution of the intervals. The observer's
 * local health stretches both (Dadgar, Phillips, Currey, "Lifeguard", 2018), so an observer that is
 * late itself does not accuse others.
 *
 * A peer goes from alive to suspected to dead, one step per check. A heartbeat clears a suspicion.
 * Dead is final for an incarnation; only a higher incarnation starts again. A verdict is a reason
 * to act, not a proof of death, which only the kernel can give.
 *
 * The functions are pure: the caller owns every struct and passes `now_us`. One thread at a time
 * may use a struct.
 */
#ifndef DSM_PROTO_FAILURE_DETECTOR_H
#define DSM_PROTO_FAILURE_DETECTOR_H

#include "../base/status.h"

#include <stdbool.h>
#include <stdint.h>

enum { DSM_PHI_SAMPLES_MAX = 256 };

/* Lifeguard section IV.A. A score of 0 is healthy. Every timeout is multiplied by score + 1. */
typedef struct dsm_local_health {
  uint32_t score, score_max;
} dsm_local_health;

void dsm_local_health_init(dsm_local_health *health, uint32_t score_max);
void dsm_local_health_note(dsm_local_health *health, int32_t delta);
uint64_t dsm_local_health_stretch_us(const dsm_local_health *health, uint64_t timeout_us);

/* An observer monitors its own ticks. A late tick shows that it was starved of CPU or stopped. */
typedef struct dsm_observer {
  dsm_local_health health;
  uint64_t period_us, last_tick_us;
} dsm_observer;

void dsm_observer_init(dsm_observer *observer, uint64_t period_us, uint32_t score_max,
                       uint64_t now_us);
/* Returns how long this process was stalled. Pass that time to dsm_detector_forgive for every peer.
 * A tick more than one period late worsens the health by one, and a punctual tick improves it by
 * one. */
uint64_t dsm_observer_tick(dsm_observer *observer, uint64_t now_us);

/* The most recent heartbeat intervals. The sums are exact, so they cannot drift. */
typedef struct dsm_phi_window {
  unsigned __int128 sum_of_squares;
  uint64_t sum;
  uint32_t intervals_us[DSM_PHI_SAMPLES_MAX];
  uint32_t count, next, capacity;
} dsm_phi_window;

dsm_status dsm_phi_window_init(dsm_phi_window *window, uint32_t capacity);
void dsm_phi_window_add(dsm_phi_window *window, uint64_t interval_us);
double dsm_phi_window_mean(const dsm_phi_window *window);
double dsm_phi_window_variance(const dsm_phi_window *window);
/* Returns -log10 of the probability that a heartbeat still arrives after `elapsed`, assuming
 * normally distributed intervals. The tail uses the logistic approximation of Bowling et al.
 * (2009). The result is finite if deviation > 0. */
double dsm_phi(double elapsed, double mean, double deviation);

typedef enum dsm_peer_state { DSM_PEER_ALIVE, DSM_PEER_SUSPECTED, DSM_PEER_DEAD } dsm_peer_state;

typedef struct dsm_detector_options {
  uint64_t interval_us; /* expected time between heartbeats */
  /* Thresholds in missed heartbeats. */
  uint32_t missed_suspected, missed_dead;
  /* Phi thresholds, used if `accrual` is set. */
  double phi_suspected, phi_dead;
  uint64_t deviation_min_us; /* prevents false alarms when the intervals are very regular */
  uint64_t pause_us;         /* acceptable delay beyond the mean interval */
  uint32_t samples;
  bool accrual;
} dsm_detector_options;

typedef struct dsm_detector {
  dsm_detector_options options;
  dsm_phi_window window;
  uint64_t incarnation;
  uint64_t last_heartbeat_us;
  dsm_peer_state state;
} dsm_detector;

/* Treats `now_us` as the first heartbeat, and assumes intervals of interval_us ± 25%. */
dsm_status dsm_detector_init(dsm_detector *detector, uint64_t incarnation,
                             const dsm_detector_options *options, uint64_t now_us);
/* Returns true when the state changed. */
bool dsm_detector_heartbeat(dsm_detector *detector, uint64_t incarnation, uint64_t now_us);
bool dsm_detector_check(dsm_detector *detector, const dsm_local_health *health, uint64_t now_us);
void dsm_detector_forgive(dsm_detector *detector, uint64_t stall_us, uint64_t now_us);
double dsm_detector_phi(const dsm_detector *detector, const dsm_local_health *health,
                        uint64_t now_us);

#endif
