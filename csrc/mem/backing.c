/* Moves memory between the kernel and the arenas. */
#include "backing.h"

#include "../base/crash.h"
#include "../base/sizes.h"
#include "arena_return.h"
#include "eviction.h"
#include "recycling.h"
#include "run.h"
#include "store_file.h"

#define PAGES_MIN 16u          /* shorter runs are not worth two system calls */
#define BYTES_MIN (256u << 10) /* minimum to reclaim at a time */
#define SPARE_BYTES (1u << 20) /* at most this much of the free memory is never granted */
#define WAIT_MS_MIN 20u        /* for an arena, also in a call that otherwise does not wait */
#define TRIES 4                /* other processes may take the reclaimed memory */
/* With less memory to spare, pages stay small, because part of a huge page may be unreleasable. */
#define AMPLE_BYTES (128 * DSM_MIB)
#define HUGE_PAGE_RETRY_NS 1000000000u /* a refusal may have cost a futile compaction */
#define AWAIT_POLLS 500u
#define AWAIT_PAUSE_US 500u

bool dsm_backing_prefault(dsm_space *space, const dsm_os_segment *segment, uint64_t offset,
                          uint64_t bytes) {
  if (dsm_store_available_bytes(space) < bytes + AMPLE_BYTES) return false;
  if (dsm_os_monotonic_ns() >= dsm_load_relaxed_u64(&space->huge_pages_at_ns) &&
      !dsm_os_back_with_huge_pages(segment->base + offset, bytes))
    dsm_store_relaxed_u64(&space->huge_pages_at_ns, dsm_os_monotonic_ns() + HUGE_PAGE_RETRY_NS);
  DSM_CRASH_POINT("backing.huge");
  dsm_os_prefault(segment->base + offset, bytes);
  DSM_CRASH_POINT("backing.prefaulted");
  return true;
}

void dsm_backing_discard(const dsm_space *space, unsigned node, uint64_t page, uint64_t pages) {
  if (dsm_os_segment_can_discard(&space->nodes[node]))
    dsm_os_segment_discard(&space->nodes[node], page * DSM_ARENA_PAGE_BYTES,
                           pages * DSM_ARENA_PAGE_BYTES);
}

/* Returns up to `pages` from the start of a free run, but not the reserve. Returns the bytes. */
static uint64_t release_run(dsm_call *call, unsigned node, uint64_t page, uint64_t pages) {
  dsm_log log = dsm__arena_log(call, node);
  dsm_run run = dsm_run_get(&log, node, page);
  dsm_arena_usage usage;
  if (log.status != DSM_OK || dsm_arena_available_read(call, node, &usage) != DSM_OK) return 0;
  if (pages > run.pages || run.pages - pages < PAGES_MIN) pages = run.pages;
  if (pages > usage.free_pages && !call->uses_reserve) pages = usage.free_pages;
  if (!pages) return 0;
  dsm_run_bin_remove(&log, node, page, run.pages);
  if (run.pages > pages) dsm_run_bin_insert(&log, node, page + pages, run.pages - pages);
  uint64_t first = dsm_run_merge(&log, node, page, pages, DSM_RUN_UNBACKED);
  uint64_t end = first + dsm_run_get(&log, node, first).pages;
  if (dsm_log_commit(&log) != DSM_OK) return 0;
  DSM_CRASH_POINT("room.given");
  dsm_atomic_u32 *idle = &dsm_arena_of(&log, node)->idle_pages;
  dsm_store_relaxed_u32(idle, (uint32_t)(dsm_max(dsm_load_relaxed_u32(idle), pages) - pages));
  /* A kernel page of any size that the run shares with an unbacked neighbor can go too. */
  uint64_t unit = dsm_pages_of(dsm_os_huge_page_bytes());
  first = dsm_max(first, dsm_round_down(page, unit));
  end = dsm_min(end, dsm_round_up(page + pages, unit));
  dsm_backing_discard(call->space, node, first, end - first);
  return pages * DSM_ARENA_PAGE_BYTES;
}

