/* Verifies the structure of a segment during a takeover. */
#include "takeover.h"

#include "../base/crash.h"
#include "../mem/arena.h"
#include "../mem/headers.h"
#include "../mem/nodes.h"
#include "../repair/repair.h"
#include "../stripe/stripe.h"
#include "../object/stripe_lock.h"
#include "../stripe/losses.h"

static bool header_repaired(const dsm_space *space, unsigned node) {
  dsm_node_shm *header = dsm_space_node(space, node);
  bool valid = dsm_headers_node_valid(space, header, node);
  bool repaired =
      !valid && dsm_headers_node_restore(space, header, node, space->segment_numbers[node]);
  DSM_CRASH_POINT("takeover.header");
  return repaired;
}

/* Checks the seal of each word of the bins, lists and counters. */
static bool arena_words_hold(const dsm_space *space, unsigned node) {
  const dsm_arena_shm *arena = &dsm_space_node(space, node)->arena;
  bool ok = true;
  for (const dsm_atomic_u64 *word = arena->bins; word <= &arena->limbo_pages && ok; word++)
    dsm_sealed_load(space, node + 1, word, &ok);
  return ok;
}

/* Sets *beyond if the segment must be replaced, which is the coordinator's job. */
static bool arena_repaired(dsm_call *call, unsigned node, bool *beyond) {
  dsm_arena_usage usage;
  uint64_t pages = call->space->layout.page_count;
  bool words = arena_words_hold(call->space, node);
  bool has_usage = dsm_arena_usage_read(call, node, &usage) == DSM_OK;
  if (has_usage && pages - usage.free_pages - usage.unbacked_pages > DSM_TAKEOVER_PAGES && words)
    return false;
  if (words && dsm_arena_valid(call, node, NULL, NULL) != DSM_CORRUPT) return false;
  dsm_status status = dsm_arena_rebuild(call, node);
  *beyond |= status == DSM_CORRUPT;
  DSM_CRASH_POINT("takeover.arena");
  return status == DSM_OK;
}

/* Checks each word's seal. Without the lock, a table that is being replaced may look invalid. */
static bool copy_words_hold(const dsm_space *space, unsigned node, uint32_t stripe) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, stripe);
  const dsm_atomic_u64 *words = (const dsm_atomic_u64 *)(const void *)copy;
  dsm_table table;
  bool ok = true;
  for (size_t i = 0; i < sizeof *copy / sizeof *words && ok; i++)
    if (&words[i] < copy->inline_slots || &words[i] >= &copy->gen)
      dsm_sealed_load(space, node + 1, &words[i], &ok);
  uint64_t word = dsm_load_acquire_u64(&copy->table);
  if (!ok || !dsm_table_decode(space, node, stripe, word, &table)) return false;
  if (!table.slots || table.size == DSM_TABLE_INLINE) return true;
  const dsm_atomic_u64 *mark = table.slots - 1;
  return dsm_load_relaxed_u64(mark) ==
         dsm_seal((uint64_t)stripe << 8 | table.size, dsm_space_locator(space, node + 1, mark));
}

static bool route_matches(const dsm_space *space, unsigned node, uint32_t stripe) {
  return dsm_load_relaxed_u64(dsm_space_node_route(space, node, stripe)) ==
         dsm_load_relaxed_u64(dsm_space_route(space, stripe));
}

static bool stripe_repaired(dsm_call *call, unsigned node, uint32_t stripe) {
  dsm_space *space = call->space;
  dsm_route route;
  if (route_matches(space, node, stripe) && copy_words_hold(space, node, stripe)) return false;
  if (dsm_stripe_take(call, stripe, &route) != DSM_OK) {
    dsm_repair_request(space, stripe);
    return false;
  }
  bool copied = !route_matches(space, node, stripe),
       corrupt = !copy_words_hold(space, node, stripe);
  if (copied) dsm_store_relaxed_u64(dsm_space_node_route(space, node, stripe), route.word);
  if (corrupt && dsm_stripe_repair_locked(call, stripe, &route) != DSM_OK)
    dsm_repair_request(space, stripe);
  dsm_stripe_drop(call, stripe, &route);
  DSM_CRASH_POINT("takeover.stripe");
  return copied || corrupt;
}

uint32_t dsm_takeover(dsm_call *call, unsigned node) {
  dsm_space *space = call->space;
  uint64_t started_ns = dsm_os_monotonic_ns();
  uint32_t repaired = 0;
  bool beyond = false;
  dsm_nodes_catch_up(call);
  if (!dsm_space_present(space, node)) return 0;
  if (dsm_os_segment_truncated(&space->nodes[node])) {
    dsm_fetch_add_relaxed_u32(&dsm_space_repair_counts(space)->asked, 1);
    return 0;
  }
  repaired += header_repaired(space, node);
  repaired += arena_repaired(call, node, &beyond);
  for (uint32_t stripe = 0; stripe < space->stripe_count && !beyond; stripe++) {
    if (dsm_os_monotonic_ns() - started_ns < DSM_TAKEOVER_NS)
      repaired += stripe_repaired(call, node, stripe);
    else if (!copy_words_hold(space, node, stripe))
      dsm_repair_request(space, stripe);
  }
  if (beyond) dsm_fetch_add_relaxed_u32(&dsm_space_repair_counts(space)->asked, 1);
  return repaired;
}
