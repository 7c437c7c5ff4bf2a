/* The steps of prefetching for a change. */
#include "prefetch.h"

#include "../base/sizes.h"
#include "fetch.h"

#define INTENT_LINES 2u /* lines per replica that an overwrite lists, after the first */

void dsm_ahead_heads(dsm_ahead *ahead, const dsm_space *space, uint64_t hash) {
  uint32_t stripe = dsm_key_stripe(space, hash);
  const uint8_t *intent = (const uint8_t *)dsm_space_intent(space, stripe);
  bool ok; /* a corrupt route has no nodes */
  uint64_t route = dsm_unseal(dsm_load_relaxed_u64(dsm_space_route(space, stripe)),
                              DSM_ROUTE_SALT + stripe, &ok);
  uint32_t count = 0, most = (uint32_t)dsm_min(route >> 30 & 7, DSM_REPLICAS_MAX);
  dsm_fetch_for_write(dsm_space_lock(space, stripe));
  dsm_fetch_for_write(intent);
  for (; count < most && dsm_space_present(space, route & 63); count++, route >>= 6) {
    dsm_fetch_for_write(dsm_space_stripe_copy(space, route & 63, stripe));
    for (unsigned line = 0; line < INTENT_LINES; line++)
      dsm_fetch_for_write(intent += DSM_LINE_BYTES);
    ahead->nodes[count] = route & 63;
  }
  ahead->hash = hash;
  ahead->stripe = stripe;
  ahead->count = count;
}

void dsm_ahead_slots(dsm_ahead *ahead, const dsm_space *space) {
  uint64_t hash = ahead->hash;
  for (uint32_t i = 0, count = ahead->count, stripe = ahead->stripe; i < count; i++) {
    unsigned node = ahead->nodes[i];
    const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, stripe);
    dsm_table table = {0};
    if (dsm_table_decode(space, node, stripe, dsm_load_relaxed_u64(&copy->table), &table) &&
        table.slots)
      dsm_fetch_for_write(&table.slots[dsm_slot_home(hash, table.capacity)]);
    ahead->tables[i] = table;
  }
}

void dsm_ahead_objects(const dsm_ahead *ahead, const dsm_space *space) {
  for (uint32_t i = 0; i < ahead->count; i++) {
    dsm_fetch_for_write(&dsm_space_stripe_copy(space, ahead->nodes[i], ahead->stripe)->used);
    if (ahead->tables[i].slots)
      dsm_fetch_home(space, ahead->nodes[i], &ahead->tables[i], ahead->hash);
  }
}

/* The first slab that dsm_slab_find tries; unverified. */
static uint64_t guess_slab(const dsm_space *space, unsigned node, uint32_t stripe, uint64_t bytes) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, stripe);
  bool wide = dsm_slab_is_wide(bytes);
  for (unsigned fit = dsm_fit_of(wide, (unsigned)bytes); fit < dsm_fit_end(wide); fit++) {
    uint64_t page = dsm_load_relaxed_u64(&copy->partial[fit]) & DSM_SEAL_VALUE_MASK;
    if (page >= space->layout.data_page && page < space->layout.page_count) return page;
  }
  return 0;
}

void dsm_ahead_slabs(dsm_ahead *ahead, const dsm_space *space, uint64_t bytes) {
  ahead->bytes = bytes;
  for (uint32_t i = 0; i < ahead->count; i++) {
    unsigned node = ahead->nodes[i];
    const dsm_table *table = &ahead->tables[i];
    uint64_t offset = table->slots ? dsm_fetch_home(space, node, table, ahead->hash) : 0;
    ahead->slabs[i] = offset ? DSM_AHEAD_PRESENT | offset : 0;
    if (offset) __builtin_prefetch(space->nodes[node].base + offset + dsm_min(bytes, 192) - 1);
    if (offset || !table->slots || bytes > DSM_SLAB_BYTES_MAX) continue;
    dsm_fetch_for_write(&dsm_space_stripe_copy(space, node, ahead->stripe)->used);
    uint64_t page = ahead->slabs[i] = guess_slab(space, node, ahead->stripe, bytes);
    if (page) dsm_fetch_for_write(space->nodes[node].base + page * DSM_ARENA_PAGE_BYTES);
  }
}

void dsm_fetch_free_extent(const dsm_space *space, unsigned node, uint32_t stripe, uint64_t bytes) {
  uint64_t page = bytes <= DSM_SLAB_BYTES_MAX ? guess_slab(space, node, stripe, bytes) : 0;
  if (!page) return;
  const uint8_t *base = space->nodes[node].base;
  const dsm_slab_shm *header = (const void *)(base + page * DSM_ARENA_PAGE_BYTES);
  uint64_t shape = dsm_load_relaxed_u64(&header->shape) & DSM_SEAL_VALUE_MASK;
  unsigned unit = (unsigned)(shape >> 32) * DSM_ALLOC_UNIT_BYTES;
  if (!unit) return;
  dsm_slab slab = dsm_slab_make(page, DSM_SLAB_PAGES_MAX, unit, dsm_slab_is_wide(bytes));
  slab.bits = dsm_load_relaxed_u64(&header->bits);
  uint64_t offset = dsm_slab_allocate(&slab, bytes);
  if (offset) dsm_fetch_range(base + offset, bytes);
}

