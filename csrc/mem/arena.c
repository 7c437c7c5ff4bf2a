/* Allocates and frees page runs under the arena's lock. */
#include "arena.h"

#include "../base/crash.h"
#include "../base/sizes.h"
#include "growth.h"
#include "lock.h"
#include "nodes.h"
#include "pin.h"
#include "backing.h"
#include "run.h"
#include "window.h"

#define RECLAIM_TRIES 3
#define CHUNK_PAGES_MIN 256u  /* a small arena grows by 256 KiB at a time */
#define CHUNK_PAGES_MAX 2048u /* a large one by 2 MiB */
#define COLD_PAGES 8192u      /* a longer run is not cut from a chunk, but backed by itself */
#define GROWTH_WAIT_MS 20u    /* for the lock, once the memory has been obtained */
#define UNBACKED_STEPS 64u    /* runs examined before the end of the segment is preferred */
#define CHUNK_FRACTION 32u    /* chunk as a fraction of the backed pages; bounds the waste */
#define OUTSIDE_STEPS 32u     /* runs examined per bin for one outside a window */

static dsm_status full(dsm_call *call, unsigned node, uint64_t pages) {
  dsm_arena_usage usage = {0};
  dsm_arena_usage_read(call, node, &usage);
  return dsm_fail(
      call, DSM_STORE_FULL, "the store is full", (int)node, -1, pages * DSM_ARENA_PAGE_BYTES,
      (usage.total_pages - usage.unbacked_pages - usage.free_pages) * DSM_ARENA_PAGE_BYTES);
}

/* Backs the page map entries of a run, and the entry that follows it. */
static dsm_status populate_entries(dsm_call *call, unsigned node, uint64_t page, uint64_t pages) {
  const dsm_layout *layout = &call->space->layout;
  uint64_t last = page + pages < layout->page_count ? page + pages : layout->page_count - 1;
  return dsm_os_segment_populate(&call->space->nodes[node],
                                 layout->pages + page * sizeof(dsm_page_shm),
                                 (last - page + 1) * sizeof(dsm_page_shm));
}

static dsm_status populate_pages(dsm_call *call, unsigned node, uint64_t page, uint64_t pages) {
  return dsm_os_segment_populate(&call->space->nodes[node], page * DSM_ARENA_PAGE_BYTES,
                                 pages * DSM_ARENA_PAGE_BYTES);
}

/* First unbacked run that starts with `pages` outside the window, which may be NULL; 0 if none. */
static uint64_t find_unbacked(dsm_log *log, unsigned node, uint64_t pages, const dsm_window *avoid,
                              uint64_t *found) {
  uint64_t page = dsm_log_get_sealed(log, node + 1, &dsm_arena_of(log, node)->unbacked);
  for (uint64_t steps = 0; page && steps < log->call->space->layout.page_count; steps++) {
    dsm_run run = dsm_run_get(log, node, page);
    if (log->status != DSM_OK) return 0;
    if (run.kind != DSM_RUN_UNBACKED) {
      dsm_log_corrupt(log, "a run in the unbacked list has the wrong kind", node + 1, page,
                      run.kind);
      return 0;
    }
    *found = run.pages;
    if (run.pages >= pages && !dsm_window_overlaps(avoid, page, pages)) return page;
    page = dsm_run_list_next(log, node, page);
    if (steps == UNBACKED_STEPS && !avoid) {
      uint64_t top = dsm_arena_top(log->call->space, node);
      if (top + pages <= log->call->space->layout.page_count) page = top;
    }
  }
  return 0;
}

/* Cuts `pages` from the front of an unbacked run; the rest stays in the list. */
static void carve(dsm_log *log, unsigned node, uint64_t page, uint64_t found, uint64_t pages) {
  dsm_arena_shm *arena = dsm_arena_of(log, node);
  dsm_run_list_remove(log, node, &arena->unbacked, page);
  dsm_run_count(log, node, &arena->unbacked_pages, -(int64_t)pages);
  if (found > pages) {
    dsm_run_set(log, node, page + pages, DSM_RUN_UNBACKED, found - pages);
    dsm_run_list_push(log, node, &arena->unbacked, page + pages);
  }
}

uint64_t dsm_arena_chunk_pages(uint64_t backed) {
  return dsm_min(dsm_max(backed / CHUNK_FRACTION, CHUNK_PAGES_MIN), CHUNK_PAGES_MAX);
}

/* The next step of an arena's growth, in pages. */
typedef struct growth {
  uint64_t page, found; /* an unbacked run and its length */
  uint64_t chunk;       /* the part of it to back */
} growth;

