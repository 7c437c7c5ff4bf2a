/* Arithmetic on sizes. */
#ifndef DSM_BASE_SIZES_H
#define DSM_BASE_SIZES_H

#include <stdint.h>

#include "limits.h"

#define DSM_KIB 1024ull
#define DSM_MIB (1024 * DSM_KIB)

static inline uint64_t dsm_min(uint64_t left, uint64_t right) {
  return left < right ? left : right;
}

static inline uint64_t dsm_max(uint64_t left, uint64_t right) {
  return left > right ? left : right;
}

/* `unit` is a power of two. */
static inline uint64_t dsm_round_down(uint64_t value, uint64_t unit) {
  return value & ~(unit - 1);
}

static inline uint64_t dsm_round_up(uint64_t value, uint64_t unit) {
  return dsm_round_down(value + unit - 1, unit);
}

/* The arena pages that hold `bytes`. */
static inline uint64_t dsm_pages_of(uint64_t bytes) {
  return (bytes + DSM_ARENA_PAGE_BYTES - 1) / DSM_ARENA_PAGE_BYTES;
}

#endif