/* Starts with long runs, because they are few. */
static uint64_t release_runs(dsm_call *call, unsigned node, uint64_t bytes, uint64_t pages_min) {
  uint64_t released = 0, wanted = bytes / DSM_ARENA_PAGE_BYTES;
  if (wanted > call->space->layout.page_count) wanted = call->space->layout.page_count;
  while (released < bytes && wanted >= pages_min) {
    dsm_log log = dsm__arena_log(call, node);
    uint64_t page = dsm_run_find(&log, node, wanted);
    uint64_t most = bytes == UINT64_MAX ? bytes : wanted;
    uint64_t got = page && log.status == DSM_OK ? release_run(call, node, page, most) : 0;
    if (log.status != DSM_OK) return released;
    if (got == 0) wanted /= 2;
    released += got;
  }
  return released;
}

/* Without holes, a released run keeps its memory, but needs free space to be backed again. */
static bool can_release(const dsm_space *space, unsigned node) {
  return dsm_space_intact(space, node) && dsm_os_segment_can_discard(&space->nodes[node]);
}

uint64_t dsm_backing_release_free(dsm_call *call, unsigned node) {
  dsm_call own = dsm_call_make(call->space, 0);
  if (!dsm_os_segment_can_discard(&call->space->nodes[node]) &&
      dsm_store_available_bytes(call->space) < call->space->layout.node_bytes)
    return 0;
  uint64_t reserve = dsm_arena_reserve_pages(call->space) * DSM_ARENA_PAGE_BYTES;
  own.uses_reserve = reserve && dsm_store_available_bytes(call->space) >= reserve + SPARE_BYTES;
  return release_runs(&own, node, UINT64_MAX, 1);
}

/* True if reclaiming could satisfy the request. A hopeless request must not strip the arenas. */
static bool suffices(dsm_call *call, uint64_t bytes) {
  uint64_t available = dsm_store_available_bytes(call->space);
  for (unsigned node = 0; node < call->space->node_count && available < bytes; node++) {
    dsm_call own = dsm_call_make(call->space, 0);
    dsm_arena_usage usage;
    /* Read without the locks. A stale count costs only a failed attempt or a retry. */
    if (can_release(call->space, node) && dsm_arena_available_read(&own, node, &usage) == DSM_OK)
      available += usage.free_pages * DSM_ARENA_PAGE_BYTES;
  }
  return available >= bytes;
}

uint64_t dsm_backing_reclaim(dsm_call *call, uint64_t bytes, int held) {
  const dsm_space *space = call->space;
  uint64_t given = 0;
  if (!suffices(call, bytes)) return 0;
  if (bytes < BYTES_MIN) bytes = BYTES_MIN;
  for (unsigned node = 0; node < space->node_count && given < bytes; node++) {
    dsm_call own = dsm_call_make(call->space, 0);
    if (!can_release(space, node)) continue;
    if ((int)node != held && dsm__arena_lock(&own, node) != DSM_OK) continue;
    given += release_runs(&own, node, bytes - given, PAGES_MIN);
    if ((int)node != held) dsm__arena_unlock(&own, node);
  }
  return given;
}

dsm_status dsm_backing_await_arenas(dsm_call *call) {
  for (unsigned node = 0; node < call->space->node_count; node++) {
    dsm_call own =
        dsm_call_make(call->space, call->wait_ms > WAIT_MS_MIN ? call->wait_ms : WAIT_MS_MIN);
    if (!dsm_space_intact(call->space, node)) continue;
    dsm_status status = dsm__arena_lock(&own, node);
    if (status == DSM_OK) dsm__arena_unlock(&own, node);
    if (status != DSM_LOCK_TIMEOUT) continue;
    call->fault = own.fault;
    return status;
  }
  return DSM_OK;
}

bool dsm_backing_release_deferred(dsm_call *call) {
  dsm_space *space = call->space;
  if (call->evicting) return false;
  if (dsm_recycling_has(space, DSM_RECYCLING_HELD) &&
      dsm_store_available_bytes(space) < AMPLE_BYTES)
    dsm_recycling_set(space, DSM_RECYCLING_SUSPENDED);
  if (!dsm_load_acquire_u32(&dsm_space_control(space)->releases_deferred) &&
      !dsm_recycling_has(space, DSM_RECYCLING_HELD | DSM_RECYCLING_SUSPENDED))
    return false;
  space->release_deferred(space);
  return true;
}

