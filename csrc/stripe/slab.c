/* Reads and changes the headers and lists of slabs. */
#include "slab.h"

#include "../base/copy.h"
#include "../base/crash.h"
#include "slab_check.h"

#define PAGE_MASK ((1ull << 28) - 1)
#define SHAPE_UNLISTED 255u
#define FIT_STEPS 4 /* slabs tried in the one list where some may be too full */

static dsm_slab_shm *slab_of(const dsm_call *call, unsigned node, uint64_t page) {
  return (dsm_slab_shm *)(void *)(call->space->nodes[node].base + page * DSM_ARENA_PAGE_BYTES);
}

static bool page_fits(const dsm_call *call, uint64_t page) {
  return page >= call->space->layout.data_page && page < call->space->layout.page_count;
}

/* The arena leaves no stale slab head in the page map, so the nearest head is the right one. */
uint64_t dsm_slab_covering(const dsm_space *space, unsigned node, uint64_t offset) {
  uint64_t page = offset / DSM_ARENA_PAGE_BYTES;
  if (page >= space->layout.page_count) return page;
  for (uint64_t back = 0; back < DSM_SLAB_PAGES_MAX && back + space->layout.data_page <= page;
       back++) {
    const dsm_atomic_u64 *word = &dsm_space_page(space, node, page - back)->run;
    if ((dsm_load_relaxed_u64(word) & DSM_SEAL_VALUE_MASK) >> 28 != DSM_RUN_SLAB) continue;
    bool ok;
    uint64_t run = dsm_sealed_load(space, node + 1, word, &ok);
    if (ok) return back < (run & PAGE_MASK) ? page - back : page;
  }
  return page;
}

static uint64_t shape_word(const dsm_log *log, unsigned node, uint32_t stripe, const dsm_slab *slab,
                           unsigned fit) {
  uint64_t shape = (uint64_t)(slab->unit / DSM_ALLOC_UNIT_BYTES) << 32 |
                   (uint64_t)slab->wide << 31 | (uint64_t)slab->pages << 24 |
                   (uint64_t)stripe << 8 | (fit == DSM_FIT_NONE ? SHAPE_UNLISTED : fit + 1);
  const dsm_atomic_u64 *word = &slab_of(log->call, node, slab->page)->shape;
  return dsm_seal(shape, dsm_space_locator(log->call->space, node + 1, word));
}

static uint64_t link_get(dsm_log *log, unsigned node, uint64_t page) {
  if (log->status != DSM_OK || !page_fits(log->call, page)) {
    dsm_log_corrupt(log, "a slab list link points outside the segment", node + 1, page, 0);
    return 0;
  }
  bool ok;
  const dsm_atomic_u64 *word = &slab_of(log->call, node, page)->link;
  uint64_t raw = dsm_log_get(log, node + 1, word);
  uint64_t value = dsm_link_unseal(raw, dsm_space_locator(log->call->space, node + 1, word), &ok);
  if (!ok) dsm_log_corrupt(log, "a slab list link is corrupt", node + 1, page, raw);
  return value;
}

static void link_set(dsm_log *log, unsigned node, uint64_t page, uint64_t next, uint64_t previous) {
  if (log->status != DSM_OK) return;
  const dsm_atomic_u64 *word = &slab_of(log->call, node, page)->link;
  dsm_log_set(
      log, node + 1, word,
      dsm_link_seal(next << 28 | previous, dsm_space_locator(log->call->space, node + 1, word)));
}

/* A link has only eight check bits, so neighbors must also name each other. */
static void expect(dsm_log *log, unsigned node, uint64_t found, uint64_t expected) {
  if (found != expected)
    dsm_log_corrupt(log, "the links of adjacent slabs in a list disagree", node + 1, found,
                    expected);
}

static void list_remove(dsm_log *log, unsigned node, dsm_stripe_copy_shm *copy, unsigned fit,
                        uint64_t page) {
  uint64_t link = link_get(log, node, page), next = link >> 28, previous = link & PAGE_MASK;
  if (log->status != DSM_OK) return;
  if (previous) {
    uint64_t before = link_get(log, node, previous);
    expect(log, node, before >> 28, page);
    link_set(log, node, previous, next, before & PAGE_MASK);
  } else {
    expect(log, node, dsm_log_get_sealed(log, node + 1, &copy->partial[fit]), page);
    dsm_log_set_sealed(log, node + 1, &copy->partial[fit], next);
  }
  if (next) {
    uint64_t after = link_get(log, node, next);
    expect(log, node, after & PAGE_MASK, page);
    link_set(log, node, next, after >> 28, previous);
  }
}

