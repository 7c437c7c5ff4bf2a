/* The steps of prefetching for writes and evictions. */
#include "prefetch.h"

#include "../object/fast_read.h"

#define INTENT_LINES 4u /* lines that an insertion or a deletion fills */
#define PROBED_OBJECTS_MAX 8u

/* Finds the primary's table, and prefetches the key's home slot. False if there is no table. */
static inline bool find_table(const dsm_space *space, uint64_t hash, dsm_fast_read *read) {
  dsm_key key = {.hash = hash};
  dsm_fast_read_head(space, &key, read);
  dsm_fast_read_table(space, &key, read);
  return read->node >= 0;
}

void dsm_cache_fetch_heads(const dsm_space *space, const dsm_cache *cache, uint64_t hash) {
  uint32_t stripe = dsm_key_stripe(space, hash);
  dsm_route route;
  dsm_fetch_for_write(dsm_space_lock(space, stripe));
  if (!dsm_route_unseal(space, dsm_load_relaxed_u64(dsm_space_route(space, stripe)), stripe,
                        &route))
    return;
  for (uint32_t i = 0; i < route.count; i++) {
    const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, route.nodes[i], stripe);
    if (i < cache->replicas) {
      dsm_fetch_range(copy, sizeof *copy);
    } else { /* these words are read, but not changed */
      __builtin_prefetch(&copy->gen);
      __builtin_prefetch(&copy->reserved);
    }
  }
  dsm_fetch_range(dsm_space_intent(space, stripe), INTENT_LINES * DSM_LINE_BYTES);
  dsm_fetch_for_write(dsm_space_region_count(space, cache->region, stripe));
}

void dsm_cache_fetch_probe(const dsm_space *space, dsm_cache *cache, uint64_t hash,
                           uint64_t bytes) {
  dsm_fast_read read;
  __builtin_prefetch(dsm_ghost_word(space, cache, hash));
  if (!find_table(space, hash, &read)) return;
  dsm_fetch_lists(space, (unsigned)read.node, read.stripe, dsm_slab_is_wide(bytes));
  uint32_t at = dsm_slot_home(hash, read.table.capacity);
  for (unsigned step = 0; step < PROBED_OBJECTS_MAX; step++) {
    uint64_t slot = dsm_load_relaxed_u64(&read.table.slots[at]);
    if (slot == DSM_SLOT_EMPTY) break;
    dsm_prefetch_object(space, (unsigned)read.node, slot);
    if (++at == read.table.capacity) at = 0;
  }
}

void dsm_cache_fetch_extent(const dsm_space *space, uint64_t hash, uint64_t bytes) {
  dsm_fast_read read;
  dsm_fast_read_head(space, &(dsm_key){.hash = hash}, &read);
  if (read.node >= 0) dsm_fetch_free_extent(space, (unsigned)read.node, read.stripe, bytes);
}

/* Prefetches the whole object, and the header of its slab. */
static void fetch_object(const dsm_space *space, unsigned node, uint64_t offset) {
  const dsm_object_shm *object = dsm_object_at(space, node, offset);
  dsm_header header;
  dsm_header_read(object, &header);
  if (header.flags & DSM_OBJECT_ALIGNED) return;
  uint64_t bytes = header.value_offset + header.value_bytes;
  dsm_fetch_range(object, bytes);
  dsm_fetch_for_write(space->nodes[node].base +
                      dsm_slab_page_of(space, node, offset, bytes) * DSM_ARENA_PAGE_BYTES);
}

void dsm_cache_fetch_victims(const dsm_space *space, dsm_cache *cache) {
  uint64_t hashes[DSM_VICTIM_BATCH];
  dsm_fast_read reads[DSM_VICTIM_BATCH];
  uint32_t count = dsm_tickets_list_victims(space, cache, hashes);
  for (uint32_t i = 0; i < count; i++) {
    dsm_cache_fetch_heads(space, cache, hashes[i]);
    dsm_fetch_for_write(dsm_ghost_word(space, cache, hashes[i]));
  }
  for (uint32_t i = 0; i < count; i++) find_table(space, hashes[i], &reads[i]);
  for (uint32_t i = 0; i < count; i++) {
    dsm_fast_read_slot(space, &(dsm_key){.hash = hashes[i]}, &reads[i]);
    if (reads[i].node >= 0)
      __builtin_prefetch(
          dsm_space_page(space, (unsigned)reads[i].node, reads[i].offset / DSM_ARENA_PAGE_BYTES));
  }
  for (uint32_t i = 0; i < count; i++)
    if (reads[i].node >= 0) fetch_object(space, (unsigned)reads[i].node, reads[i].offset);
}
