/* Finds free ranges between the extents of all records. */
#include "sync_heap.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/store_file.h"
#include "sync_record.h"

#define LARGE_PAGES 256u
#define WINDOW_BITS 16 /* the window's word: first page | number of pages */
#define WINDOW_PAGES_MAX ((1u << WINDOW_BITS) - 1)

typedef struct page_range {
  uint64_t first, pages;
} page_range;

static uint64_t heap_pages(const dsm_space *space) {
  return space->layout.sync_heap_bytes / DSM_PAGE_BYTES;
}

static bool in_heap(const dsm_space *space, page_range range) {
  return range.first <= heap_pages(space) && range.pages <= heap_pages(space) - range.first;
}

static bool read_extent(const dsm_space *space, const dsm_sync_shm *record, page_range *out) {
  bool first_ok, pages_ok;
  out->first = dsm_sync_get(space, &record->heap_first_page, &first_ok);
  out->pages = dsm_sync_get(space, &record->heap_pages, &pages_ok);
  return first_ok && pages_ok && in_heap(space, *out);
}

static int compare_ranges(const void *left, const void *right) {
  uint64_t a = ((const page_range *)left)->first, b = ((const page_range *)right)->first;
  return (a > b) - (a < b);
}

/* Lists the extents in address order, followed by an empty one at the end of the heap. If a
 * record's sealed words are corrupt, its checksummed fields give the same extent. */
static dsm_status list_extents(dsm_call *call, uint32_t count, page_range *out, uint32_t *length) {
  const dsm_space *space = call->space;
  *length = 0;
  for (uint32_t index = 0; index < count; index++) {
    const dsm_sync_shm *record = dsm_space_sync(space, index);
    page_range extent;
    if (!read_extent(space, record, &extent)) {
      if (!dsm__sync_record_is_valid(space, index))
        return dsm_fail(call, DSM_CORRUPT, "the record of a named object is corrupt", -1, -1, index,
                        0);
      extent =
          (page_range){record->heap_offset / DSM_PAGE_BYTES, record->heap_bytes / DSM_PAGE_BYTES};
    }
    if (extent.pages) out[(*length)++] = extent;
  }
  qsort(out, *length, sizeof *out, compare_ranges);
  out[(*length)++] = (page_range){heap_pages(space), 0};
  return DSM_OK;
}

/* Finds `wanted` free pages, the highest or the lowest, or else the largest free range. */
static dsm_status find_gap(dsm_call *call, uint32_t count, uint64_t wanted, bool highest,
                           page_range *out, uint64_t *used_pages) {
  uint32_t length = 0;
  uint64_t end = 0;
  page_range *extents = malloc((count + 1ull) * sizeof *extents);
  if (!extents) return DSM_OS;
  dsm_status status = list_extents(call, count, extents, &length);
  *out = (page_range){0};
  for (uint32_t i = 0; status == DSM_OK && i < length; i++) {
    uint64_t gap = extents[i].first > end ? extents[i].first - end : 0;
    if (highest && gap >= wanted)
      *out = (page_range){extents[i].first - wanted, wanted};
    else if (out->pages < wanted && gap > out->pages)
      *out = (page_range){end, gap < wanted ? gap : wanted};
    if (extents[i].first + extents[i].pages > end) end = extents[i].first + extents[i].pages;
    *used_pages += extents[i].pages;
  }
  free(extents);
  return status;
}

/* The window grows with the number of records, so that many allocations share one search. */
static dsm_status take_range(dsm_call *call, uint32_t count, uint64_t pages, uint64_t *first) {
  bool ok, large = pages >= LARGE_PAGES;
  const dsm_space *space = call->space;
  dsm_atomic_u64 *word = &dsm_space_control(space)->sync_heap_window;
  uint64_t value = dsm_sync_get(space, word, &ok), used_pages = 0;
  page_range window = {value >> WINDOW_BITS, value & WINDOW_PAGES_MAX};
  if (large || !ok || window.pages < pages || !in_heap(space, window)) {
    uint64_t wanted = LARGE_PAGES + count / 8 * pages;
    if (wanted > WINDOW_PAGES_MAX) wanted = WINDOW_PAGES_MAX;
    DSM_TRY(find_gap(call, count, large ? pages : wanted, large, &window, &used_pages));
  }
  if (window.pages < pages)
    return dsm_fail(call, DSM_TOO_MANY, "bytes of atomic arrays and other named objects", -1, -1,
                    space->layout.sync_heap_bytes, used_pages * DSM_PAGE_BYTES);
  *first = window.first;
  dsm_sync_set(space, word, (window.first + pages) << WINDOW_BITS | (window.pages - pages));
  return DSM_OK;
}

dsm_status dsm__sync_heap_allocate(dsm_call *call, uint32_t count, dsm_sync_shm *record,
                                   uint64_t bytes) {
  const dsm_space *space = call->space;
  uint64_t first = 0;
  DSM_TRY(take_range(call, count, bytes / DSM_PAGE_BYTES, &first));
  dsm_sync_set(space, &record->heap_first_page, first);
  dsm_sync_set(space, &record->heap_pages, bytes / DSM_PAGE_BYTES);
  DSM_CRASH_POINT("sync.heap.owned");
  record->heap_offset = first * DSM_PAGE_BYTES;
  record->heap_bytes = bytes;
  dsm_status status =
      dsm__sync_populate(call, space->layout.sync_heap + record->heap_offset, bytes);
  DSM_CRASH_POINT("sync.heap.backed");
  if (status != DSM_OK) dsm__sync_heap_free(space, record);
  return status;
}

void dsm__sync_heap_free(const dsm_space *space, dsm_sync_shm *record) {
  page_range extent;
  if (!read_extent(space, record, &extent))
    extent =
        (page_range){record->heap_offset / DSM_PAGE_BYTES, record->heap_bytes / DSM_PAGE_BYTES};
  if (extent.pages && in_heap(space, extent))
    dsm_store_discard_sync(space, space->layout.sync_heap + extent.first * DSM_PAGE_BYTES,
                           extent.pages * DSM_PAGE_BYTES);
  DSM_CRASH_POINT("sync.heap.discarded");
  record->heap_offset = record->heap_bytes = 0;
  dsm_sync_set(space, &record->heap_pages, 0);
  dsm_sync_set(space, &record->heap_first_page, 0);
}
