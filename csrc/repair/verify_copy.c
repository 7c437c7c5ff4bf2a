/* Verifies one stripe at one node. */
#include <stdlib.h>

#include "../stripe/fill_checksum.h"
#include "verify.h"

bool dsm_verify_problem(dsm_verify *verify, const char *what, unsigned node, uint64_t left,
                        uint64_t right) {
  dsm_fail(verify->call, DSM_CORRUPT, what, (int)node, verify->stripe, left, right);
  return dsm_verify_fault(verify);
}

void dsm_verify_report_repair(dsm_verify *verify, const char *what, int node, int64_t stripe) {
  dsm_fault finding = {.what = what, .node = node, .stripe = stripe, .repaired = true};
  verify->report->repaired++;
  if (verify->on_fault) verify->on_fault(verify->context, &finding);
}

bool dsm_verify_fault(dsm_verify *verify) {
  verify->report->problems++;
  if (verify->on_fault) verify->on_fault(verify->context, &verify->call->fault);
  return false;
}

bool dsm_verify_object(dsm_verify *verify, unsigned node, uint64_t slot, dsm_header *header,
                       dsm_key *key) {
  if (!verify->shallow)
    return dsm_slot_verify(verify->call, node, verify->stripe, slot, header, key) == DSM_OK;
  return dsm_slot_object(verify->call, node, verify->stripe, slot, header, key) == DSM_OK;
}

void *dsm_verify_grow(dsm_verify *verify, void *items, uint64_t count, uint64_t *capacity,
                      size_t item_bytes) {
  if (count < *capacity) return items;
  uint64_t more = *capacity ? *capacity * 2 : 64;
  void *larger = realloc(items, more * item_bytes);
  if (larger) *capacity = more;
  verify->starved |= !larger;
  return larger ? larger : items;
}

void dsm_verify_remember(dsm_verify *verify, uint64_t offset, uint64_t bytes) {
  verify->extents = dsm_verify_grow(verify, verify->extents, verify->extent_count,
                                    &verify->extent_capacity, sizeof *verify->extents);
  if (verify->extent_count < verify->extent_capacity)
    verify->extents[verify->extent_count++] = (dsm_verify_extent){offset, bytes};
}

/* Marks a run that the stripe copy refers to, and checks that the page map agrees. */
static bool mark_run(dsm_verify *verify, unsigned node, uint64_t page, dsm_run_kind kind,
                     uint64_t pages) {
  dsm_run run;
  if (dsm_run_read(verify->call, node, page, &run) != DSM_OK) return dsm_verify_fault(verify);
  if (run.kind == kind && run.stripe != verify->stripe) verify->foreign_page = page;
  if (run.kind != kind || run.stripe != verify->stripe)
    return dsm_verify_problem(verify, "the page map has a different kind or owner for the run",
                              node, run.kind, run.stripe);
  dsm_verify_mark(verify, node, page);
  return pages == run.pages ||
         dsm_verify_problem(verify, "the run's length differs from the page map", node, run.pages,
                            pages);
}

static bool verify_slot(dsm_verify *verify, unsigned node, dsm_atomic_u64 *slot_word) {
  uint64_t slot = dsm_load_relaxed_u64(slot_word);
  dsm_header header;
  dsm_key key;
  if (!dsm_verify_object(verify, node, slot, &header, &key)) return dsm_verify_fault(verify);
  dsm_found found;
  if (dsm_table_find(verify->call, node, verify->stripe, &key, &found) != DSM_OK)
    return dsm_verify_fault(verify);
  if (found.slot != slot_word)
    return dsm_verify_problem(verify, "a lookup of the key does not reach its slot", node, slot,
                              found.slot_word);
  const dsm_stripe_copy_shm *copy =
      dsm_space_stripe_copy(verify->call->space, node, verify->stripe);
  dsm_log log = dsm_stripe_log(verify->call, verify->stripe);
  uint64_t gen = dsm_log_get_sealed(&log, node + 1, &copy->gen);
  if (header.version > gen)
    return dsm_verify_problem(verify, "the object's version exceeds the stripe's generation", node,
                              header.version, gen);
  if (node == verify->route.nodes[0]) {
    verify->report->objects++;
    verify->report->value_bytes += header.value_bytes;
    if (header.region < verify->region_count && header.codec != DSM_CODEC_ABSENT)
      verify->regions[header.region].objects++;
  }
  uint64_t offset = dsm_slot_offset(slot);
  if (header.flags & DSM_OBJECT_ALIGNED)
    return mark_run(verify, node, offset / DSM_ARENA_PAGE_BYTES, DSM_RUN_VALUE,
                    (header.value_offset + header.value_bytes + DSM_ARENA_PAGE_BYTES - 1) /
                        DSM_ARENA_PAGE_BYTES);
  dsm_verify_remember(verify, offset, header.value_offset + header.value_bytes);
  return true;
}

