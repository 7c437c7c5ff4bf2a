/* The checksum of a slab's bitmap (slab.h), for the files that change a bitmap. */
#ifndef DSM_STRIPE_SLAB_CHECK_H
#define DSM_STRIPE_SLAB_CHECK_H

#include "../base/word.h"

/* `locator` is that of the bitmap. The result is never 0. */
static inline uint64_t dsm_slab_bits_check(dsm_locator locator, uint64_t bits) {
  uint64_t mixed = (bits ^ locator) * DSM_SEAL_FACTOR;
  return (mixed ^ mixed >> 32) * DSM_SEAL_FACTOR | 1;
}

#endif
