/* Repairs the words, slots and slabs of one stripe copy. repair_stripe.c orders the steps. */
#include <stdlib.h>
#include <string.h>

#include "../base/crash.h"
#include "../mem/cache_directory.h"
#include "../stripe/losses.h"
#include "../stripe/pending_extent.h"
#include "../stripe/route.h"
#include "../stripe/stripe.h"
#include "repair_stripe.h"

#define GEN_LEAP (1ull << 32) /* exceeds any generation that a corrupt word can have held */
#define LEAPS_MAX 1000u       /* this many leaps still leave half of the generation range */

/* The version of the newest valid object at a node. */
static uint64_t newest_at(dsm_verify *verify, unsigned node) {
  dsm_table table;
  uint64_t newest = 0;
  if (dsm_table_read(verify->call, node, verify->stripe, &table) != DSM_OK) return 0;
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    dsm_header header;
    dsm_key key;
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    if (slot > DSM_SLOT_TOMBSTONE && dsm_verify_object(verify, node, slot, &header, &key) &&
        header.version > newest)
      newest = header.version;
  }
  return newest;
}

/* A generation above all of the stripe's versions, taken from the other replicas or by a leap. */
static uint64_t next_gen(dsm_verify *verify) {
  dsm_space *space = verify->call->space;
  uint64_t highest = 0, newest = 0;
  bool any = false;
  for (uint32_t i = 0; i < verify->route.count; i++) {
    bool ok;
    unsigned node = verify->route.nodes[i];
    uint64_t gen = dsm_sealed_load(space, node + 1,
                                   &dsm_space_stripe_copy(space, node, verify->stripe)->gen, &ok);
    uint64_t version = newest_at(verify, node);
    any |= ok;
    if (ok && gen > highest) highest = gen;
    if (version > newest) newest = version;
  }
  /* Each leap must exceed the previous one, because all replicas may be lost again. */
  uint64_t leaps = 1 + dsm_load_relaxed_u32(&dsm_space_lock(space, verify->stripe)->repairs);
  if (!any) highest = (leaps < LEAPS_MAX ? leaps : LEAPS_MAX) * GEN_LEAP;
  return (newest > highest || !any ? newest + highest : highest) + 1;
}

/* Resets corrupt words to empty. Sets *dead if the table word was among them. */
static bool reset_words(dsm_verify *verify, unsigned node, bool *dead) {
  dsm_space *space = verify->call->space;
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, verify->stripe);
  dsm_atomic_u64 *words = (dsm_atomic_u64 *)(void *)copy;
  bool repaired = false, ok;
  dsm_table table;
  *dead =
      !dsm_table_decode(space, node, verify->stripe, dsm_load_relaxed_u64(&copy->table), &table);
  if (*dead) {
    dsm_sealed_store(space, node + 1, &copy->used, 0);
    for (size_t i = 0; i < DSM_INLINE_SLOTS; i++) dsm_store_release_u64(&copy->inline_slots[i], 0);
    dsm_sealed_store(space, node + 1, &copy->table, 0);
  } else if (table.slots && dsm_load_relaxed_u64(table.slots - 1) == 0) {
    dsm_sealed_store(space, node + 1, table.slots - 1, (uint64_t)verify->stripe << 8 | table.size);
    repaired = true;
  }
  dsm_sealed_load(space, node + 1, &copy->gen, &ok);
  if (!ok) dsm_sealed_store(space, node + 1, &copy->gen, next_gen(verify));
  repaired |= !ok;
  for (size_t i = 0; i < sizeof *copy / sizeof *words; i++) {
    if (&words[i] >= copy->inline_slots && &words[i] <= &copy->gen) continue;
    dsm_sealed_load(space, node + 1, &words[i], &ok);
    if (!ok) dsm_sealed_store(space, node + 1, &words[i], 0);
    repaired |= !ok;
    DSM_CRASH_POINT("repair.word");
  }
  return repaired || *dead;
}

/* Returns the slot's run if it can be freed with the slot: a value run of this stripe that has no
 * valid object and that no other slot refers to. Otherwise returns 0. */
static uint64_t run_of(dsm_verify *verify, unsigned node, const dsm_table *table, uint32_t index) {
  uint64_t slot = dsm_load_relaxed_u64(&table->slots[index]);
  uint64_t offset = dsm_slot_offset(slot), page = offset / DSM_ARENA_PAGE_BYTES;
  dsm_header header;
  dsm_key key;
  dsm_run run;
  if (slot <= DSM_SLOT_TOMBSTONE || offset % DSM_ARENA_PAGE_BYTES != 0 ||
      !dsm_offset_fits(verify->call->space, offset) ||
      dsm_run_read(verify->call, node, page, &run) != DSM_OK || run.kind != DSM_RUN_VALUE ||
      run.stripe != verify->stripe || dsm_repair_object(verify, node, offset, &header, &key))
    return 0;
  for (uint32_t i = 0; i < table->capacity; i++)
    if (i != index && dsm_slot_offset(dsm_load_relaxed_u64(&table->slots[i])) == offset) return 0;
  return page;
}

