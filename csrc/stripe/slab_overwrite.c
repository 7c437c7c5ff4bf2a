/* Overwrites an object within its slab. */
#include "slab_overwrite.h"

#include "fetch.h"

void dsm_slab_overwrite_find(dsm_log *log, unsigned node, uint32_t stripe, uint64_t old_offset,
                             uint64_t old_bytes, uint64_t bytes, dsm_slab_overwrite *out) {
  const dsm_space *space = log->call->space;
  dsm_slab *slab = &out->slab;
  out->offset = 0;
  if (dsm_slab_is_wide(bytes) != dsm_slab_is_wide(old_bytes) ||
      !dsm_slab_read(log, node, stripe, dsm_slab_page_of(space, node, old_offset, old_bytes), slab))
    return;
  uint64_t old = dsm_slab_mask(slab, old_offset, old_bytes);
  if (DSM_UNLIKELY(old == 0 || (slab->bits & old) != old)) {
    dsm_log_corrupt(log, "the extent to free is not allocated", node + 1, old_offset, slab->bits);
    return;
  }
  out->offset = dsm_slab_allocate(slab, bytes);
  if (out->offset == 0) {
    if (!slab->wide) dsm_fetch_lists(space, node, stripe, false);
    return;
  }
  /* These lines are written soon, and the store that unlocks the stripe waits for them. */
  dsm_fetch_range(space->nodes[node].base + out->offset, bytes);
  slab->bits &= ~old;
}

void dsm_slab_overwrite_list(dsm_log *log, unsigned node, uint32_t stripe,
                             const dsm_slab_overwrite *overwrite, uint64_t old_offset) {
  const uint8_t *extent = log->call->space->nodes[node].base + old_offset;
  unsigned fit = overwrite->slab.fit, best = dsm_slab_fit(&overwrite->slab);
  dsm_log_once(log, node + 1, (const dsm_atomic_u64 *)(const void *)extent, 0);
  dsm_slab_update(log, node, stripe, &overwrite->slab,
                  best == fit + 1 && best != DSM_FIT_NONE ? fit : best);
}