static void list_push(dsm_log *log, unsigned node, dsm_stripe_copy_shm *copy, unsigned fit,
                      uint64_t page) {
  uint64_t old = dsm_log_get_sealed(log, node + 1, &copy->partial[fit]);
  link_set(log, node, page, old, 0);
  if (old) {
    uint64_t link = link_get(log, node, old);
    expect(log, node, link & PAGE_MASK, 0);
    link_set(log, node, old, link >> 28, page);
  }
  dsm_log_set_sealed(log, node + 1, &copy->partial[fit], page);
}

static uint64_t bits_check(const dsm_log *log, unsigned node, const dsm_slab_shm *slab,
                           uint64_t bits) {
  return dsm_slab_bits_check(dsm_space_locator(log->call->space, node + 1, &slab->bits), bits);
}

bool dsm_slab_read(dsm_log *log, unsigned node, uint32_t stripe, uint64_t page, dsm_slab *out) {
  if (DSM_UNLIKELY(!page_fits(log->call, page)))
    dsm_log_corrupt(log, "a slab is outside the segment", node + 1, page, 0);
  if (DSM_UNLIKELY(log->status != DSM_OK)) return false;
  const dsm_slab_shm *header = slab_of(log->call, node, page);
  uint64_t shape = dsm_log_read_sealed(log, node + 1, &header->shape);
  unsigned list = shape & 255, fit = list == SHAPE_UNLISTED ? DSM_FIT_NONE : list - 1;
  unsigned pages = shape >> 24 & 127, unit = (unsigned)(shape >> 32) * DSM_ALLOC_UNIT_BYTES;
  if (DSM_UNLIKELY((shape >> 8 & 0xFFFF) != stripe || fit > DSM_FIT_NONE || unit == 0 ||
                   pages - 1 >= DSM_SLAB_PAGES_MAX || !page_fits(log->call, page + pages - 1))) {
    dsm_log_corrupt(log, "the slab belongs to another stripe", node + 1, shape, stripe);
    return false;
  }
  /* Field by field, because the copy of a struct that was just written stalls the CPU. */
  out->page = page;
  out->pages = (uint8_t)pages;
  out->unit = (uint16_t)unit;
  out->wide = shape >> 31 & 1;
  out->units = dsm_slab_make(page, pages, unit, out->wide).units;
  out->taken = 0;
  out->fit = (uint8_t)fit;
  out->bits = dsm_load_relaxed_u64(&header->bits);
  uint64_t check = dsm_load_relaxed_u64(&header->check);
  if (DSM_UNLIKELY(bits_check(log, node, header, out->bits) != check || out->bits >> out->units))
    dsm_log_corrupt(log, "the slab's allocation bitmap is corrupt", node + 1, out->bits, check);
  return log->status == DSM_OK;
}

uint64_t dsm_slab_next(dsm_log *log, unsigned node, uint64_t page) {
  return link_get(log, node, page) >> 28;
}

void dsm_slab_expect_previous(dsm_log *log, unsigned node, uint64_t page, uint64_t previous) {
  expect(log, node, link_get(log, node, page) & PAGE_MASK, previous);
}

/* The log's copy of a slab, read at first use. Corruption gives NULL and a failed log. */
static dsm_slab *touch(dsm_log *log, unsigned node, uint32_t stripe, uint64_t page) {
  for (unsigned i = 0; i < log->touched_count; i++)
    if (log->touched[i].page == page) return &log->touched[i];
  DSM_ASSERT(log->touched_count < sizeof log->touched / sizeof *log->touched);
  if (!dsm_slab_read(log, node, stripe, page, &log->touched[log->touched_count])) return NULL;
  return &log->touched[log->touched_count++];
}

uint64_t dsm_slab_find(dsm_log *log, unsigned node, uint32_t stripe, uint64_t bytes) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(log->call->space, node, stripe);
  bool wide = dsm_slab_is_wide(bytes);
  unsigned own = dsm_fit_of(wide, (unsigned)bytes);
  for (unsigned fit = own == DSM_FIT_NONE ? dsm_fit_first(wide) : own; fit < dsm_fit_end(wide);
       fit++) {
    uint64_t page = dsm_log_read_sealed(log, node + 1, &copy->partial[fit]);
    if (page && dsm_fit_bytes(fit) >= bytes) return page;
    for (int step = 0; page && step < FIT_STEPS; step++) {
      dsm_slab slab;
      if (!dsm_slab_read(log, node, stripe, page, &slab)) return 0;
      if (dsm_slab_free_runs(&slab, dsm_slab_units(&slab, bytes))) return page;
      page = dsm_slab_next(log, node, page);
    }
  }
  return 0;
}

