/* Moves objects out of sparse windows. */
#include "compaction.h"

#include "../stripe/slab_geometry.h"
#include "vacate.h"

#define SPARSE_PERCENT 80u       /* a fuller window is left alone */
#define DEBT_FACTOR 16u          /* bytes to examine per byte of growth */
#define STEP_BYTES (8 * DSM_KIB) /* put between two steps while there is a debt */

/* Forms a run for a large value from scattered free pages, so that the arena does not grow. */
static void gather(dsm_call *call, const dsm_cache *cache, uint64_t hash, uint64_t bytes) {
  uint64_t pages = dsm_pages_of(bytes + DSM_LINE_BYTES), live;
  dsm_route route;
  if (!dsm_survey_route(call->space, hash, &route)) return;
  for (uint32_t i = 0; i < route.count && i < cache->replicas; i++) {
    if (dsm_arena_has_free(call->space, route.nodes[i], pages)) continue;
    dsm_window window = dsm_window_sparsest(call->space, route.nodes[i],
                                            dsm_max(pages, DSM_WINDOW_PAGES_MIN), &live);
    dsm_vacate_for_cache(call, &window, DSM_VACATE_MOVE_FIRST, hash, cache->page);
  }
}

/* Vacates one window if it is sparse. Returns the debt that this pays. A dense window pays more,
 * because it suggests that little is to be gained. */
static uint64_t compact_window(dsm_call *call, uint64_t bytes) {
  uint64_t pages = dsm_max(dsm_pages_of(bytes), DSM_WINDOW_PAGES_MIN), live;
  dsm_window window =
      dsm_window_sparsest(call->space, dsm_survey_random_node(call->space), pages, &live);
  uint64_t size = (window.end - window.first) * DSM_ARENA_PAGE_BYTES;
  bool sparse = live * 100 < size * SPARSE_PERCENT && live <= 2 * pages * DSM_ARENA_PAGE_BYTES;
  if (sparse) dsm_vacate(call, &window, DSM_VACATE_MOVE_ONLY, 0);
  return sparse ? size : 4 * size;
}

uint64_t dsm_cache_compact(dsm_call *call, dsm_cache *cache, const dsm_survey *survey,
                           uint64_t limit, uint64_t hash, uint64_t bytes) {
  dsm_pressure *state = &cache->pressure;
  uint64_t backed = survey->used + survey->free;
  uint64_t before = dsm_load_relaxed_u64(&state->backed), debt = dsm_load_relaxed_u64(&state->debt);
  dsm_store_relaxed_u64(&state->backed, backed);
  if (before && backed > before && backed > limit + limit / 8)
    debt = dsm_min(debt + DEBT_FACTOR * (backed - before), 4 * limit);
  /* Close to 1.5 times the bound, the next growth must be prevented in advance. */
  if (backed > limit + limit / 3 && backed < 2 * limit && survey->free < limit / 32)
    debt = dsm_max(debt, limit / 16);
  if (debt) debt -= dsm_min(debt, compact_window(call, bytes));
  dsm_store_relaxed_u64(&state->debt, debt);
  bool scattered = backed > limit + limit / 8 && survey->free > limit / 64 + 2 * bytes;
  if (scattered && bytes > DSM_SLAB_BYTES_MAX) {
    gather(call, cache, hash, bytes);
    return 0;
  }
  return debt ? STEP_BYTES : dsm_max(limit / cache->replicas / 64, STEP_BYTES);
}
