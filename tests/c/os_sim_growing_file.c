/* A growing file of the simulated kernel is a segment, which is already mapped. */
#include "../../csrc/os/os_growing_file.h"
#include "os_sim_world.h"

dsm_status dsm_os_growing_file_map(const dsm_os_segment *file, uint64_t offset, uint64_t bytes,
                                   uint8_t **out) {
  if (dsm__sim_fails() || offset + bytes > file->bytes) return DSM_STORE_FULL;
  *out = file->base + offset;
  return DSM_OK;
}

void dsm_os_growing_file_unmap(uint8_t *start, uint64_t bytes) {
  (void)start;
  (void)bytes;
}

dsm_status dsm_os_growing_file_back(const dsm_os_segment *file, uint8_t *start, uint64_t offset,
                                    uint64_t bytes) {
  DSM_ASSERT(start == file->base + offset);
  return dsm_os_segment_populate(file, offset, bytes);
}