/* The first slab of a list, or NULL; unverified. */
static inline const dsm_slab_shm *guess_first(const dsm_space *space, unsigned node,
                                              uint32_t stripe, unsigned fit) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, stripe);
  uint64_t page = dsm_load_relaxed_u64(&copy->partial[fit]) & DSM_SEAL_VALUE_MASK;
  if (page < space->layout.data_page || page >= space->layout.page_count) return NULL;
  return (const void *)(space->nodes[node].base + page * DSM_ARENA_PAGE_BYTES);
}

void dsm_fetch_lists(const dsm_space *space, unsigned node, uint32_t stripe, bool wide) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, stripe);
  for (unsigned fit = dsm_fit_first(wide); fit < dsm_fit_end(wide); fit++) {
    uint64_t page = dsm_load_relaxed_u64(&copy->partial[fit]) & DSM_SEAL_VALUE_MASK;
    /* A branch on an empty list would be mispredicted, so that list fetches the copy again. */
    const void *first = space->nodes[node].base + page * DSM_ARENA_PAGE_BYTES;
    dsm_fetch_for_write(page ? first : copy);
  }
}

/* Prefetches the first free extent of a narrow slab. Returns false if it seems to have none. */
static inline bool fetch_extent(const dsm_slab_shm *slab, uint64_t bytes) {
  uint64_t free = ~dsm_load_relaxed_u64(&slab->bits) & ((1ull << DSM_SLAB_UNITS) - 1);
  uint64_t starts = free & free >> (bytes - 1) / DSM_ALLOC_UNIT_BYTES; /* both ends are free */
  if (!starts) return false;
  const uint8_t *extent =
      (const uint8_t *)(slab + 1) + (unsigned)__builtin_ctzll(starts) * DSM_ALLOC_UNIT_BYTES;
  dsm_fetch_for_write(extent);
  dsm_fetch_for_write(extent + bytes / 2);
  dsm_fetch_for_write(extent + bytes - 1);
  return true;
}

static inline const dsm_slab_shm *slab_of_present(const dsm_ahead *ahead, const dsm_space *space,
                                                  uint32_t replica) {
  uint64_t page = (ahead->slabs[replica] & ~DSM_AHEAD_PRESENT) / DSM_ARENA_PAGE_BYTES;
  return (const void *)(space->nodes[ahead->nodes[replica]].base + page * DSM_ARENA_PAGE_BYTES);
}

void dsm_ahead_moves(const dsm_ahead *ahead, const dsm_space *space) {
  for (uint32_t i = 0; i < ahead->count && !dsm_slab_is_wide(ahead->bytes); i++) {
    unsigned node = ahead->nodes[i];
    if (!(ahead->slabs[i] & DSM_AHEAD_PRESENT) ||
        fetch_extent(slab_of_present(ahead, space, i), ahead->bytes))
      continue;
    for (unsigned fit = 0; fit < DSM_FIT_WIDE; fit++) {
      const dsm_slab_shm *first = guess_first(space, node, ahead->stripe, fit);
      if (!first || !fetch_extent(first, ahead->bytes)) continue;
      uint64_t next = (dsm_load_relaxed_u64(&first->link) & DSM_LINK_VALUE_MASK) >> 28;
      if (next) dsm_fetch_for_write(space->nodes[node].base + next * DSM_ARENA_PAGE_BYTES);
      break;
    }
  }
}

void dsm_ahead_extents(const dsm_ahead *ahead, const dsm_space *space, uint16_t region) {
  for (uint32_t i = 0; i < ahead->count && !dsm_slab_is_wide(ahead->bytes); i++) {
    if (!ahead->slabs[i]) continue;
    const uint8_t *base = space->nodes[ahead->nodes[i]].base;
    if (ahead->slabs[i] & DSM_AHEAD_PRESENT) {
      if (!fetch_extent(slab_of_present(ahead, space, i), ahead->bytes))
        dsm_fetch_lists(space, ahead->nodes[i], ahead->stripe, false);
      continue;
    }
    const dsm_slab_shm *slab = (const void *)(base + ahead->slabs[i] * DSM_ARENA_PAGE_BYTES);
    uint64_t unit =
        (uint64_t)__builtin_ctzll(~dsm_load_relaxed_u64(&slab->bits) | 1ull << DSM_SLAB_UNITS);
    uint64_t start = sizeof *slab + unit * DSM_ALLOC_UNIT_BYTES, end = start + ahead->bytes;
    for (uint64_t at = start - start % DSM_LINE_BYTES; at < end; at += DSM_LINE_BYTES)
      dsm_fetch_for_write((const uint8_t *)slab + at);
    dsm_fetch_for_write(dsm_space_region_count(space, region, ahead->stripe));
    if (end + 2 * ahead->bytes <= DSM_ARENA_PAGE_BYTES) continue;
    /* The slab is about to join the nearly full ones, whose list has not been used for a while. */
    dsm_fetch_lists(space, ahead->nodes[i], ahead->stripe, false);
  }
}
