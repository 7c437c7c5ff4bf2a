/* Resizes the tables of all stripes, one stripe at a time. */
#include "presize.h"

#include "../mem/store_file.h"
#include "../stripe/route.h"
#include "../stripe/table_growth.h"
#include "stripe_lock.h"
#include "stripe_notify.h"

#define AMPLE_BYTES_PER_KEY 512u /* a table takes at most 26 */

static bool has_ample_memory(dsm_space *space, uint64_t copies) {
  uint64_t pages = 0;
  for (unsigned node = 0; node < space->node_count; node++) {
    dsm_call call = dsm_call_make(space, 0);
    dsm_arena_usage usage;
    if (dsm_space_intact(space, node) && dsm_arena_available_read(&call, node, &usage) == DSM_OK)
      pages += usage.free_pages + usage.unbacked_pages;
  }
  uint64_t bytes = copies * AMPLE_BYTES_PER_KEY;
  return pages * DSM_ARENA_PAGE_BYTES >= bytes && dsm_store_available_bytes(space) >= bytes;
}

static dsm_status grow_table(dsm_call *call, unsigned node, uint32_t stripe, uint64_t keys) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  uint64_t used;
  DSM_TRY(dsm_sealed_read(call, node + 1, &copy->used, &used));
  uint64_t live = used / DSM_LIVE_ONE;
  return live < keys ? dsm_table_presize(call, node, stripe, keys - live) : DSM_OK;
}

/* Grows each table to hold `keys`, or shrinks the oversized ones if that is 0. */
static void resize_tables(dsm_space *space, uint64_t keys, uint32_t replicas) {
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++) {
    dsm_call call = dsm_call_make(space, 0);
    dsm_route route;
    call.evicting = true;
    dsm_status status = dsm_stripe_take(&call, stripe, &route);
    if (status != DSM_OK) continue;
    for (uint32_t i = 0; i < route.count && i < replicas && status == DSM_OK; i++)
      status = keys ? grow_table(&call, route.nodes[i], stripe, keys)
                    : dsm_table_shrink(&call, route.nodes[i], stripe);
    dsm_stripe_drop_keys(&call, stripe, &route, 0);
  }
}

void dsm_presize_tables(dsm_space *space, uint64_t keys, uint32_t replicas) {
  uint64_t per_stripe = keys / space->stripe_count;
  if (per_stripe && per_stripe < DSM_LIVE_ONE && has_ample_memory(space, keys * replicas))
    resize_tables(space, per_stripe, replicas);
}

void dsm_shrink_tables(dsm_space *space) {
  resize_tables(space, 0, DSM_REPLICAS_MAX);
}
