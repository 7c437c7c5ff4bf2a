/* Chooses the length and the unit of a new wide slab. */
#include "slab_geometry.h"

#define UNIT_TRIES 3u

static unsigned capacity(unsigned bytes, unsigned pages, unsigned unit) {
  dsm_slab slab = dsm_slab_make(0, pages, unit, true);
  return slab.units / dsm_slab_units(&slab, bytes);
}

/* Starts with the finest unit, which suits extents of other sizes best. A coarser one must divide
 * the extent more evenly to be chosen. */
unsigned dsm_slab_choose_unit(uint64_t bytes, unsigned pages) {
  unsigned size = (unsigned)bytes, best = pages * DSM_ALLOC_UNIT_BYTES;
  unsigned most = capacity(size, pages, best), possible = dsm_slab_space(pages) / size;
  unsigned parts = (size + best - 1) / best;
  for (unsigned tries = 0; tries < UNIT_TRIES && most < possible && --parts > 0; tries++) {
    unsigned step = parts * DSM_ALLOC_UNIT_BYTES;
    unsigned unit = (size + step - 1) / step * DSM_ALLOC_UNIT_BYTES;
    unsigned count = capacity(size, pages, unit);
    if (count > most) best = unit, most = count;
  }
  return best;
}

/* A longer slab wastes less at its end, but the newest slab of a copy is half empty on average.
 * The sum of both is least if a slab holds about the square root of the copy's objects. */
unsigned dsm_slab_choose_pages(uint64_t bytes, uint64_t live) {
  unsigned size = (unsigned)bytes, extents = 1;
  while ((uint64_t)(extents - 1) * (extents - 1) < 2 * live && extents < DSM_SLAB_UNITS) extents++;
  unsigned longest = dsm_slab_least_pages((uint64_t)extents * size);
  if (longest > DSM_SLAB_PAGES_MAX) longest = DSM_SLAB_PAGES_MAX;
  unsigned best = longest, most = 0;
  for (unsigned pages = longest / 2 + 1; pages <= longest; pages++) {
    unsigned count = capacity(size, pages, dsm_slab_choose_unit(size, pages));
    if (count * best > most * pages) best = pages, most = count;
    if (most * size * 32 >= best * DSM_ARENA_PAGE_BYTES * 31) break; /* 97 % is enough */
  }
  return best;
}

/* Replacing extents of varying sizes leaves holes of about two slabs, unless each has its own slab.
 * The best length has the least sum of those holes and of the pages that the budget fills. */
unsigned dsm_slab_pages_within(uint64_t bytes, uint32_t budget) {
  unsigned size = (unsigned)bytes, best = 0;
  uint64_t least = UINT64_MAX;
  for (unsigned pages = dsm_slab_least_pages(bytes); pages <= DSM_SLAB_PAGES_MAX; pages++) {
    uint64_t count = capacity(size, pages, dsm_slab_choose_unit(size, pages));
    uint64_t cost =
        (budget + 2 * (count - 1) * size) * pages * DSM_ARENA_PAGE_BYTES / (count * size);
    if (cost < least) best = pages, least = cost;
    if (budget + 2 * (count - 1) * size > least) break;
  }
  return best;
}