/* Waits briefly for the pieces in progress. Returns whether there was one in this decay period. */
static bool await_returns(const dsm_space *space) {
  dsm_atomic_u64 *returning = &dsm_space_control(space)->returning;
  if (DSM_LIKELY(dsm_load_acquire_u64(returning) == 0)) return false;
  for (unsigned polls = 0; polls < AWAIT_POLLS; polls++) {
    if (!(dsm_load_acquire_u64(returning) & ~DSM_RETURNING_RECENT)) return true;
    dsm_os_pause(AWAIT_PAUSE_US);
  }
  dsm_fetch_and_acq_rel_u64(returning, DSM_RETURNING_RECENT); /* their process is stopped or dead */
  return true;
}

bool dsm_backing_finish_releases(dsm_call *call) {
  dsm_call own = dsm_call_make(call->space, WAIT_MS_MIN);
  if (call->evicting) return false;
  /* Another process may have released the recycled runs since the caller's attempt. */
  bool found = dsm_recycling_has(call->space, DSM_RECYCLING_ACTIVE);
  dsm_recycling_set(call->space, DSM_RECYCLING_SUSPENDED);
  found |= await_returns(call->space);
  for (int tries = 0; tries < TRIES && dsm_backing_release_deferred(call); tries++) {
    found = true;
    if (dsm_backing_await_arenas(&own) != DSM_OK) break;
  }
  for (unsigned node = 0; node < call->space->node_count; node++)
    if (dsm_space_intact(call->space, node) && dsm_arena_has_unpinned(call->space, node))
      found |= dsm__arena_drain_limbo(&own, node) == DSM_OK;
  return found;
}

static dsm_status populate_reclaiming(dsm_call *call, const dsm_os_segment *segment,
                                      uint64_t offset, uint64_t bytes) {
  dsm_status status = dsm_store_populate(call->space, segment, offset, bytes);
  for (int tries = 0; status == DSM_STORE_FULL && tries < TRIES; tries++) {
    if (dsm_backing_reclaim(call, bytes, -1) == 0) break;
    status = dsm_store_populate(call->space, segment, offset, bytes);
  }
  return status;
}

/* The bytes that the kernel lacks for a request. */
static uint64_t shortfall(const dsm_call *call, uint64_t bytes) {
  uint64_t available = dsm_store_available_bytes(call->space);
  return bytes + SPARE_BYTES > available ? bytes + SPARE_BYTES - available : 0;
}

dsm_status dsm_backing_acquire(dsm_call *call, const dsm_os_segment *segment, uint64_t offset,
                               uint64_t bytes) {
  dsm_status status = populate_reclaiming(call, segment, offset, bytes);
  if (status == DSM_STORE_FULL && dsm_backing_finish_releases(call))
    status = populate_reclaiming(call, segment, offset, bytes);
  for (unsigned attempt = 0; status == DSM_STORE_FULL; attempt++) {
    if ((status = dsm_evict_memory(call, -1, shortfall(call, bytes), attempt)) != DSM_OK) break;
    status = populate_reclaiming(call, segment, offset, bytes);
  }
  /* Without anything to evict, the free memory may still be in an arena that was locked. */
  for (int tries = 0;
       status == DSM_STORE_FULL && tries < TRIES && !call->evicting && suffices(call, bytes);
       tries++) {
    DSM_TRY(dsm_backing_await_arenas(call));
    status = populate_reclaiming(call, segment, offset, bytes);
  }
  return status;
}

void dsm_backing_prepare(dsm_call *call, uint64_t bytes) {
  if (shortfall(call, bytes)) dsm_backing_finish_releases(call);
  for (unsigned attempt = 0; shortfall(call, bytes); attempt++) {
    for (int tries = 0; tries < TRIES && dsm_backing_reclaim(call, bytes, -1); tries++)
      if (!shortfall(call, bytes)) return;
    if (dsm_evict_memory(call, -1, shortfall(call, bytes), attempt) != DSM_OK) return;
  }
}