static dsm_status plan_growth(dsm_call *call, unsigned node, uint64_t pages,
                              const dsm_window *avoid, growth *out) {
  dsm_log log = dsm__arena_log(call, node);
  dsm_arena_usage usage;
  DSM_TRY(dsm_arena_usage_read(call, node, &usage));
  *out = (growth){0};
  out->page = find_unbacked(&log, node, pages, avoid, &out->found);
  if (log.status != DSM_OK) return log.status;
  if (out->page == 0) return full(call, node, pages);
  uint64_t backed = usage.total_pages - usage.unbacked_pages;
  uint64_t usual = dsm_min(dsm_arena_chunk_pages(backed), dsm_growth_limit(call->space, backed));
  out->chunk = dsm_min(dsm_max(usual, pages), out->found);
  return DSM_OK;
}

/* Turns the planned chunk into free pages. If memory is short, it shrinks down to `pages`. */
static dsm_status back_chunk(dsm_call *call, unsigned node, uint64_t pages, const growth *plan) {
  dsm_log log = dsm__arena_log(call, node);
  uint64_t page = plan->page, chunk = plan->chunk;
  dsm_status status = DSM_STORE_FULL;
  for (; chunk >= pages; chunk = chunk > pages && chunk / 2 < pages ? pages : chunk / 2) {
    status = populate_entries(call, node, page, chunk);
    if (status == DSM_OK) status = populate_pages(call, node, page, chunk);
    if (status != DSM_STORE_FULL || chunk == pages) break;
  }
  if (status != DSM_OK) return status == DSM_STORE_FULL ? full(call, node, pages) : status;
  DSM_CRASH_POINT("arena.backed");
  carve(&log, node, page, plan->found, chunk);
  dsm_run_merge(&log, node, page, chunk, DSM_RUN_FREE);
  return dsm_log_commit(&log);
}

static dsm_status grow(dsm_call *call, unsigned node, uint64_t pages, const dsm_window *avoid) {
  growth plan;
  DSM_TRY(plan_growth(call, node, pages, avoid, &plan));
  return back_chunk(call, node, pages, &plan);
}

/* Grows the arena until `pages` can be taken from its free pages without the reserve. */
static dsm_status protect_reserve(dsm_call *call, unsigned node, uint64_t pages, bool may_grow,
                                  const dsm_window *avoid) {
  uint64_t reserve = call->uses_reserve ? 0 : dsm_arena_reserve_pages(call->space);
  while (reserve) {
    dsm_arena_usage usage;
    DSM_TRY(dsm_arena_usage_read(call, node, &usage));
    if (usage.free_pages >= reserve + pages) break;
    /* If no free run fits, the caller backs a new one. */
    dsm_log log = dsm__arena_log(call, node);
    if (usage.free_pages >= reserve && !dsm_run_find(&log, node, pages)) return log.status;
    dsm_status status = may_grow ? grow(call, node, 1, avoid) : DSM_STORE_FULL;
    if (status != DSM_OK) return status == DSM_STORE_FULL ? full(call, node, pages) : status;
  }
  return DSM_OK;
}

void dsm_arena_start_reserve(dsm_call *call) {
  dsm_store_relaxed_u64(&dsm_space_control(call->space)->has_reserve, 1);
  for (unsigned node = 0; node < call->space->node_count; node++) {
    dsm_call own = dsm_call_make(call->space, call->wait_ms);
    if (!dsm_space_present(call->space, node) || dsm__arena_lock(&own, node) != DSM_OK) continue;
    protect_reserve(&own, node, 0, true, NULL); /* otherwise the next allocation backs it */
    dsm__arena_unlock(&own, node);
  }
}

/* A short free run that starts or ends with `pages` outside the window; 0 if none is found. */
static uint64_t find_outside(dsm_log *log, const dsm_window *avoid, uint64_t pages) {
  unsigned node = avoid->node;
  for (unsigned bin = dsm_run_bin(pages); bin < DSM_BIN_COUNT; bin++) {
    uint64_t page = dsm_log_get_sealed(log, node + 1, &dsm_arena_of(log, node)->bins[bin]);
    for (unsigned step = 0; page && step < OUTSIDE_STEPS; step++) {
      dsm_run run = dsm_run_get(log, node, page);
      if (log->status == DSM_OK && run.kind != DSM_RUN_FREE)
        dsm_log_corrupt(log, "a run in a free list is not free", node + 1, page, run.kind);
      if (log->status != DSM_OK) return 0;
      if (run.pages >= pages && (!dsm_window_overlaps(avoid, page, pages) ||
                                 !dsm_window_overlaps(avoid, page + run.pages - pages, pages)))
        return page;
      page = dsm_run_list_next(log, node, page);
    }
  }
  return 0;
}

