/* The cluster's clock: one word in the control segment, from which all processes draw timestamps.
 *
 * A timestamp is a hybrid logical clock value (Kulkarni et al. 2014) in one word. The upper 52 bits
 * are microseconds since 1970, which last until 2112, and the rest is a counter. The counter
 * carries into the microseconds, so the clock runs slightly ahead instead of overflowing. It never
 * goes backward, whatever the system clock does, and never issues a timestamp twice. The caller may
 * use the low three bits; replicated regions store the log number there.
 *
 *   I  the word only increases, by compare-and-swap, and is a multiple of DSM_CLOCK_STEP
 */
#ifndef DSM_REPLICA_CLOCK_H
#define DSM_REPLICA_CLOCK_H

#include "../mem/space.h"

#define DSM_CLOCK_STEP 8u

/* The first timestamp of the current microsecond. */
static inline uint64_t dsm_hybrid_stamp(void) {
  return dsm_os_realtime_ns() / 1000 << 12;
}

static inline uint64_t dsm_clock_draw(const dsm_space *space) {
  dsm_atomic_u64 *word = &dsm_space_control(space)->clock;
  uint64_t physical = dsm_hybrid_stamp();
  uint64_t last = dsm_load_relaxed_u64(word), next;
  do next = physical > last ? physical : last + DSM_CLOCK_STEP;
  while (!dsm_cas_acq_rel_u64(word, &last, next));
  return next;
}

/* Returns a lower bound for all future timestamps, without drawing one. */
static inline uint64_t dsm_clock_now(const dsm_space *space) {
  uint64_t last = dsm_load_acquire_u64(&dsm_space_control(space)->clock);
  uint64_t physical = dsm_hybrid_stamp();
  return physical > last ? physical : last;
}

/* Ensures that all future timestamps exceed `stamp`, for example one restored from a checkpoint. */
static inline void dsm_clock_reach(const dsm_space *space, uint64_t stamp) {
  dsm_atomic_u64 *word = &dsm_space_control(space)->clock;
  uint64_t last = dsm_load_relaxed_u64(word), wanted = stamp & ~(uint64_t)(DSM_CLOCK_STEP - 1);
  while (last < wanted && !dsm_cas_acq_rel_u64(word, &last, wanted)) {
  }
}

static inline unsigned dsm_stamp_log(uint64_t stamp) {
  return (unsigned)(stamp & (DSM_CLOCK_STEP - 1));
}

#endif