static bool verify_table(dsm_verify *verify, unsigned node) {
  const dsm_stripe_copy_shm *copy =
      dsm_space_stripe_copy(verify->call->space, node, verify->stripe);
  dsm_table table;
  bool sound = true;
  uint64_t live = 0, filled = 0;
  if (dsm_table_read(verify->call, node, verify->stripe, &table) != DSM_OK)
    return dsm_verify_fault(verify);
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    filled += slot != DSM_SLOT_EMPTY;
    live += slot > DSM_SLOT_TOMBSTONE;
    if (slot > DSM_SLOT_TOMBSTONE)
      sound &= verify_slot(verify, node, &table.slots[i]);
    else if (slot != DSM_SLOT_EMPTY && slot != DSM_SLOT_TOMBSTONE)
      sound =
          dsm_verify_problem(verify, "a slot is neither empty, deleted nor live", node, slot, i);
  }
  dsm_log log = dsm_stripe_log(verify->call, verify->stripe);
  uint64_t used = dsm_log_get_sealed(&log, node + 1, &copy->used);
  if (log.status != DSM_OK)
    sound = dsm_verify_fault(verify);
  else if (used != live * DSM_LIVE_ONE + filled)
    sound = dsm_verify_problem(verify, "the slot counters differ from the hash table", node, used,
                               live * DSM_LIVE_ONE + filled);
  if (!table.slots) return sound;
  if (dsm_load_relaxed_u64(table.slots - 1) == 0)
    sound =
        dsm_verify_problem(verify, "the hash table is not marked as live", node, table.offset, 0);
  if (table.size == DSM_TABLE_INLINE) return sound;
  if (dsm_table_bytes(table.size) <= DSM_SMALL_BYTES_MAX) {
    dsm_verify_remember(verify, table.offset, dsm_table_bytes(table.size));
    return sound;
  }
  return mark_run(verify, node, table.offset / DSM_ARENA_PAGE_BYTES, DSM_RUN_TABLE,
                  dsm_table_bytes(table.size) / DSM_ARENA_PAGE_BYTES) &&
         sound;
}

static int by_offset(const void *left, const void *right) {
  uint64_t a = ((const dsm_verify_extent *)left)->offset;
  uint64_t b = ((const dsm_verify_extent *)right)->offset;
  return (a > b) - (a < b);
}

void dsm_verify_sort(dsm_verify *verify) {
  if (verify->extent_count)
    qsort(verify->extents, verify->extent_count, sizeof *verify->extents, by_offset);
}

dsm_verify_group dsm_verify_group_at(const dsm_verify *verify, unsigned node, uint64_t first) {
  dsm_call call = *verify->call; /* the caller reports a failure */
  dsm_verify_group group = {dsm_slab_covering(call.space, node, verify->extents[first].offset),
                            first, first + 1, 1};
  dsm_run run;
  if (dsm_run_read(&call, node, group.page, &run) == DSM_OK && run.kind == DSM_RUN_SLAB &&
      run.pages <= DSM_SLAB_PAGES_MAX)
    group.pages = (unsigned)run.pages;
  while (group.end < verify->extent_count &&
         verify->extents[group.end].offset / DSM_ARENA_PAGE_BYTES < group.page + group.pages)
    group.end++;
  return group;
}

uint64_t dsm_verify_slab_bits(const dsm_verify *verify, const dsm_verify_group *group,
                              const dsm_slab *slab) {
  uint64_t bits = 0;
  for (uint64_t i = group->first; i < group->end; i++) {
    uint64_t mask = dsm_slab_mask(slab, verify->extents[i].offset, verify->extents[i].bytes);
    if (mask == 0 || (bits & mask) != 0) return 0;
    bits |= mask;
  }
  return bits;
}

/* The slab's bitmap matches the extents that the copy refers to, and the slab is in a valid list.
 */