/* Empties a slot that names no valid object. */
static bool drop_slot(dsm_verify *verify, unsigned node, const dsm_table *table, uint32_t index) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(verify->call->space, node, verify->stripe);
  dsm_log log = dsm_stripe_log(verify->call, verify->stripe);
  uint64_t page = run_of(verify, node, table, index);
  dsm_log_set(&log, node + 1, &table->slots[index], DSM_SLOT_TOMBSTONE);
  dsm_log_set_sealed(&log, node + 1, &copy->gen,
                     dsm_log_get_sealed(&log, node + 1, &copy->gen) + 1);
  if (page) dsm_slab_retire(&log, node, verify->stripe, page);
  if (dsm_log_commit(&log) != DSM_OK) return false;
  if (page) dsm_stripe_release_reserved(verify->call, verify->stripe, node);
  return true;
}

/* Returns false if there is no memory. The slot is then left for another process. */
static bool remember_key(dsm_repair *repair, unsigned node, uint64_t slot) {
  dsm_verify *verify = repair->verify;
  dsm_header header;
  dsm_key key;
  if (slot <= DSM_SLOT_TOMBSTONE ||
      dsm_slot_object(verify->call, node, verify->stripe, slot, &header, &key) != DSM_OK) {
    repair->unknown++;
    return true;
  }
  repair->keys =
      dsm_verify_grow(verify, repair->keys, repair->key_count, &repair->key_capacity, sizeof key);
  uint8_t *bytes = repair->key_count < repair->key_capacity ? malloc(key.length + 1u) : NULL;
  if (!bytes) return false;
  key.bytes = memcpy(bytes, key.bytes, key.length);
  repair->keys[repair->key_count++] = key;
  return true;
}

/* True if the memory of the object is known to be the stripe's. */
static bool placed(dsm_verify *verify, unsigned node, uint64_t slot, const dsm_header *header) {
  uint64_t offset = dsm_slot_offset(slot), bytes = header->value_offset + header->value_bytes;
  bool aligned = header->flags & DSM_OBJECT_ALIGNED;
  uint64_t page = aligned ? offset / DSM_ARENA_PAGE_BYTES
                          : dsm_slab_page_of(verify->call->space, node, offset, bytes);
  uint64_t inside = offset - page * DSM_ARENA_PAGE_BYTES;
  dsm_run run;
  return dsm_run_read(verify->call, node, page, &run) == DSM_OK && run.stripe == verify->stripe &&
         (aligned ? run.kind == DSM_RUN_VALUE && inside == 0
                  : run.kind == DSM_RUN_SLAB && inside >= sizeof(dsm_slab_shm) &&
                        inside + bytes <= run.pages * DSM_ARENA_PAGE_BYTES);
}

/* True if another replica has the object of that key, valid and not older. */
static bool elsewhere(dsm_verify *verify, unsigned node, const dsm_key *key, uint64_t version) {
  for (uint32_t i = 0; i < verify->route.count; i++) {
    dsm_found found;
    dsm_header header;
    dsm_key name;
    unsigned other = verify->route.nodes[i];
    if (other != node &&
        dsm_table_find(verify->call, other, verify->stripe, key, &found) == DSM_OK &&
        found.offset && found.header.version >= version &&
        dsm_verify_object(verify, other, found.slot_word, &header, &name))
      return true;
  }
  return false;
}

static bool slot_is_valid(dsm_verify *verify, unsigned node, const dsm_atomic_u64 *slot_word) {
  dsm_header header;
  dsm_key key;
  dsm_found found;
  uint64_t slot = dsm_load_relaxed_u64(slot_word);
  if (slot == DSM_SLOT_EMPTY || slot == DSM_SLOT_TOMBSTONE) return true;
  if (slot <= DSM_SLOT_TOMBSTONE || !dsm_verify_object(verify, node, slot, &header, &key) ||
      dsm_table_find(verify->call, node, verify->stripe, &key, &found) != DSM_OK ||
      found.slot != slot_word)
    return false;
  /* An object outside the page map's runs is still readable. Retain it if no other replica has
   * it. */
  return placed(verify, node, slot, &header) || !elsewhere(verify, node, &key, header.version);
}