/* Splits a free run to size and assigns it to the target. Returns DSM_NOT_FOUND if none fits. */
static dsm_status take_free(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                            uint64_t pages, const dsm_window *avoid, dsm_atomic_u64 *target) {
  dsm_log log = dsm__arena_log(call, node);
  uint64_t page = avoid ? find_outside(&log, avoid, pages) : dsm_run_find(&log, node, pages);
  if (log.status != DSM_OK) return log.status;
  if (page == 0) return DSM_NOT_FOUND;
  dsm_run run = dsm_run_get(&log, node, page);
  if (log.status == DSM_OK) {
    dsm_run_bin_remove(&log, node, page, run.pages);
    if (dsm_window_overlaps(avoid, page, pages)) {
      dsm_run_bin_insert(&log, node, page, run.pages - pages);
      page += run.pages - pages;
    } else if (run.pages > pages) {
      dsm_run_bin_insert(&log, node, page + pages, run.pages - pages);
    }
    dsm_run_set(&log, node, page, kind, pages);
    dsm_run_set_stripe(&log, node, page, stripe);
    dsm_log_set_sealed(&log, node + 1, target, page);
    dsm_arena_shm *arena = dsm_arena_of(&log, node);
    uint64_t left = dsm_log_get_sealed(&log, node + 1, &arena->free_pages);
    if (left < dsm_load_relaxed_u32(&arena->idle_pages))
      dsm_store_relaxed_u32(&arena->idle_pages, (uint32_t)left);
  }
  return dsm_log_commit(&log);
}

/* Takes a long run directly from the unbacked pages. It is backed after the unlock. */
static dsm_status take_cold(dsm_call *call, unsigned node, uint32_t stripe, uint64_t pages,
                            dsm_atomic_u64 *target, uint64_t *page) {
  dsm_log log = dsm__arena_log(call, node);
  uint64_t found = 0;
  *page = find_unbacked(&log, node, pages, NULL, &found);
  if (log.status != DSM_OK) return log.status;
  if (*page == 0) return full(call, node, pages);
  dsm_status status = populate_entries(call, node, *page, pages);
  if (status != DSM_OK) return status == DSM_STORE_FULL ? full(call, node, pages) : status;
  carve(&log, node, *page, found, pages);
  dsm_run_set(&log, node, *page, DSM_RUN_COLD, pages);
  dsm_run_set_stripe(&log, node, *page, stripe);
  dsm_log_set_sealed(&log, node + 1, target, *page);
  return dsm_log_commit(&log);
}

/* Backs a cold run. The stripe owns it, so one store under the stripe's lock changes its kind. */
static dsm_status warm(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                       uint64_t page, uint64_t pages, dsm_atomic_u64 *target) {
  const dsm_os_segment *segment = &call->space->nodes[node];
  uint64_t offset = page * DSM_ARENA_PAGE_BYTES, bytes = pages * DSM_ARENA_PAGE_BYTES;
  dsm_backing_prefault(call->space, segment, offset, bytes);
  dsm_status status = dsm_backing_acquire(call, segment, offset, bytes);
  DSM_CRASH_POINT("arena.warm");
  if (status == DSM_OK) {
    dsm_sealed_store(call->space, node + 1, &dsm_space_page(call->space, node, page)->run,
                     (uint64_t)kind << 28 | pages);
    return DSM_OK;
  }
  DSM_TRY(dsm_arena_free(call, node, stripe, target));
  return status == DSM_STORE_FULL ? full(call, node, pages) : status;
}

static dsm_status take_once(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                            uint64_t pages, dsm_atomic_u64 *target, uint64_t *cold_page) {
  dsm_status status = protect_reserve(call, node, pages, true, NULL);
  if (status == DSM_OK) status = take_free(call, node, stripe, kind, pages, NULL, target);
  if (status == DSM_NOT_FOUND && pages > COLD_PAGES) {
    status = take_cold(call, node, stripe, pages, target, cold_page);
  } else if (status == DSM_NOT_FOUND) {
    status = grow(call, node, pages, NULL);
    if (status == DSM_OK) status = take_free(call, node, stripe, kind, pages, NULL, target);
  }
  return status;
}

/* If the kernel has no memory left, reclaims the free memory of other nodes, and finally this
 * arena's fragmented free runs. */
