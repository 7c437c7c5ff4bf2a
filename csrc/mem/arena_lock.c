/* Locks an arena and reads the state that the lock protects. */
#include "../base/crash.h"
#include "lock.h"
#include "nodes.h"
#include "run.h"

#define RESERVE_PAGES 2048u    /* in all arenas together */
#define RESERVE_PAGES_MIN 128u /* in one arena: enough for the longest key */
#define RESERVE_SHARE 32u      /* a small segment reserves at most this fraction */

#define ARENA_SALT 0x4152454E41ull

dsm_log dsm__arena_log(dsm_call *call, unsigned node) {
  return dsm_log_make(call, dsm_space_arena_intent(call->space, node), ARENA_SALT + node);
}

/* After corruption: completes or discards the intent, and rebuilds all state derived from the run
 * heads. The lock is held, and is released on failure. */
dsm_status dsm__arena_rebuild(dsm_call *call, unsigned node) {
  dsm_lock_shm *lock = dsm_space_node_lock(call->space, node);
  dsm_intent_complete(call, dsm_space_arena_intent(call->space, node), ARENA_SALT + node);
  dsm_status status = dsm__arena_follow(call, node);
  if (status == DSM_OK) return status;
  dsm_store_release_u32(&lock->quarantined, 1);
  dsm_lock_drop(lock);
  return status;
}

dsm_status dsm__arena_lock(dsm_call *call, unsigned node) {
  bool must_repair;
  dsm_lock_shm *lock = dsm_space_node_lock(call->space, node);
  dsm_status status;
  /* Once the mappings are confirmed current, this lock keeps the id's segment fixed
   * (mem/nodes.h). */
  for (;;) {
    status = dsm_lock_take_any(call, lock, &must_repair);
    if (status != DSM_OK) {
      call->fault.node = (int32_t)node;
      return status;
    }
    if (DSM_LIKELY(dsm_space_current(call->space, dsm_space_epoch(call->space)))) break;
    dsm_lock_drop(lock);
    dsm_nodes_follow(call);
  }
  if (DSM_UNLIKELY(!dsm_space_present(call->space, node))) {
    dsm_lock_drop(lock);
    DSM_TRY(dsm_nodes_require_mapped(call));
    return dsm_fail(call, DSM_CORRUPT, "the node does not exist", (int)node, -1, 0, 0);
  }
  if (DSM_UNLIKELY(must_repair)) {
    status = dsm_intent_replay(call, dsm_space_arena_intent(call->space, node), ARENA_SALT + node);
    /* The dead holder may have cleared the hint without scanning, or died before setting it. */
    dsm_store_release_u32(&dsm_space_node(call->space, node)->arena.limbo_hint, 1);
    DSM_CRASH_POINT("arena.recovered");
    dsm_lock_repaired(lock, status);
  }
  if (DSM_UNLIKELY(dsm_load_relaxed_u32(&lock->quarantined) != 0))
    return dsm__arena_rebuild(call, node);
  return DSM_OK;
}

void dsm__arena_unlock(dsm_call *call, unsigned node) {
  dsm_lock_drop(dsm_space_node_lock(call->space, node));
}

dsm_status dsm_arena_rebuild(dsm_call *call, unsigned node) {
  DSM_TRY(dsm__arena_lock(call, node));
  DSM_TRY(dsm__arena_rebuild(call, node));
  dsm__arena_unlock(call, node);
  return DSM_OK;
}

dsm_status dsm_run_read(dsm_call *call, unsigned node, uint64_t page, dsm_run *out) {
  dsm_log log = dsm__arena_log(call, node);
  *out = dsm_run_get(&log, node, page);
  if (log.status != DSM_OK) return log.status;
  if (out->kind >= DSM_RUN_SLAB && out->kind <= DSM_RUN_COLD) {
    bool ok;
    const dsm_atomic_u64 *link = &dsm_space_page(call->space, node, page)->link;
    out->stripe = (uint32_t)dsm_link_unseal(dsm_load_relaxed_u64(link),
                                            dsm_space_locator(call->space, node + 1, link), &ok);
    if (!ok)
      return dsm_fail(call, DSM_CORRUPT, "a run's owner word is corrupt", (int)node, -1, page, 0);
  }
  return DSM_OK;
}

void dsm_run_invalidate_owner(const dsm_space *space, unsigned node, uint64_t page) {
  dsm_atomic_u64 *link = &dsm_space_page(space, node, page)->link;
  uint64_t valid = dsm_link_seal(0, dsm_space_locator(space, node + 1, link));
  dsm_store_release_u64(link, valid ^ ~DSM_LINK_VALUE_MASK);
}

dsm_status dsm_arena_read_run(dsm_call *call, unsigned node, uint64_t page, dsm_run *out) {
  DSM_TRY(dsm__arena_lock(call, node));
  dsm_status status = dsm_run_read(call, node, page, out);
  dsm__arena_unlock(call, node);
  return status;
}

dsm_status dsm_arena_usage_read(dsm_call *call, unsigned node, dsm_arena_usage *out) {
  dsm_log log = dsm__arena_log(call, node);
  const dsm_arena_shm *arena = dsm_arena_of(&log, node);
  out->total_pages = call->space->layout.page_count - call->space->layout.data_page;
  out->free_pages = dsm_log_get_sealed(&log, node + 1, &arena->free_pages);
  out->unbacked_pages = dsm_log_get_sealed(&log, node + 1, &arena->unbacked_pages);
  out->limbo_pages = dsm_log_get_sealed(&log, node + 1, &arena->limbo_pages);
  return log.status;
}

uint64_t dsm_arena_reserve_pages(const dsm_space *space) {
  if (!dsm_load_relaxed_u64(&dsm_space_control(space)->has_reserve)) return 0;
  uint64_t pages = RESERVE_PAGES / (space->node_count ? space->node_count : 1);
  uint64_t most = space->layout.page_count / RESERVE_SHARE;
  if (pages < RESERVE_PAGES_MIN) pages = RESERVE_PAGES_MIN;
  return pages < most ? pages : most;
}

dsm_status dsm_arena_available_read(dsm_call *call, unsigned node, dsm_arena_usage *out) {
  DSM_TRY(dsm_arena_usage_read(call, node, out));
  uint64_t reserve = dsm_arena_reserve_pages(call->space);
  uint64_t backed = reserve < out->free_pages ? reserve : out->free_pages, rest = reserve - backed;
  out->free_pages -= backed;
  out->unbacked_pages -= rest < out->unbacked_pages ? rest : out->unbacked_pages;
  return DSM_OK;
}
