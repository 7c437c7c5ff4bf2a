/* The simulated kernel: the holes of a segment. */
#include "../../csrc/base/limits.h"
#include "../../csrc/os/os_holes.h"
#include "os_sim.h"

bool dsm_os_segment_next_data(const dsm_os_segment *segment, uint64_t offset, uint64_t *start,
                              uint64_t *end) {
  while (offset < segment->bytes && !dsm_sim_backed(segment, offset))
    offset += DSM_PAGE_BYTES - offset % DSM_PAGE_BYTES;
  *start = offset;
  while (offset < segment->bytes && dsm_sim_backed(segment, offset))
    offset += DSM_PAGE_BYTES - offset % DSM_PAGE_BYTES;
  *end = offset;
  return *start < *end;
}
