/* Arithmetic modulo the prime 2^63 - 25, in which digests are summed. Operands are below 2^63. */
#ifndef DSM_REPLICA_RESIDUE_H
#define DSM_REPLICA_RESIDUE_H

#include <stdint.h>

#define DSM_RESIDUE_GAP 25u
#define DSM_RESIDUE_MASK (UINT64_MAX >> 1)
#define DSM_RESIDUE_PRIME (DSM_RESIDUE_MASK + 1 - DSM_RESIDUE_GAP)

static inline uint64_t dsm_residue_add(uint64_t left, uint64_t right) {
  uint64_t sum = left + right;
  return sum >= DSM_RESIDUE_PRIME ? sum - DSM_RESIDUE_PRIME : sum;
}

static inline uint64_t dsm_residue_subtract(uint64_t left, uint64_t right) {
  return left >= right ? left - right : left + DSM_RESIDUE_PRIME - right;
}

static inline uint64_t dsm_residue_multiply(uint64_t left, uint64_t right) {
  __extension__ typedef unsigned __int128 wide;
  wide product = (wide)left * right; /* 2^63 is congruent to the gap, so fold twice */
  product = (wide)(uint64_t)(product >> 63) * DSM_RESIDUE_GAP + (product & DSM_RESIDUE_MASK);
  return dsm_residue_add((uint64_t)(product >> 63) * DSM_RESIDUE_GAP,
                         (uint64_t)product & DSM_RESIDUE_MASK);
}

/* By Fermat's little theorem. `value` is not 0. */
static inline uint64_t dsm_residue_invert(uint64_t value) {
  uint64_t result = 1;
  for (uint64_t exponent = DSM_RESIDUE_PRIME - 2; exponent; exponent >>= 1) {
    if (exponent & 1) result = dsm_residue_multiply(result, value);
    value = dsm_residue_multiply(value, value);
  }
  return result;
}

#endif
