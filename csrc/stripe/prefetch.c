/* The steps of prefetching for a change. */
#include "prefetch.h"

#define INTENT_LINES 2u /* lines per replica that an overwrite lists, after the first */

void dsm_ahead_heads(dsm_ahead *ahead, const dsm_space *space, uint64_t hash) {
  ahead->hash = hash;
  ahead->stripe = dsm_key_stripe(space, hash);
  ahead->count = 0;
  const uint8_t *intent = (const uint8_t *)dsm_space_intent(space, ahead->stripe);
  __builtin_prefetch(dsm_space_lock(space, ahead->stripe), 1);
  __builtin_prefetch(intent, 1);
  dsm_route route;
  uint64_t word = dsm_load_relaxed_u64(dsm_space_route(space, ahead->stripe));
  if (!dsm_route_unseal(space, word, ahead->stripe, &route)) return;
  ahead->count = route.count;
  for (unsigned line = 1; line <= INTENT_LINES * route.count; line++)
    __builtin_prefetch(intent + line * DSM_LINE_BYTES, 1);
  for (uint32_t i = 0; i < route.count; i++) {
    ahead->nodes[i] = route.nodes[i];
    __builtin_prefetch(dsm_space_stripe_copy(space, route.nodes[i], ahead->stripe), 1);
  }
}

void dsm_ahead_slots(dsm_ahead *ahead, const dsm_space *space) {
  for (uint32_t i = 0; i < ahead->count; i++) {
    dsm_table *table = &ahead->tables[i];
    const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, ahead->nodes[i], ahead->stripe);
    if (!dsm_table_decode(space, ahead->nodes[i], ahead->stripe, dsm_load_relaxed_u64(&copy->table),
                          table))
      table->slots = NULL;
    __builtin_prefetch(&copy->used, 1);
    if (table->slots)
      __builtin_prefetch(&table->slots[dsm_slot_home(ahead->hash, table->capacity)], 1);
  }
}

void dsm_ahead_objects(const dsm_ahead *ahead, const dsm_space *space) {
  for (uint32_t i = 0; i < ahead->count; i++)
    if (ahead->tables[i].slots)
      dsm_prefetch_home(space, ahead->nodes[i], &ahead->tables[i], ahead->hash);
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
    ahead->slabs[i] = 0;
    unsigned node = ahead->nodes[i];
    if (!ahead->tables[i].slots || dsm_prefetch_home(space, node, &ahead->tables[i], ahead->hash) ||
        bytes > DSM_SLAB_BYTES_MAX)
      continue;
    uint64_t page = ahead->slabs[i] = guess_slab(space, node, ahead->stripe, bytes);
    if (page) __builtin_prefetch(space->nodes[node].base + page * DSM_ARENA_PAGE_BYTES, 1);
  }
}

void dsm_ahead_extents(const dsm_ahead *ahead, const dsm_space *space, uint16_t region) {
  for (uint32_t i = 0; i < ahead->count && !dsm_slab_is_wide(ahead->bytes); i++) {
    if (!ahead->slabs[i]) continue;
    const uint8_t *base = space->nodes[ahead->nodes[i]].base;
    const dsm_slab_shm *slab = (const void *)(base + ahead->slabs[i] * DSM_ARENA_PAGE_BYTES);
    uint64_t unit =
        (uint64_t)__builtin_ctzll(~dsm_load_relaxed_u64(&slab->bits) | 1ull << DSM_SLAB_UNITS);
    uint64_t start = sizeof *slab + unit * DSM_ALLOC_UNIT_BYTES, end = start + ahead->bytes;
    for (uint64_t at = start - start % DSM_LINE_BYTES; at < end; at += DSM_LINE_BYTES)
      __builtin_prefetch((const uint8_t *)slab + at, 1);
    __builtin_prefetch(dsm_space_region_count(space, region, ahead->stripe), 1);
    if (end + 2 * ahead->bytes <= DSM_ARENA_PAGE_BYTES) continue;
    /* The slab is about to join the nearly full ones, whose list has not been used for a while. */
    const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, ahead->nodes[i], ahead->stripe);
    for (unsigned fit = 0; fit < DSM_FIT_WIDE; fit++) {
      uint64_t page = dsm_load_relaxed_u64(&copy->partial[fit]) & DSM_SEAL_VALUE_MASK;
      if (page && page < space->layout.page_count)
        __builtin_prefetch(base + page * DSM_ARENA_PAGE_BYTES, 1);
    }
  }
}
