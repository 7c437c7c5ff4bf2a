/* Attempts: one shared record decides how each run of a task ends.
 *
 * A sender and a worker change the record by compare-and-swap, so only one of a result, a timeout
 * and an interrupt wins. A sender kills a worker only after it has doomed the attempt.
 *
 *   step       caller   from                         to
 *   queue      sender   FREE                         QUEUED
 *   revoke     sender   QUEUED                       FREE
 *   claim      worker   QUEUED                       CLAIMED   it loads code and arguments
 *   start      worker   CLAIMED, RUNNING, RETURNED   RUNNING   the timeout counts from here
 *   finish     worker   CLAIMED, RUNNING             RETURNED  it may now publish the outcome
 *   resume     worker   RETURNED                     CLAIMED   for the next call of a bundle
 *   interrupt  sender   CLAIMED, RUNNING, RETURNED   the same phase, marked as interrupted
 *   expire     sender   RUNNING for too long         DOOMED
 *   doom       sender   CLAIMED, RUNNING             DOOMED
 *   release    sender   any                          FREE      after a reply or a death
 *
 *   I  a worker that finds its attempt DOOMED publishes nothing and starts nothing
 *   I  a worker that finds it interrupted publishes no result
 *   I  the state includes the start time, so `expire` cannot hit the next call of a bundle
 *
 * No step blocks. After a worker's death, the phase shows whether the attempt had started.
 */
#ifndef DSM_MEM_ATTEMPT_H
#define DSM_MEM_ATTEMPT_H

#include "../base/atomic.h"

typedef enum dsm_attempt_phase {
  DSM_ATTEMPT_FREE,
  DSM_ATTEMPT_QUEUED,
  DSM_ATTEMPT_CLAIMED,
  DSM_ATTEMPT_RUNNING,
  DSM_ATTEMPT_RETURNED,
  DSM_ATTEMPT_DOOMED,
} dsm_attempt_phase;

/* The answer to a worker's step. */
typedef enum dsm_attempt_verdict {
  DSM_VERDICT_WANTED,
  DSM_VERDICT_UNWANTED, /* interrupted or released */
  DSM_VERDICT_DOOMED,
} dsm_attempt_verdict;

#define DSM_ATTEMPT_PHASE_SHIFT 61
#define DSM_ATTEMPT_INTERRUPTED (1ull << 60)
#define DSM_ATTEMPT_VALUE_MASK (DSM_ATTEMPT_INTERRUPTED - 1)

typedef struct dsm_attempt_shm {
  /* phase | interrupted | the serial while QUEUED, and later the CLOCK_MONOTONIC of the start */
  dsm_atomic_u64 state;
  dsm_atomic_u64 serial;
} dsm_attempt_shm;
_Static_assert(sizeof(dsm_attempt_shm) == 16, "two words; zeros are a free record");

static inline uint64_t dsm_attempt_pack(dsm_attempt_phase phase, uint64_t value) {
  return (uint64_t)phase << DSM_ATTEMPT_PHASE_SHIFT | (value & DSM_ATTEMPT_VALUE_MASK);
}

static inline dsm_attempt_phase dsm_attempt_phase_of(uint64_t state) {
  return (dsm_attempt_phase)(state >> DSM_ATTEMPT_PHASE_SHIFT);
}

static inline uint64_t dsm_attempt_time_of(uint64_t state) {
  return state & DSM_ATTEMPT_VALUE_MASK;
}

static inline uint64_t dsm_attempt_serial(const dsm_attempt_shm *attempt) {
  return dsm_load_relaxed_u64(&attempt->serial);
}

/* Returns the state, or 0 (FREE) if the record belongs to another attempt. */
static inline uint64_t dsm_attempt_read(const dsm_attempt_shm *attempt, uint64_t serial) {
  uint64_t state = dsm_load_acquire_u64(&attempt->state);
  return dsm_attempt_serial(attempt) == serial ? state : 0;
}

static inline bool dsm_attempt_has_started(const dsm_attempt_shm *attempt, uint64_t serial) {
  return dsm_attempt_phase_of(dsm_attempt_read(attempt, serial)) >= DSM_ATTEMPT_CLAIMED;
}

static inline dsm_attempt_verdict dsm_attempt_verdict_of(uint64_t state) {
  dsm_attempt_phase phase = dsm_attempt_phase_of(state);
  if (phase == DSM_ATTEMPT_DOOMED) return DSM_VERDICT_DOOMED;
  bool unwanted = phase < DSM_ATTEMPT_CLAIMED || (state & DSM_ATTEMPT_INTERRUPTED);
  return unwanted ? DSM_VERDICT_UNWANTED : DSM_VERDICT_WANTED;
}