/* Turns the spare page, or the run reserved for a wide extent, into an empty, unlisted slab. */
static uint64_t create_slab(dsm_log *log, unsigned node, uint32_t stripe, uint64_t bytes) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(log->call->space, node, stripe);
  bool wide = dsm_slab_is_wide(bytes);
  dsm_atomic_u64 *source = wide ? &copy->reserved : &copy->spare;
  uint64_t page = dsm_log_get_sealed(log, node + 1, source);
  if (log->status != DSM_OK) return 0;
  dsm_run run;
  log->status = dsm_run_read(log->call, node, page, &run);
  if (log->status == DSM_OK && (run.kind != DSM_RUN_SLAB || run.stripe != stripe ||
                                run.pages > (wide ? DSM_SLAB_PAGES_MAX : 1)))
    dsm_log_corrupt(log, "the spare slab does not belong to this stripe", node + 1, page,
                    run.stripe);
  if (log->status != DSM_OK) return 0;
  unsigned pages = (unsigned)run.pages;
  dsm_slab slab = dsm_slab_make(
      page, pages, wide ? dsm_slab_choose_unit(bytes, pages) : DSM_ALLOC_UNIT_BYTES, wide);
  static const uint8_t zeros[DSM_ARENA_PAGE_BYTES];
  dsm_slab_shm *header = slab_of(log->call, node, page);
  dsm_fence_release(); /* as in a put: readers may still be reading the old contents */
  for (unsigned i = 0; i < pages; i++)
    dsm_copy_in(slab_of(log->call, node, page + i), zeros, DSM_ARENA_PAGE_BYTES);
  DSM_CRASH_POINT("slab.prepared");
  dsm_store_relaxed_u64(&header->shape, shape_word(log, node, stripe, &slab, DSM_FIT_NONE));
  dsm_store_relaxed_u64(&header->check, bits_check(log, node, header, 0));
  link_set(log, node, page, 0, 0);
  dsm_log_set_sealed(log, node + 1, source, 0);
  return page;
}

uint64_t dsm_slab_take(dsm_log *log, unsigned node, uint32_t stripe, uint64_t bytes,
                       uint64_t page) {
  if (page == 0) page = create_slab(log, node, stripe, bytes);
  dsm_slab *slab = touch(log, node, stripe, page);
  if (!slab) return 0;
  uint64_t offset = slab->wide == dsm_slab_is_wide(bytes) ? dsm_slab_allocate(slab, bytes) : 0;
  if (offset == 0)
    dsm_log_corrupt(log, "a slab listed as having space is full", node + 1, page, slab->bits);
  slab->taken = (uint16_t)bytes;
  return offset;
}

void dsm_slab_free(dsm_log *log, unsigned node, uint32_t stripe, uint64_t offset, uint64_t bytes) {
  const dsm_space *space = log->call->space;
  dsm_slab *slab = touch(log, node, stripe, dsm_slab_page_of(space, node, offset, bytes));
  if (!slab) return;
  uint64_t mask = dsm_slab_mask(slab, offset, bytes);
  if (mask == 0 || (slab->bits & mask) != mask) {
    dsm_log_corrupt(log, "the extent to free is not allocated", node + 1, offset, slab->bits);
    return;
  }
  const uint8_t *extent = space->nodes[node].base + offset;
  dsm_log_once(log, node + 1, (const dsm_atomic_u64 *)(const void *)extent, 0);
  slab->bits &= ~mask;
}

/* An empty narrow slab becomes the stripe copy's spare if there is none. Other slabs are
 * released. */
static void set_aside(dsm_log *log, unsigned node, uint32_t stripe, const dsm_slab *slab) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(log->call->space, node, stripe);
  if (slab->fit != DSM_FIT_NONE) list_remove(log, node, copy, slab->fit, slab->page);
  dsm_log_set(log, node + 1, &slab_of(log->call, node, slab->page)->shape, 0);
  if (!slab->wide && dsm_log_get_sealed(log, node + 1, &copy->spare) == 0)
    dsm_log_set_sealed(log, node + 1, &copy->spare, slab->page);
  else
    dsm_slab_retire(log, node, stripe, slab->page);
}

