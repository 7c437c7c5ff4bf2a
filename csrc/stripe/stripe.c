/* Reserves and releases a stripe's memory. */
#include "stripe.h"

#include "../base/crash.h"
#include "table.h"

void dsm_stripe_init(dsm_space *space, unsigned node, dsm_stripe_copy_shm *copy) {
  dsm_atomic_u64 *words = (dsm_atomic_u64 *)(void *)copy;
  for (size_t i = 0; i < sizeof *copy / sizeof *words; i++)
    dsm_sealed_store(space, node + 1, &words[i], 0);
  for (size_t i = 0; i < DSM_INLINE_SLOTS; i++) dsm_store_relaxed_u64(&copy->inline_slots[i], 0);
}

dsm_status dsm_stripe_release_reserved(dsm_call *call, uint32_t stripe, unsigned node) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  dsm_log log = dsm_stripe_log(call, stripe);
  if (dsm_log_get_sealed(&log, node + 1, &copy->reserved) != 0)
    DSM_TRY(dsm_arena_free(call, node, stripe, &copy->reserved));
  for (unsigned i = 0; i < DSM_RETIRE_MAX && log.status == DSM_OK; i++)
    if (dsm_log_get_sealed(&log, node + 1, &copy->retire[i]) != 0)
      DSM_TRY(dsm_arena_free(call, node, stripe, &copy->retire[i]));
  return log.status;
}

dsm_status dsm_stripe_reserve_extent(dsm_call *call, unsigned node, uint32_t stripe, uint64_t bytes,
                                     uint64_t *slab) {
  return dsm_stripe_reserve_within(call, node, stripe, bytes, 0, slab);
}

dsm_status dsm_stripe_reserve_within(dsm_call *call, unsigned node, uint32_t stripe, uint64_t bytes,
                                     uint32_t budget, uint64_t *slab) {
  dsm_log log = dsm_stripe_log(call, stripe);
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  *slab = dsm_slab_find(&log, node, stripe, bytes);
  if (log.status != DSM_OK || *slab) return log.status;
  if (!dsm_slab_is_wide(bytes)) {
    if (dsm_log_read_sealed(&log, node + 1, &copy->spare) || log.status != DSM_OK)
      return log.status;
    return dsm_arena_take(call, node, stripe, DSM_RUN_SLAB, 1, &copy->spare);
  }
  uint64_t live = dsm_log_read_sealed(&log, node + 1, &copy->used) / DSM_LIVE_ONE;
  if (log.status != DSM_OK) return log.status;
  unsigned pages =
      budget ? dsm_slab_pages_within(bytes, budget) : dsm_slab_choose_pages(bytes, live);
  unsigned least = dsm_slab_least_pages(bytes);
  dsm_status status = dsm_stripe_reserve_run(call, node, stripe, DSM_RUN_SLAB, pages);
  if (status != DSM_STORE_FULL || pages == least) return status;
  return dsm_stripe_reserve_run(call, node, stripe, DSM_RUN_SLAB, least);
}

dsm_status dsm_stripe_reserve_run(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                                  uint64_t pages) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  dsm_log log = dsm_stripe_log(call, stripe);
  uint64_t held = dsm_log_get_sealed(&log, node + 1, &copy->reserved);
  if (log.status != DSM_OK) return log.status;
  if (held) {
    dsm_run run;
    DSM_TRY(dsm_run_read(call, node, held, &run));
    if (run.pages == pages && run.kind == kind) return DSM_OK;
    DSM_TRY(dsm_arena_free(call, node, stripe, &copy->reserved));
  }
  dsm_fetch_or_acq_rel_u32(&dsm_space_lock(call->space, stripe)->pending, DSM_PENDING_RELEASE);
  return dsm_arena_take(call, node, stripe, kind, pages, &copy->reserved);
}

uint64_t dsm_stripe_take_run(dsm_log *log, unsigned node, uint32_t stripe) {
  const dsm_layout *layout = &log->call->space->layout;
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(log->call->space, node, stripe);
  uint64_t page = dsm_log_get_sealed(log, node + 1, &copy->reserved);
  if (page < layout->data_page || page >= layout->page_count)
    dsm_log_corrupt(log, "the reserved run is outside the segment", node + 1, page, 0);
  dsm_log_set_sealed(log, node + 1, &copy->reserved, 0);
  return page * DSM_ARENA_PAGE_BYTES;
}
