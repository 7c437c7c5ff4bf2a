/* Builds an arena's lists and counters from its run heads, at creation and during repair.
 *
 * The heads tile the segment, and each is sealed with its location. Everything else is derived from
 * them: tails, bins, the unbacked and limbo lists, and the counters. If the chain of heads is
 * broken, nothing is changed, and the node's segment must be replaced. An interrupted rebuild
 * leaves the arena quarantined, and the next process that needs the arena restarts it.
 */
#include "../base/crash.h"
#include "arena.h"
#include "run.h"

static void link_store(const dsm_space *space, unsigned node, uint64_t page, uint64_t value) {
  dsm_atomic_u64 *link = &dsm_space_page(space, node, page)->link;
  dsm_store_release_u64(link, dsm_link_seal(value, dsm_space_locator(space, node + 1, link)));
}

/* Reads the run head at a page. False if there is none. */
static bool head(const dsm_space *space, unsigned node, uint64_t page, dsm_run *out) {
  bool ok;
  uint64_t value = dsm_sealed_load(space, node + 1, &dsm_space_page(space, node, page)->run, &ok);
  *out = (dsm_run){.kind = (dsm_run_kind)(value >> 28), .pages = value & ((1ull << 28) - 1)};
  return ok && out->kind > DSM_RUN_NONE && out->kind < DSM_RUN_TAIL && out->pages > 0 &&
         out->pages <= space->layout.page_count - page;
}

static bool heads_tile(const dsm_space *space, unsigned node) {
  dsm_run run;
  for (uint64_t page = space->layout.data_page; page < space->layout.page_count; page += run.pages)
    if (!head(space, node, page, &run)) return false;
  return true;
}

static void push(const dsm_space *space, unsigned node, dsm_atomic_u64 *list, uint64_t page) {
  bool ok;
  uint64_t old = dsm_sealed_load(space, node + 1, list, &ok);
  link_store(space, node, page, old << 28);
  if (old) {
    const dsm_atomic_u64 *link = &dsm_space_page(space, node, old)->link;
    uint64_t value =
        dsm_link_unseal(dsm_load_relaxed_u64(link), dsm_space_locator(space, node + 1, link), &ok);
    link_store(space, node, old, value >> 28 << 28 | page);
  }
  dsm_sealed_store(space, node + 1, list, page);
}

static void clear(const dsm_space *space, unsigned node, dsm_arena_shm *arena) {
  for (unsigned i = 0; i < DSM_BIN_COUNT; i++)
    dsm_sealed_store(space, node + 1, &arena->bins[i], 0);
  for (unsigned i = 0; i < DSM_BIN_COUNT / 28; i++)
    dsm_sealed_store(space, node + 1, &arena->occupied[i], 0);
  dsm_sealed_store(space, node + 1, &arena->unbacked, 0);
  dsm_sealed_store(space, node + 1, &arena->limbo, 0);
  dsm_sealed_store(space, node + 1, &arena->limbo_next, 0);
}

static void add(const dsm_space *space, unsigned node, dsm_arena_shm *arena, uint64_t page,
                const dsm_run *run, dsm_arena_usage *seen) {
  if (run->pages > 1)
    dsm_sealed_store(space, node + 1, &dsm_space_page(space, node, page + run->pages - 1)->run,
                     (uint64_t)DSM_RUN_TAIL << 28 | run->pages);
  if (run->kind == DSM_RUN_FREE) {
    unsigned bin = dsm_run_bin(run->pages);
    dsm_atomic_u64 *word = &arena->occupied[bin / 28];
    bool ok;
    uint64_t bits = dsm_sealed_load(space, node + 1, word, &ok);
    push(space, node, &arena->bins[bin], page);
    dsm_sealed_store(space, node + 1, word, bits | 1ull << bin % 28);
    seen->free_pages += run->pages;
  } else if (run->kind == DSM_RUN_UNBACKED) {
    push(space, node, &arena->unbacked, page);
    seen->unbacked_pages += run->pages;
  } else if (run->kind == DSM_RUN_LIMBO) {
    push(space, node, &arena->limbo, page);
    seen->limbo_pages += run->pages;
  }
}

static void store_counters(const dsm_space *space, unsigned node, dsm_arena_shm *arena,
                           const dsm_arena_usage *seen) {
  dsm_sealed_store(space, node + 1, &arena->free_pages, seen->free_pages);
  dsm_sealed_store(space, node + 1, &arena->unbacked_pages, seen->unbacked_pages);
  dsm_sealed_store(space, node + 1, &arena->limbo_pages, seen->limbo_pages);
}

dsm_status dsm_arena_init(dsm_call *call, unsigned node) {
  const dsm_space *space = call->space;
  dsm_arena_shm *arena = &dsm_space_node(space, node)->arena;
  uint64_t first = space->layout.data_page, last = space->layout.page_count - 1;
  uint64_t map = space->layout.pages, entry = sizeof(dsm_page_shm);
  dsm_run all = {.kind = DSM_RUN_UNBACKED, .pages = last - first + 1};
  dsm_arena_usage seen = {0};
  DSM_TRY(dsm_os_segment_populate(&space->nodes[node], map + first * entry, entry));
  DSM_TRY(dsm_os_segment_populate(&space->nodes[node], map + last * entry, entry));
  dsm_sealed_store(space, node + 1, &dsm_space_page(space, node, first)->run,
                   (uint64_t)all.kind << 28 | all.pages);
  clear(space, node, arena);
  add(space, node, arena, first, &all, &seen);
  store_counters(space, node, arena, &seen);
  return DSM_OK;
}

dsm_status dsm__arena_follow(dsm_call *call, unsigned node) {
  const dsm_space *space = call->space;
  dsm_arena_shm *arena = &dsm_space_node(space, node)->arena;
  dsm_arena_usage seen = {0};
  dsm_run run;
  if (!heads_tile(space, node))
    return dsm_fail(call, DSM_CORRUPT, "the runs in the page map do not tile the segment",
                    (int)node, -1, 0, 0);
  dsm_store_release_u32(&dsm_space_node_lock(call->space, node)->quarantined, 1);
  DSM_CRASH_POINT("arena.rebuild");
  clear(space, node, arena);
  for (uint64_t page = space->layout.data_page; page < space->layout.page_count;
       page += run.pages) {
    if (!head(space, node, page, &run)) /* newly corrupt; the arena stays quarantined */
      return dsm_fail(call, DSM_CORRUPT, "a run's first page map entry is corrupt", (int)node, -1,
                      page, 0);
    add(space, node, arena, page, &run, &seen);
    DSM_CRASH_POINT("arena.rebuilding");
  }
  store_counters(space, node, arena, &seen);
  dsm_store_release_u32(&arena->limbo_hint, 1);
  DSM_CRASH_POINT("arena.rebuilt");
  dsm_store_release_u32(&dsm_space_node_lock(call->space, node)->quarantined, 0);
  return DSM_OK;
}
