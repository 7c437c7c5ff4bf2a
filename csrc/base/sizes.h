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

/* The arena pages that hold `bytes`. */
static inline uint64_t dsm_pages_of(uint64_t bytes) {
  return (bytes + DSM_ARENA_PAGE_BYTES - 1) / DSM_ARENA_PAGE_BYTES;
}

#endif
