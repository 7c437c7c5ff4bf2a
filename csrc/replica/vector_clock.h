/* Vector clocks: one counter per origin, in an array.
 *
 * These two routines are the only merge and comparison in the project. Causal delivery, sessions,
 * conflict detection and dsm_native.VectorClock all call them. In the engine an origin is a log,
 * and its counter is the timestamp of the latest record that was seen from that log (clock.h).
 *
 * Both are pure. Callers copy a clock out of shared memory first.
 */
#ifndef DSM_REPLICA_VECTOR_CLOCK_H
#define DSM_REPLICA_VECTOR_CLOCK_H

#include <stddef.h>
#include <stdint.h>

/* How one clock relates to another. BEFORE and AFTER are bits, and CONCURRENT has both. */
typedef enum dsm_clock_order {
  DSM_CLOCK_EQUAL = 0,
  DSM_CLOCK_BEFORE = 1, /* the other clock has an event that this one lacks */
  DSM_CLOCK_AFTER = 2,  /* this clock has an event that the other one lacks */
  DSM_CLOCK_CONCURRENT = 3,
} dsm_clock_order;

static inline dsm_clock_order dsm_vector_clock_compare(const uint64_t *clock, const uint64_t *other,
                                                       size_t count) {
  unsigned before = 0, after = 0;
  for (size_t i = 0; i < count; i++) {
    before |= clock[i] < other[i];
    after |= clock[i] > other[i];
  }
  return (dsm_clock_order)(before * DSM_CLOCK_BEFORE | after * DSM_CLOCK_AFTER);
}

/* Stores the larger counter of each origin in `out`, which may be either input. */
static inline void dsm_vector_clock_merge(uint64_t *out, const uint64_t *clock,
                                          const uint64_t *other, size_t count) {
  for (size_t i = 0; i < count; i++) out[i] = clock[i] > other[i] ? clock[i] : other[i];
}

/* Whether `clock` has every event that `other` has. */
static inline int dsm_vector_clock_covers(const uint64_t *clock, const uint64_t *other,
                                          size_t count) {
  return !(dsm_vector_clock_compare(clock, other, count) & DSM_CLOCK_BEFORE);
}

#endif
