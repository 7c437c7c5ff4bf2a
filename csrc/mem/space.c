/* Finds a stripe's copy in a cluster that packs them (stripe/packing.h). */
#include "space.h"

#include "sparse.h"

uint64_t dsm__space_packed_copy_offset(const dsm_space *space, unsigned node, uint32_t stripe) {
  uint64_t offset = dsm_space_stored_copy_offset(space, node, stripe);
  if (offset < space->layout.packed_copies && dsm_sparse_read(space, node))
    return space->layout.packed_copies + offsetof(dsm_packed_copies_shm, empty);
  return offset;
}
