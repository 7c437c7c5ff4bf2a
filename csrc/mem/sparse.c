/* Reads and writes the marks of a sparse node. */
#include "sparse.h"

#include "../base/crash.h"

static dsm_atomic_u64 *first_mark(const dsm_space *space, unsigned node) {
  return (dsm_atomic_u64 *)(void *)(space->nodes[node].base + space->layout.stripe_copies) - 1;
}

static dsm_atomic_u64 *second_mark(const dsm_space *space, unsigned node) {
  return (dsm_atomic_u64 *)(void *)(space->nodes[node].base + space->layout.packed_copies);
}

bool dsm_sparse_read(const dsm_space *space, unsigned node) {
  return space->layout.packed_copies && space->nodes[node].base &&
         (dsm_load_acquire_u64(first_mark(space, node)) == DSM_SPARSE_MAGIC ||
          dsm_load_acquire_u64(second_mark(space, node)) == DSM_SPARSE_MAGIC);
}

void dsm_sparse_write(const dsm_space *space, unsigned node, bool is_sparse) {
  dsm_store_release_u64(first_mark(space, node), is_sparse ? DSM_SPARSE_MAGIC : 0);
  DSM_CRASH_POINT("sparse.marked");
  dsm_store_release_u64(second_mark(space, node), is_sparse ? DSM_SPARSE_MAGIC : 0);
}