static bool verify_slab(dsm_verify *verify, unsigned node, const dsm_verify_group *group,
                        bool *hangs) {
  if (!mark_run(verify, node, group->page, DSM_RUN_SLAB, group->pages)) return false;
  dsm_log log = dsm_stripe_log(verify->call, verify->stripe);
  dsm_slab slab;
  if (!dsm_slab_read(&log, node, verify->stripe, group->page, &slab))
    return dsm_verify_fault(verify);
  if (slab.pages != group->pages)
    return dsm_verify_problem(verify, "the run's length differs from the page map", node,
                              group->pages, slab.pages);
  uint64_t wanted = dsm_verify_slab_bits(verify, group, &slab);
  if (wanted == 0) return dsm_verify_problem(verify, "extents overlap", node, group->page, 0);
  if (slab.bits != wanted)
    return dsm_verify_problem(verify, "the slab's allocation bitmap differs from its extents", node,
                              slab.bits, wanted);
  *hangs = slab.fit != DSM_FIT_NONE;
  unsigned best = dsm_slab_fit(&slab), lowest = dsm_fit_first(slab.wide);
  bool valid = *hangs ? best != DSM_FIT_NONE && lowest <= slab.fit && slab.fit <= best
                      : best == DSM_FIT_NONE || best == lowest;
  return valid || dsm_verify_problem(verify, "a slab's list index does not match its free space",
                                     node, slab.fit, best);
}

/* Checks that the slab lists have exactly as many entries as there are slabs marked as listed. A
 * repair rebuilds the lists only if this fails, so it checks every link that a write may follow. */
static bool verify_lists(dsm_verify *verify, unsigned node, uint64_t hanging) {
  const dsm_stripe_copy_shm *copy =
      dsm_space_stripe_copy(verify->call->space, node, verify->stripe);
  dsm_log log = dsm_stripe_log(verify->call, verify->stripe);
  uint64_t listed = 0;
  for (unsigned list = 0; list < DSM_FIT_COUNT; list++) {
    uint64_t page = dsm_log_get_sealed(&log, node + 1, &copy->partial[list]);
    for (uint64_t previous = 0; page && log.status == DSM_OK; listed++) {
      if (listed > hanging)
        return dsm_verify_problem(verify, "the slab lists have too many entries", node, listed,
                                  hanging);
      dsm_slab slab;
      if (!dsm_slab_read(&log, node, verify->stripe, page, &slab)) break;
      if (slab.fit != list)
        return dsm_verify_problem(verify, "a slab is in the wrong list", node, slab.fit, list);
      dsm_slab_expect_previous(&log, node, page, previous);
      previous = page;
      page = dsm_slab_next(&log, node, page);
    }
  }
  if (log.status != DSM_OK) return dsm_verify_fault(verify);
  return listed == hanging ||
         dsm_verify_problem(verify, "slabs are missing from the slab lists", node, listed, hanging);
}

static bool verify_slabs(dsm_verify *verify, unsigned node) {
  bool sound = true;
  uint64_t hanging = 0;
  dsm_verify_sort(verify);
  for (uint64_t first = 0; first < verify->extent_count;) {
    bool hangs = false;
    dsm_verify_group group = dsm_verify_group_at(verify, node, first);
    sound &= verify_slab(verify, node, &group, &hangs);
    first = group.end;
    hanging += hangs;
  }
  return sound && verify_lists(verify, node, hanging);
}

/* Checks that the control words are sealed, and that no run is reserved or retired between
 * changes. */
static bool verify_words(dsm_verify *verify, unsigned node) {
  const dsm_stripe_copy_shm *copy =
      dsm_space_stripe_copy(verify->call->space, node, verify->stripe);
  dsm_log log = dsm_stripe_log(verify->call, verify->stripe);
  const dsm_atomic_u64 *words = (const dsm_atomic_u64 *)(const void *)copy;
  for (size_t i = 0; i < sizeof *copy / sizeof *words; i++)
    if (&words[i] < copy->inline_slots || &words[i] >= &copy->gen)
      dsm_log_get_sealed(&log, node + 1, &words[i]);
  if (log.status != DSM_OK) return dsm_verify_fault(verify);
  uint64_t spare = dsm_log_get_sealed(&log, node + 1, &copy->spare);
  return spare == 0 || mark_run(verify, node, spare, DSM_RUN_SLAB, 1);
}

bool dsm_verify_copy(dsm_verify *verify, unsigned node) {
  verify->extent_count = verify->foreign_page = 0;
  bool words = verify_words(verify, node);
  if (!verify->shallow && dsm_fill_checksum_locked(verify->call, node, verify->stripe) != DSM_OK)
    return dsm_verify_fault(verify);
  bool sound = verify_table(verify, node);
  return words && sound && verify_slabs(verify, node);
}