/* Changes the phase if the record still has `state`. A time of 0 retains the recorded one. */
static inline bool dsm_attempt_swap(dsm_attempt_shm *attempt, uint64_t state,
                                    dsm_attempt_phase phase, uint64_t now_ns) {
  uint64_t next = dsm_attempt_pack(phase, now_ns ? now_ns : state);
  return dsm_cas_acq_rel_u64(&attempt->state, &state, next | (state & DSM_ATTEMPT_INTERRUPTED));
}

/* ---- the sender ---- */

static inline void dsm_attempt_queue(dsm_attempt_shm *attempt, uint64_t serial) {
  dsm_store_relaxed_u64(&attempt->serial, serial);
  dsm_store_release_u64(&attempt->state, dsm_attempt_pack(DSM_ATTEMPT_QUEUED, serial));
}

static inline void dsm_attempt_release(dsm_attempt_shm *attempt) {
  dsm_store_release_u64(&attempt->state, 0);
}

/* True if the attempt was still queued. It then never starts. */
static inline bool dsm_attempt_revoke(dsm_attempt_shm *attempt, uint64_t serial) {
  uint64_t queued = dsm_attempt_pack(DSM_ATTEMPT_QUEUED, serial);
  return dsm_cas_acq_rel_u64(&attempt->state, &queued, 0);
}

/* True if the attempt has started. No call that finishes from now on has a result. */
static inline bool dsm_attempt_interrupt(dsm_attempt_shm *attempt, uint64_t serial) {
  for (;;) {
    uint64_t state = dsm_attempt_read(attempt, serial);
    if (dsm_attempt_phase_of(state) < DSM_ATTEMPT_CLAIMED) return false;
    if (dsm_cas_acq_rel_u64(&attempt->state, &state, state | DSM_ATTEMPT_INTERRUPTED)) return true;
  }
}

/* Dooms a call that has run for `timeout_ns`, which is above 0, and then returns 0. The caller must
 * kill the worker. Otherwise returns the least time until a call can expire. */
static inline uint64_t dsm_attempt_expire(dsm_attempt_shm *attempt, uint64_t serial,
                                          uint64_t timeout_ns, uint64_t now_ns) {
  uint64_t state = dsm_attempt_read(attempt, serial), since_ns = dsm_attempt_time_of(state);
  if (dsm_attempt_phase_of(state) != DSM_ATTEMPT_RUNNING || now_ns < since_ns) return timeout_ns;
  if (now_ns - since_ns < timeout_ns) return timeout_ns - (now_ns - since_ns);
  return dsm_attempt_swap(attempt, state, DSM_ATTEMPT_DOOMED, 0) ? 0 : timeout_ns;
}

/* True if the worker was still inside the attempt. The caller must then kill it. */
static inline bool dsm_attempt_doom(dsm_attempt_shm *attempt, uint64_t serial) {
  uint64_t state = dsm_attempt_read(attempt, serial);
  dsm_attempt_phase phase = dsm_attempt_phase_of(state);
  return (phase == DSM_ATTEMPT_CLAIMED || phase == DSM_ATTEMPT_RUNNING) &&
         dsm_attempt_swap(attempt, state, DSM_ATTEMPT_DOOMED, 0);
}

/* ---- the worker ---- */

/* True if the attempt was still queued. The caller then owns it. */
static inline bool dsm_attempt_claim(dsm_attempt_shm *attempt, uint64_t serial, uint64_t now_ns) {
  uint64_t queued = dsm_attempt_pack(DSM_ATTEMPT_QUEUED, serial);
  return dsm_attempt_swap(attempt, queued, DSM_ATTEMPT_CLAIMED, now_ns);
}

static inline dsm_attempt_verdict dsm_attempt_advance(dsm_attempt_shm *attempt, uint64_t serial,
                                                      dsm_attempt_phase phase, uint64_t now_ns) {
  for (;;) {
    uint64_t state = dsm_attempt_read(attempt, serial);
    dsm_attempt_phase before = dsm_attempt_phase_of(state);
    bool is_over = before < DSM_ATTEMPT_CLAIMED || before == DSM_ATTEMPT_DOOMED;
    if (is_over || dsm_attempt_swap(attempt, state, phase, now_ns))
      return dsm_attempt_verdict_of(state);
  }
}

static inline dsm_attempt_verdict dsm_attempt_start(dsm_attempt_shm *attempt, uint64_t serial,
                                                    uint64_t now_ns) {
  return dsm_attempt_advance(attempt, serial, DSM_ATTEMPT_RUNNING, now_ns);
}

static inline dsm_attempt_verdict dsm_attempt_finish(dsm_attempt_shm *attempt, uint64_t serial) {
  return dsm_attempt_advance(attempt, serial, DSM_ATTEMPT_RETURNED, 0);
}

static inline dsm_attempt_verdict dsm_attempt_resume(dsm_attempt_shm *attempt, uint64_t serial,
                                                     uint64_t now_ns) {
  return dsm_attempt_advance(attempt, serial, DSM_ATTEMPT_CLAIMED, now_ns);
}

#endif
