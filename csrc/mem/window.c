/* Reads an arena's page map without its lock. */
#include "window.h"

#include "run.h"

#define UNBACKED_STEPS 4096u

uint64_t dsm_arena_top(dsm_space *space, unsigned node) {
  dsm_call call = dsm_call_make(space, 0);
  dsm_log log = dsm__arena_log(&call, node);
  uint64_t end = space->layout.page_count;
  dsm_run last = dsm_run_get(&log, node, end - 1);
  if (log.status != DSM_OK || last.pages > end - space->layout.data_page)
    return space->layout.data_page;
  dsm_run head = dsm_run_get(&log, node, end - last.pages);
  bool settled = log.status == DSM_OK && head.pages == last.pages;
  return settled && head.kind != DSM_RUN_UNBACKED ? end : end - last.pages;
}

bool dsm_arena_has_free(dsm_space *space, unsigned node, uint64_t pages) {
  dsm_call call = dsm_call_make(space, 0);
  dsm_log log = dsm__arena_log(&call, node);
  uint64_t reserve = dsm_arena_reserve_pages(space);
  if (reserve &&
      dsm_log_get_sealed(&log, node + 1, &dsm_arena_of(&log, node)->free_pages) < reserve + pages)
    return false;
  return dsm_run_find(&log, node, pages) != 0;
}

bool dsm_arena_has_unbacked(dsm_space *space, unsigned node, uint64_t pages) {
  dsm_call call = dsm_call_make(space, 0);
  dsm_log log = dsm__arena_log(&call, node);
  if (space->layout.page_count - dsm_arena_top(space, node) >= pages) return true;
  uint64_t page = dsm_log_get_sealed(&log, node + 1, &dsm_arena_of(&log, node)->unbacked);
  for (unsigned step = 0; page && step < UNBACKED_STEPS; step++) {
    dsm_run run = dsm_run_get(&log, node, page);
    if (run.kind != DSM_RUN_UNBACKED) return false;
    if (run.pages >= pages) return true;
    page = dsm_run_list_next(&log, node, page);
  }
  return false;
}

/* The arena leaves no stale head of a used run in the page map, so any page can be tested. */
static bool starts_used_run(dsm_space *space, unsigned node, uint64_t page, dsm_run *run) {
  uint64_t word = dsm_load_relaxed_u64(&dsm_space_page(space, node, page)->run);
  uint64_t kind = (word & DSM_SEAL_VALUE_MASK) >> 28;
  if (kind < DSM_RUN_SLAB || kind > DSM_RUN_LIMBO) return false;
  dsm_call call = dsm_call_make(space, 0);
  return dsm_run_read(&call, node, page, run) == DSM_OK && run->kind == kind;
}

/* The used run that covers a page below the top. */
static bool find_covering(dsm_space *space, unsigned node, uint64_t page, uint64_t *head,
                          dsm_run *run) {
  for (*head = page; *head >= space->layout.data_page; --*head)
    if (starts_used_run(space, node, *head, run)) return *head + run->pages > page;
  return false;
}

dsm_window dsm_window_at(dsm_space *space, unsigned node, uint64_t page, uint64_t pages) {
  uint64_t start = space->layout.data_page, end = space->layout.page_count, head;
  uint64_t top = dsm_arena_top(space, node);
  dsm_run run;
  if (pages > end - start) pages = end - start;
  if (page > end - pages) page = end - pages;
  if (page < start) page = start;
  dsm_window window = {node, page, page + pages, NULL};
  if (page < top && find_covering(space, node, page, &head, &run)) window.first = head;
  if (window.end < top && find_covering(space, node, window.end - 1, &head, &run))
    window.end = head + run.pages;
  return window;
}

bool dsm_window_next_run(dsm_space *space, const dsm_window *window, uint64_t *page, dsm_run *run) {
  uint64_t top = dsm_arena_top(space, window->node);
  for (; *page < window->end && *page < top; ++*page)
    if (starts_used_run(space, window->node, *page, run)) return true;
  return false;
}