void dsm_slab_update(dsm_log *log, unsigned node, uint32_t stripe, const dsm_slab *slab,
                     unsigned wanted) {
  const dsm_slab_shm *header = slab_of(log->call, node, slab->page);
  dsm_log_once(log, node + 1, &header->bits, slab->bits);
  dsm_log_once(log, node + 1, &header->check, bits_check(log, node, header, slab->bits));
  if (DSM_LIKELY(wanted == slab->fit)) return;
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(log->call->space, node, stripe);
  if (slab->fit != DSM_FIT_NONE) list_remove(log, node, copy, slab->fit, slab->page);
  if (wanted != DSM_FIT_NONE) list_push(log, node, copy, wanted, slab->page);
  dsm_log_once(log, node + 1, &header->shape, shape_word(log, node, stripe, slab, wanted));
}

static unsigned choose_list(const dsm_log *log, const dsm_slab *slab) {
  unsigned longest = dsm_slab_longest_run(slab), best = dsm_fit_of(slab->wide, longest);
  if (best == DSM_FIT_NONE) return best;
  /* A slab without space for another extent of the same size moves below the list that such extents
   * search first. Otherwise it would use up their search steps and hide the slabs behind it. */
  if (longest < slab->taken && best == dsm_fit_of(slab->wide, slab->taken))
    return best == dsm_fit_first(slab->wide) ? DSM_FIT_NONE : best - 1;
  return log->crowded && best > slab->fit ? slab->fit : best;
}

void dsm_slab_finish(dsm_log *log, unsigned node, uint32_t stripe) {
  for (unsigned i = 0; i < log->touched_count && log->status == DSM_OK; i++) {
    const dsm_slab *slab = &log->touched[i];
    dsm_slab_update(log, node, stripe, slab, slab->bits ? choose_list(log, slab) : slab->fit);
    if (slab->bits == 0) set_aside(log, node, stripe, slab);
  }
  log->touched_count = 0;
}

void dsm_slab_retire(dsm_log *log, unsigned node, uint32_t stripe, uint64_t page) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(log->call->space, node, stripe);
  for (unsigned i = 0; i < DSM_RETIRE_MAX; i++) {
    if (dsm_log_get_sealed(log, node + 1, &copy->retire[i]) != 0) continue;
    dsm_log_set_sealed(log, node + 1, &copy->retire[i], page);
    dsm_fetch_or_acq_rel_u32(&dsm_space_lock(log->call->space, stripe)->pending,
                             DSM_PENDING_RELEASE);
    return;
  }
  dsm_log_corrupt(log, "all slots for retired runs are in use", node + 1, page, stripe);
}

void dsm_slab_free_spare(dsm_log *log, unsigned node, uint32_t stripe) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(log->call->space, node, stripe);
  uint64_t page = dsm_log_get_sealed(log, node + 1, &copy->spare);
  if (log->status != DSM_OK || page == 0) return;
  dsm_log_set_sealed(log, node + 1, &copy->spare, 0);
  dsm_slab_retire(log, node, stripe, page);
}

void dsm_slab_rebuild(const dsm_log *log, unsigned node, uint32_t stripe, const dsm_slab *slab,
                      uint64_t heads[DSM_FIT_COUNT]) {
  const dsm_space *space = log->call->space;
  uint64_t page = slab->page;
  dsm_slab_shm *header = slab_of(log->call, node, page);
  unsigned fit = dsm_slab_fit(slab);
  uint64_t next = fit < DSM_FIT_COUNT ? heads[fit] : 0;
  dsm_store_relaxed_u64(&header->bits, slab->bits);
  dsm_store_relaxed_u64(&header->check, bits_check(log, node, header, slab->bits));
  dsm_store_relaxed_u64(&header->shape, shape_word(log, node, stripe, slab, fit));
  dsm_store_relaxed_u64(
      &header->link, dsm_link_seal(next << 28, dsm_space_locator(space, node + 1, &header->link)));
  if (next) {
    dsm_slab_shm *after = slab_of(log->call, node, next);
    bool ok;
    uint64_t link = dsm_link_unseal(dsm_load_relaxed_u64(&after->link),
                                    dsm_space_locator(space, node + 1, &after->link), &ok);
    dsm_store_relaxed_u64(
        &after->link,
        dsm_link_seal((link >> 28) << 28 | page, dsm_space_locator(space, node + 1, &after->link)));
  }
  if (fit < DSM_FIT_COUNT) heads[fit] = page;
}
