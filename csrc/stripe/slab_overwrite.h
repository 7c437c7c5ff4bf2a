/* Overwrites an object within its slab, which is the usual put of a small value.
 *
 * One new bitmap allocates the new extent and frees the old one. That needs no search of the lists
 * and no reservation. The slab stays in its list as long as that is the highest list it may be in,
 * or the one below. The old extent is still taken while the new one is chosen (I-1).
 */
#ifndef DSM_STRIPE_SLAB_OVERWRITE_H
#define DSM_STRIPE_SLAB_OVERWRITE_H

#include "slab.h"
#include "slab_check.h"

typedef struct dsm_slab_overwrite {
  uint64_t offset; /* offset of the new extent; 0: the slab has no space for it */
  dsm_slab slab;   /* with the bitmap after the change */
} dsm_slab_overwrite;

/* Finds space for the new extent and logs nothing. The caller must verify the old extent's length
 * before it commits. */
void dsm_slab_overwrite_find(dsm_log *log, unsigned node, uint32_t stripe, uint64_t old_offset,
                             uint64_t old_bytes, uint64_t bytes, dsm_slab_overwrite *out);
/* Logs the release of the old extent and the new bitmap. Replaces dsm_slab_take, dsm_slab_free and
 * dsm_slab_finish, and is called in place of the last of these. */
void dsm_slab_overwrite_list(dsm_log *log, unsigned node, uint32_t stripe,
                             const dsm_slab_overwrite *overwrite, uint64_t old_offset);

/* The new extent and header of a narrow slab that stays in its list. */
typedef struct dsm_slab_exchange {
  uint64_t offset, bits, check;
} dsm_slab_exchange;

/* Like dsm_slab_overwrite_find for two narrow extents, without a log. Returns false if the slab is
 * full, must move to another list or is corrupt. */
static inline bool dsm_slab_exchange_find(const dsm_space *space, unsigned node, uint32_t stripe,
                                          uint64_t old_offset, uint64_t old_bytes, uint64_t bytes,
                                          dsm_slab_exchange *out) {
  dsm_slab slab = dsm_slab_make(old_offset / DSM_ARENA_PAGE_BYTES, 1, DSM_ALLOC_UNIT_BYTES, false);
  uint64_t start = slab.page * DSM_ARENA_PAGE_BYTES;
  const dsm_slab_shm *header = (const void *)(space->nodes[node].base + start);
  dsm_locator locator = dsm_locator_make(node + 1, start);
  dsm_locator bits = locator + offsetof(dsm_slab_shm, bits);
  uint64_t shape = dsm_load_relaxed_u64(&header->shape), list = shape & 255;
  uint64_t old = dsm_slab_mask(&slab, old_offset, old_bytes);
  slab.bits = dsm_load_relaxed_u64(&header->bits);
  if (shape != dsm_seal(1ull << 32 | 1u << 24 | (uint64_t)stripe << 8 | list, locator) ||
      list - 1 >= DSM_FIT_WIDE || old == 0 || (slab.bits & old) != old ||
      dsm_load_relaxed_u64(&header->check) != dsm_slab_bits_check(bits, slab.bits))
    return false;
  unsigned fit = (unsigned)list - 1;
  out->offset = dsm_slab_allocate(&slab, bytes);
  out->bits = slab.bits &= ~old;
  out->check = dsm_slab_bits_check(bits, slab.bits);
  if (out->offset == 0 || !dsm_slab_free_runs(&slab, dsm_slab_units(&slab, dsm_fit_bytes(fit))))
    return false;
  /* A slab that gains free space may belong in a higher list. */
  return dsm_slab_units(&slab, bytes) >= dsm_slab_units(&slab, old_bytes) ||
         dsm_slab_fit(&slab) <= fit + 1;
}

#endif
