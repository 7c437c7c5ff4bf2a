/* The cluster's clock: one word of the control segment, by which all its processes stamp.
 *
 * A stamp is a hybrid logical clock's (Kulkarni et al. 2014) in one word: 52 bits of microseconds
 * since 1970, good until 2112, above a count. A count that is used up carries into the
 * microseconds, so the clock borrows from the near future instead of overflowing. It never goes
 * back, whatever the machine's clock does, and no stamp is drawn twice. The low three bits are free
 * for who draws it: replicated regions put the number of the log there.
 *
 *   I  the word only grows, by compare-and-swap; it is a multiple of DSM_CLOCK_STEP
 */
#ifndef DSM_REPLICA_CLOCK_H
#define DSM_REPLICA_CLOCK_H

#include "../mem/space.h"

#define DSM_CLOCK_STEP 8u

/* The first stamp of this microsecond. */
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

/* A stamp above which every later draw is, without drawing one. */
static inline uint64_t dsm_clock_now(const dsm_space *space) {
  uint64_t last = dsm_load_acquire_u64(&dsm_space_control(space)->clock);
  uint64_t physical = dsm_hybrid_stamp();
  return physical > last ? physical : last;
}

/* Makes all later stamps greater than this one, as when a checkpoint brings it from elsewhere. */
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
