/* Measures the free memory of the arenas and the kernel. */
#include "reserve.h"

#include "../mem/arena.h"

uint64_t dsm_reserve_measure_free(dsm_space *space) {
  uint64_t least = UINT64_MAX, backed = 0, available = dsm_os_available_bytes();
  for (unsigned node = 0; node < space->node_count; node++) {
    dsm_call call = dsm_call_make(space, 0);
    dsm_arena_usage usage;
    if (!dsm_space_present(space, node) || dsm_arena_usage_read(&call, node, &usage) != DSM_OK)
      continue;
    uint64_t bytes = (usage.free_pages + usage.unbacked_pages) * DSM_ARENA_PAGE_BYTES;
    if (bytes < least) least = bytes;
    backed += usage.free_pages * DSM_ARENA_PAGE_BYTES;
  }
  return available < least && backed < least - available ? available + backed : least;
}
