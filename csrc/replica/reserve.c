/* Measures the free memory of the arenas and the kernel. */
#include "reserve.h"

#include "../mem/arena.h"
#include "../mem/eviction.h"

/* Sets *fullest to the node that limits the result, or to -1 if the kernel does. */
static uint64_t measure_free(dsm_space *space, int *fullest) {
  *fullest = -1;
  uint64_t least = UINT64_MAX, backed = 0, available = dsm_os_available_bytes();
  for (unsigned node = 0; node < space->node_count; node++) {
    dsm_call call = dsm_call_make(space, 0);
    dsm_arena_usage usage;
    if (!dsm_space_present(space, node) || dsm_arena_usage_read(&call, node, &usage) != DSM_OK)
      continue;
    uint64_t bytes = (usage.free_pages + usage.unbacked_pages) * DSM_ARENA_PAGE_BYTES;
    if (bytes < least) least = bytes, *fullest = (int)node;
    backed += usage.free_pages * DSM_ARENA_PAGE_BYTES;
  }
  if (available >= least || backed >= least - available) return least;
  *fullest = -1;
  return available + backed;
}

uint64_t dsm_reserve_measure_free(dsm_space *space) {
  int fullest;
  return measure_free(space, &fullest);
}

bool dsm_reserve_obtain(dsm_space *space, uint64_t bytes) {
  dsm_call call = dsm_call_make(space, 0);
  for (unsigned attempt = 0;; attempt++) {
    int fullest;
    uint64_t left = measure_free(space, &fullest);
    if (left >= bytes) return true;
    if (fullest < 0) left = dsm_os_available_bytes();
    if (dsm_evict_memory(&call, fullest, bytes > left ? bytes - left : 0, attempt) != DSM_OK)
      return false;
  }
}

bool dsm_reserve_has_half_left(dsm_space *space, uint64_t bytes) {
  uint64_t pages = dsm_arena_reserve_pages(space) / 2 + bytes / DSM_ARENA_PAGE_BYTES;
  for (unsigned node = 0; node < space->node_count; node++) {
    dsm_call call = dsm_call_make(space, 0);
    dsm_arena_usage usage;
    if (dsm_space_present(space, node) && dsm_arena_usage_read(&call, node, &usage) == DSM_OK &&
        usage.free_pages < pages)
      return false;
  }
  return true;
}