static dsm_status take_locked(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                              uint64_t pages, dsm_atomic_u64 *target, uint64_t *cold_page) {
  dsm_arena_usage usage;
  dsm_status status = take_once(call, node, stripe, kind, pages, target, cold_page);
  for (int tries = 0; DSM_UNLIKELY(status == DSM_STORE_FULL) && tries < RECLAIM_TRIES; tries++) {
    if (dsm_arena_available_read(call, node, &usage) != DSM_OK ||
        usage.free_pages + usage.unbacked_pages < pages)
      break;
    uint64_t given = tries + 1 < RECLAIM_TRIES
                         ? dsm_backing_reclaim(call, pages * DSM_ARENA_PAGE_BYTES, (int)node)
                         : dsm_backing_release_free(call, node);
    /* Back the merged run before the reserve, which might otherwise be cut from it. */
    if (given && tries + 1 == RECLAIM_TRIES && pages <= COLD_PAGES) grow(call, node, pages, NULL);
    if (given) status = take_once(call, node, stripe, kind, pages, target, cold_page);
  }
  return status;
}

/* Allocates from the free pages. Otherwise returns DSM_NOT_FOUND, and a plan if a chunk helps. */
static dsm_status take_or_plan(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                               uint64_t pages, dsm_atomic_u64 *target, growth *plan) {
  DSM_TRY(dsm__arena_lock_reclaiming(call, node));
  dsm_status status = protect_reserve(call, node, pages, false, NULL);
  if (status == DSM_OK) status = take_free(call, node, stripe, kind, pages, NULL, target);
  if (DSM_UNLIKELY(status != DSM_OK)) {
    if (status == DSM_CORRUPT) DSM_TRY(dsm__arena_rebuild(call, node));
    if (status == DSM_CORRUPT || pages > COLD_PAGES ||
        plan_growth(call, node, pages, NULL, plan) != DSM_OK)
      plan->chunk = 0;
    status = DSM_NOT_FOUND;
  }
  dsm__arena_unlock(call, node);
  return status;
}

/* Obtains a chunk's memory without the lock, and then adds it unless another thread has done so. A
 * failure is left for the allocation to find. */
static void grow_unlocked(dsm_call *call, unsigned node, uint64_t pages, growth plan) {
  dsm_call own = dsm_call_make(call->space, GROWTH_WAIT_MS);
  uint64_t huge = dsm_pages_of(dsm_os_huge_page_bytes());
  if (plan.chunk >= huge / 2) /* so that the next chunk starts with a huge page */
    plan.chunk = dsm_min(dsm_round_up(plan.page + pages, huge) - plan.page, plan.found);
  if (!dsm_backing_prefault(own.space, &own.space->nodes[node], plan.page * DSM_ARENA_PAGE_BYTES,
                            plan.chunk * DSM_ARENA_PAGE_BYTES) ||
      dsm__arena_lock(&own, node) != DSM_OK)
    return;
  growth rest;
  uint64_t end = plan.page + plan.chunk;
  if (plan_growth(&own, node, pages, NULL, &rest) == DSM_OK && rest.page >= plan.page &&
      rest.page < end) {
    rest.chunk = dsm_min(end - rest.page, rest.found);
    back_chunk(&own, node, rest.chunk, &rest);
  }
  dsm__arena_unlock(&own, node);
}

/* Allocates by any means, including growth under the lock. */
static dsm_status take_growing(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                               uint64_t pages, dsm_atomic_u64 *target) {
  DSM_TRY(dsm__arena_lock_reclaiming(call, node));
  uint64_t cold_page = 0;
  dsm_status status = take_locked(call, node, stripe, kind, pages, target, &cold_page);
  if (DSM_UNLIKELY(status == DSM_CORRUPT)) {
    DSM_TRY(dsm__arena_rebuild(call, node));
    status = take_locked(call, node, stripe, kind, pages, target, &cold_page);
  }
  dsm__arena_unlock(call, node);
  if (status == DSM_OK && cold_page)
    status = warm(call, node, stripe, kind, cold_page, pages, target);
  return status;
}

dsm_status dsm_arena_take(dsm_call *call, unsigned node, uint32_t stripe, dsm_run_kind kind,
                          uint64_t pages, dsm_atomic_u64 *target) {
  growth plan;
  dsm_status status = take_or_plan(call, node, stripe, kind, pages, target, &plan);
  if (status == DSM_NOT_FOUND && dsm_backing_release_deferred(call))
    status = take_or_plan(call, node, stripe, kind, pages, target, &plan);
  if (DSM_LIKELY(status != DSM_NOT_FOUND)) return status;
  if (plan.chunk) grow_unlocked(call, node, pages, plan);
  status = take_growing(call, node, stripe, kind, pages, target);
  if (status == DSM_STORE_FULL && dsm_backing_finish_releases(call))
    status = take_growing(call, node, stripe, kind, pages, target);
  return status;
}

