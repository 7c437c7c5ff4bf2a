/* Backs and initializes the packed and the ordinary stripe copies. */
#include "packing.h"

#include "../base/crash.h"
#include "../mem/backing.h"
#include "../mem/run.h"
#include "../mem/sparse.h"
#include "stripe.h"

uint64_t dsm_packing_capacity(const dsm_layout *layout) {
  return (layout->pages - layout->packed_copies - sizeof(dsm_packed_copies_shm)) /
         sizeof(dsm_stripe_copy_shm);
}

/* Whether all stripes that are routed to the node have packed copies there. */
static bool packs_all_routed(const dsm_space *space, unsigned node) {
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++) {
    dsm_route route;
    if (!dsm_route_decode(dsm_load_relaxed_u64(dsm_space_route(space, stripe)), stripe, &route) ||
        (dsm_route_contains(&route, node) &&
         dsm_space_stored_copy_offset(space, node, stripe) < space->layout.packed_copies))
      return false;
  }
  return true;
}

static void init_ordinary(dsm_space *space, unsigned node) {
  dsm_stripe_copy_shm *copies = (void *)(space->nodes[node].base + space->layout.stripe_copies);
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++)
    dsm_stripe_init(space, node, &copies[stripe]);
}

dsm_status dsm_packing_init(dsm_call *call, unsigned node, bool is_initial) {
  dsm_space *space = call->space;
  const dsm_layout *layout = &space->layout;
  bool is_sparse = layout->packed_copies && is_initial && packs_all_routed(space, node);
  uint64_t start = is_sparse ? layout->packed_copies : layout->stripe_copies;
  DSM_TRY(dsm_backing_acquire(call, &space->nodes[node], start, layout->pages - start));
  if (!is_sparse) init_ordinary(space, node);
  if (!layout->packed_copies) return DSM_OK;
  dsm_packed_copies_shm *packed = dsm_space_packed_copies(space, node);
  dsm_stripe_init(space, node, &packed->empty);
  for (uint64_t i = 0; i < dsm_packing_capacity(layout); i++)
    dsm_stripe_init(space, node, &packed->copies[i]);
  dsm_sparse_write(space, node, is_sparse);
  return DSM_OK;
}

dsm_status dsm_packing_expand(dsm_call *call, unsigned node) {
  dsm_space *space = call->space;
  const dsm_layout *layout = &space->layout;
  if (!dsm_sparse_read(space, node)) return DSM_OK;
  uint64_t bytes = layout->packed_copies - layout->stripe_copies;
  dsm_status status = dsm_backing_acquire(call, &space->nodes[node], layout->stripe_copies, bytes);
  DSM_TRY(dsm_fail_if_full(call, status, "no space for the node's tables", (int)node, bytes));
  DSM_TRY(dsm__arena_lock(call, node));
  if (dsm_sparse_read(space, node)) {
    init_ordinary(space, node);
    DSM_CRASH_POINT("packing.initialized");
    dsm_sparse_write(space, node, false);
  }
  dsm__arena_unlock(call, node);
  return DSM_OK;
}