static void remember_slab(dsm_repair *repair, unsigned node, uint64_t slot) {
  uint64_t page = dsm_slab_covering(repair->verify->call->space, node, dsm_slot_offset(slot));
  dsm_run run;
  for (uint32_t i = 0; i < repair->page_count; i++)
    if (repair->pages[i] == page) return;
  if (slot > DSM_SLOT_TOMBSTONE && repair->page_count < DSM_REPAIR_PAGES &&
      dsm_run_read(repair->verify->call, node, page, &run) == DSM_OK && run.kind == DSM_RUN_SLAB &&
      run.stripe == repair->verify->stripe)
    repair->pages[repair->page_count++] = page;
}

/* Frees the slabs that have become empty, because the rebuilt lists do not include them. */
static void free_empty_slabs(dsm_repair *repair, unsigned node) {
  dsm_verify *verify = repair->verify;
  dsm_space *space = verify->call->space;
  bool ok;
  uint64_t spare = dsm_sealed_load(space, node + 1,
                                   &dsm_space_stripe_copy(space, node, verify->stripe)->spare, &ok);
  for (uint32_t i = 0; i < repair->page_count; i++) {
    dsm_run run;
    if (dsm_run_read(verify->call, node, repair->pages[i], &run) != DSM_OK) continue;
    bool used = repair->pages[i] == spare;
    for (uint64_t at = 0; at < verify->extent_count; at++)
      used |= verify->extents[at].offset / DSM_ARENA_PAGE_BYTES - repair->pages[i] < run.pages;
    if (!used) dsm_repair_leak(verify, node, repair->pages[i]);
  }
}

static bool drop_bad_slots(dsm_repair *repair, unsigned node) {
  dsm_verify *verify = repair->verify;
  dsm_table table;
  bool repaired = false;
  if (dsm_table_read(verify->call, node, verify->stripe, &table) != DSM_OK) return false;
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    if (slot_is_valid(verify, node, &table.slots[i])) continue;
    verify->starved |= !remember_key(repair, node, dsm_load_relaxed_u64(&table.slots[i]));
    if (verify->starved) return repaired;
    remember_slab(repair, node, dsm_load_relaxed_u64(&table.slots[i]));
    repaired |= drop_slot(verify, node, &table, i);
    DSM_CRASH_POINT("repair.dropped");
  }
  return repaired;
}

/* Recounts the slots, and raises the generation above every version. */
static bool recount(dsm_verify *verify, unsigned node) {
  dsm_space *space = verify->call->space;
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, verify->stripe);
  dsm_table table;
  uint64_t live = 0, filled = 0;
  bool repaired = false, ok;
  if (dsm_table_read(verify->call, node, verify->stripe, &table) != DSM_OK) return false;
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    filled += slot != DSM_SLOT_EMPTY;
    live += slot > DSM_SLOT_TOMBSTONE;
  }
  uint64_t used = dsm_sealed_load(space, node + 1, &copy->used, &ok);
  if (!ok || used != live * DSM_LIVE_ONE + filled) {
    dsm_sealed_store(space, node + 1, &copy->used, live * DSM_LIVE_ONE + filled);
    repaired = true;
  }
  uint64_t newest = newest_at(verify, node);
  uint64_t gen = dsm_sealed_load(space, node + 1, &copy->gen, &ok);
  if (!ok || newest > gen) {
    dsm_sealed_store(space, node + 1, &copy->gen, next_gen(verify));
    repaired = true;
  }
  return repaired;
}

/* Derives a slab's unit and bitmap from its extents alone, since its header may be the corrupted
 * part. Any unit that keeps the extents apart will do, and the original one does. */
static bool derive_slab(const dsm_verify *verify, const dsm_verify_group *group, dsm_slab *slab) {
  bool wide = dsm_slab_is_wide(verify->extents[group->first].bytes);
  unsigned largest = wide ? DSM_SLAB_BYTES_MAX : DSM_ALLOC_UNIT_BYTES;
  for (unsigned unit = group->pages * DSM_ALLOC_UNIT_BYTES; unit <= largest;
       unit += DSM_ALLOC_UNIT_BYTES) {
    *slab = dsm_slab_make(group->page, group->pages, unit, wide);
    slab->bits = dsm_verify_slab_bits(verify, group, slab);
    if (slab->bits) return true;
  }
  return false;
}

/* Rebuilds the bitmaps and lists of the slabs from the extents that are or will be referenced.
 * Slabs without extents become unreferenced runs, which the arena walk frees. */
