/* Windows: ranges of arena pages that are emptied to form one long free run (cache/vacate.h).
 *
 * The functions that inspect an arena take no lock, so their results are hints. They never read a
 * part of the page map that has no memory.
 */
#ifndef DSM_MEM_WINDOW_H
#define DSM_MEM_WINDOW_H

#include "arena.h"

typedef struct dsm_window {
  unsigned node;
  uint64_t first, end;             /* pages */
  const struct dsm_window *beside; /* NULL, or another window that nothing may be moved into */
} dsm_window;

/* Whether the pages overlap the window or the one beside it. False for NULL. */
static inline bool dsm_window_overlaps(const dsm_window *window, uint64_t page, uint64_t pages) {
  for (; window; window = window->beside)
    if (page < window->end && page + pages > window->first) return true;
  return false;
}

static inline bool dsm_window_contains(const dsm_window *window, uint64_t offset) {
  uint64_t page = offset / DSM_ARENA_PAGE_BYTES;
  return page >= window->first && page < window->end;
}

/* The page at which the unbacked end of the segment starts, or the page count if there is none. */
uint64_t dsm_arena_top(dsm_space *space, unsigned node);
/* Whether a free run, or an unbacked one, has at least `pages`. The reserve is not free. */
bool dsm_arena_has_free(dsm_space *space, unsigned node, uint64_t pages);
bool dsm_arena_has_unbacked(dsm_space *space, unsigned node, uint64_t pages);

/* A window of `pages` that starts at `page` or, if the segment ends too soon, before it. It is
 * widened so that it cuts no run that is in use. */
dsm_window dsm_window_at(dsm_space *space, unsigned node, uint64_t page, uint64_t pages);
/* Advances *page to the window's next run that is in use or in limbo. False if there is none. */
bool dsm_window_next_run(dsm_space *space, const dsm_window *window, uint64_t *page, dsm_run *run);

/* Like dsm_arena_take, but the run is outside the window, and no memory is reclaimed for it. The
 * arena grows only with `may_grow`. */
dsm_status dsm_arena_take_outside(dsm_call *call, const dsm_window *window, bool may_grow,
                                  uint32_t stripe, dsm_run_kind kind, uint64_t pages,
                                  dsm_atomic_u64 *target);

#endif