dsm_status dsm_arena_take_outside(dsm_call *call, const dsm_window *window, bool may_grow,
                                  uint32_t stripe, dsm_run_kind kind, uint64_t pages,
                                  dsm_atomic_u64 *target) {
  unsigned node = window->node;
  DSM_TRY(dsm__arena_lock(call, node));
  dsm_status status = protect_reserve(call, node, pages, may_grow, window);
  if (status == DSM_OK) status = take_free(call, node, stripe, kind, pages, window, target);
  if (status == DSM_NOT_FOUND && may_grow && (status = grow(call, node, pages, window)) == DSM_OK)
    status = take_free(call, node, stripe, kind, pages, window, target);
  if (DSM_UNLIKELY(status == DSM_CORRUPT)) DSM_TRY(dsm__arena_rebuild(call, node));
  dsm__arena_unlock(call, node);
  return status == DSM_NOT_FOUND ? full(call, node, pages) : status;
}

/* The first page of the run in `source` if a process pins it, or 0. The stripe's lock keeps the
 * word and the run's head fixed. A corrupt word is left for free_locked to report. */
static uint64_t find_pinned(dsm_call *call, unsigned node, const dsm_atomic_u64 *source) {
  dsm_log log = dsm__arena_log(call, node);
  uint64_t page = dsm_log_read_sealed(&log, node + 1, source);
  if (page == 0) return 0;
  dsm_run_kind kind = dsm_run_get(&log, node, page).kind;
  if (kind == DSM_RUN_SLAB || kind == DSM_RUN_TABLE) return 0;
  return dsm_pin_taken(call->space, node, page) ? page : 0;
}

static dsm_status free_locked(dsm_call *call, unsigned node, uint32_t stripe, bool pinned,
                              dsm_atomic_u64 *source) {
  dsm_log log = dsm__arena_log(call, node);
  dsm_arena_shm *arena = &dsm_space_node(call->space, node)->arena;
  uint64_t page = dsm_log_get_sealed(&log, node + 1, source);
  if (log.status != DSM_OK || page == 0) return log.status;
  dsm_run run;
  DSM_TRY(dsm_run_read(call, node, page, &run));
  bool is_used = run.kind >= DSM_RUN_SLAB && run.kind <= DSM_RUN_COLD;
  if (DSM_UNLIKELY(!is_used || run.stripe != stripe)) {
    if (is_used) dsm_run_invalidate_owner(call->space, node, page);
    return dsm_fail(call, DSM_CORRUPT, "the released run does not belong to this stripe", (int)node,
                    stripe, run.kind, run.stripe);
  }
  dsm_log_set_sealed(&log, node + 1, source, 0);
  if (run.kind == DSM_RUN_VALUE && pinned) {
    dsm_run_set(&log, node, page, DSM_RUN_LIMBO, run.pages);
    dsm_run_list_push(&log, node, &arena->limbo, page);
    dsm_run_count(&log, node, &arena->limbo_pages, (int64_t)run.pages);
  } else if (run.kind == DSM_RUN_COLD) {
    dsm_backing_discard(call->space, node, page, run.pages);
    dsm_run_merge(&log, node, page, run.pages, DSM_RUN_UNBACKED);
  } else {
    dsm_run_release(&log, node, page, run.pages);
  }
  return dsm_log_commit(&log);
}

dsm_status dsm_arena_free(dsm_call *call, unsigned node, uint32_t stripe, dsm_atomic_u64 *source) {
  uint64_t pinned = find_pinned(call, node, source);
  DSM_TRY(dsm__arena_lock(call, node));
  dsm_status status = free_locked(call, node, stripe, pinned != 0, source);
  if (DSM_UNLIKELY(status == DSM_CORRUPT)) {
    DSM_TRY(dsm__arena_rebuild(call, node));
    pinned = find_pinned(call, node, source);
    status = free_locked(call, node, stripe, pinned != 0, source);
  }
  dsm__arena_unlock(call, node);
  /* The pin may have been released before its owner could see the run in limbo. After a kill here,
   * dsm_pin_clear sets the hint. */
  if (pinned && !dsm_pin_taken(call->space, node, pinned))
    dsm_store_release_u32(&dsm_space_node(call->space, node)->arena.limbo_hint, 1);
  return status;
}