static bool rebuild_slabs(dsm_verify *verify, unsigned node, const dsm_repair_orphan *orphans,
                          uint64_t orphan_count) {
  dsm_space *space = verify->call->space;
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, verify->stripe);
  dsm_verify_reporting reporting = dsm_verify_suspend_reports(verify);
  bool sound = dsm_verify_copy(verify, node);
  dsm_verify_resume_reports(verify, &reporting);
  if (verify->foreign_page) {
    dsm_run_invalidate_owner(space, node, verify->foreign_page);
    dsm_repair_request_arenas(space);
  }
  if (sound && orphan_count == 0) return false;
  for (uint64_t i = 0; i < orphan_count; i++)
    if (!orphans[i].aligned) dsm_verify_remember(verify, orphans[i].offset, orphans[i].bytes);
  if (verify->starved) return false; /* an unrecorded extent would be freed */
  dsm_verify_sort(verify);
  uint64_t heads[DSM_FIT_COUNT] = {0};
  dsm_log log = dsm_stripe_log(verify->call, verify->stripe);
  for (uint64_t first = 0; first < verify->extent_count;) {
    dsm_verify_group group = dsm_verify_group_at(verify, node, first);
    dsm_slab slab;
    dsm_run run;
    first = group.end;
    if (dsm_run_read(verify->call, node, group.page, &run) != DSM_OK || run.kind != DSM_RUN_SLAB ||
        run.stripe != verify->stripe || !derive_slab(verify, &group, &slab))
      continue;
    dsm_slab_rebuild(&log, node, verify->stripe, &slab, heads);
    DSM_CRASH_POINT("repair.slab");
  }
  for (unsigned list = 0; list < DSM_FIT_COUNT; list++)
    dsm_sealed_store(space, node + 1, &copy->partial[list], heads[list]);
  return true;
}

/* True if giving up this orphan would lose data. */
static bool is_irreplaceable(dsm_verify *verify, unsigned node, const dsm_repair_orphan *orphan) {
  dsm_found found;
  if (dsm_table_find(verify->call, node, verify->stripe, &orphan->key, &found) == DSM_OK &&
      found.offset)
    return false;
  return !dsm_region_is_disposable(verify->call->space, orphan->key.region) &&
         !elsewhere(verify, node, &orphan->key, orphan->version);
}

bool dsm_repair_copy(dsm_repair *repair, uint32_t replica) {
  dsm_verify *verify = repair->verify;
  dsm_space *space = verify->call->space;
  unsigned node = verify->route.nodes[replica];
  bool dead;
  uint64_t unknown = repair->unknown, count = 0;
  dsm_repair_orphan *orphans = NULL;
  repair->page_count = 0;
  dsm_pending_extents_forget(verify->call, verify->stripe, node);
  bool repaired = reset_words(verify, node, &dead);
  repaired |= drop_bad_slots(repair, node);
  repaired |= recount(verify, node);
  /* An earlier repair may have been killed between dropping a slot and this step. */
  if (dead || repair->resumed || repair->unknown > unknown)
    count = dsm_repair_orphans(verify, node, &orphans);
  if (rebuild_slabs(verify, node, orphans, count)) {
    repaired = true;
    free_empty_slabs(repair, node);
  }
  for (uint64_t i = 0; i < count; i++) {
    if (verify->starved || !dsm_repair_attach(verify, node, &orphans[i])) {
      verify->has_orphans |= is_irreplaceable(verify, node, &orphans[i]);
      continue;
    }
    repaired = true;
    if (repair->unknown > unknown) repair->unknown--;
  }
  free(orphans);
  repaired |= recount(verify, node);
  /* Force readers that saw the stripe copy during the repair to retry. */
  dsm_atomic_u64 *gen = &dsm_space_stripe_copy(space, node, verify->stripe)->gen;
  dsm_sealed_store(space, node + 1, gen, dsm_sealed_load(space, node + 1, gen, &dead) + 1);
  return repaired;
}

/* Empties a stripe copy outside the route. The arena walk later frees its unreferenced runs. */
static void give_up(dsm_verify *verify, unsigned node) {
  dsm_space *space = verify->call->space;
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, verify->stripe);
  uint64_t gen = next_gen(verify);
  dsm_pending_extents_forget(verify->call, verify->stripe, node);
  dsm_stripe_init(space, node, copy);
  dsm_sealed_store(space, node + 1, &copy->gen, gen);
}

void dsm_repair_leftover(dsm_verify *verify, unsigned node) {
  if (dsm_leftovers_read(verify->call->space, verify->stripe) >> node & 1)
    give_up(verify, node);
  else
    dsm_leftovers_add(verify->call->space, verify->stripe,
                      1ull << node); /* the next move erases it */
  dsm_verify_report_repair(verify,
                           "scheduled the removal of stripe data from a node outside its route",
                           (int)node, verify->stripe);
}

bool dsm_repair_leak(dsm_verify *verify, unsigned node, uint64_t page) {
  dsm_log log = dsm_stripe_log(verify->call, verify->stripe);
  dsm_slab_retire(&log, node, verify->stripe, page);
  return dsm_log_commit(&log) == DSM_OK &&
         dsm_stripe_release_reserved(verify->call, verify->stripe, node) == DSM_OK;
}
