/* Samples tickets and windows. */
#include "survey.h"

#include "../object/fast_read.h"
#include "vacate.h"

#define TICKET_SAMPLES 64u
#define SPARSE_FACTOR 4u /* with more tickets per entry, walk the queues instead of all tickets */
#define WINDOW_SAMPLES 4u
#define ENTRY_TRIES 256u   /* evictable entries that may turn out to be at other nodes */
#define OVERHEAD_BYTES 96u /* about what eviction frees beside a value */

/* A number below `count` that differs from call to call. */
static uint64_t draw(uint64_t count) {
  uint64_t now = dsm_os_monotonic_ns();
  return count ? dsm_hash64(&now, sizeof now, count) % count : 0;
}

uint64_t dsm_survey_kernel_bytes(void) {
  uint64_t available = dsm_os_available_bytes();
  return available - dsm_min(available, DSM_KERNEL_SPARE_BYTES);
}

unsigned dsm_survey_random_node(const dsm_space *space) {
  uint64_t present =
      dsm_load_relaxed_u64(&space->nodes_present) & ~dsm_load_relaxed_u64(&space->nodes_lost);
  if (!present) return 0; /* the nodes have changed since the survey */
  for (uint64_t skip = draw((uint64_t)__builtin_popcountll(present)); skip; skip--)
    present &= present - 1;
  return (unsigned)__builtin_ctzll(present);
}

bool dsm_survey_route(const dsm_space *space, uint64_t hash, dsm_route *route) {
  uint32_t stripe = dsm_key_stripe(space, hash);
  return dsm_route_unseal(space, dsm_load_relaxed_u64(dsm_space_route(space, stripe)), stripe,
                          route);
}

bool dsm_survey_arenas(dsm_space *space, dsm_survey *out) {
  out->used = out->free = out->nodes = 0;
  out->least_unbacked = UINT64_MAX;
  for (unsigned node = 0; node < space->node_count; node++) {
    dsm_call call = dsm_call_make(space, 0);
    dsm_arena_usage usage;
    if (!dsm_space_intact(space, node)) continue;
    if (dsm_space_node(space, node)->magic != DSM_NODE_MAGIC ||
        dsm_arena_available_read(&call, node, &usage) != DSM_OK)
      return false;
    uint64_t unbacked = usage.unbacked_pages * DSM_ARENA_PAGE_BYTES;
    uint64_t idle = usage.free_pages + usage.unbacked_pages;
    out->used += idle < usage.total_pages ? (usage.total_pages - idle) * DSM_ARENA_PAGE_BYTES : 0;
    out->free += usage.free_pages * DSM_ARENA_PAGE_BYTES;
    if (unbacked < out->least_unbacked) out->least_unbacked = unbacked;
    out->nodes++;
  }
  return out->nodes > 0;
}

/* Entries are evictable if their tickets are due by this tick. */
static uint32_t last_tick(const dsm_space *space, const dsm_cache *cache) {
  return dsm_cache_yields(space, cache) ? DSM_TICKET_NEVER : dsm_cache_tick() + 1;
}

static bool is_evictable(const dsm_ticket_shm *ticket, uint32_t tick) {
  return dsm_ticket_queue(ticket) >= DSM_QUEUE_SMALL &&
         dsm_load_relaxed_u64(&ticket->hash) > DSM_TICKET_RESERVED &&
         dsm_load_relaxed_u32(&ticket->due) <= tick;
}

/* The entries seen so far, and the bytes of those that are evictable by `tick`. */
typedef struct tally {
  uint32_t tick, seen;
  uint64_t bytes;
} tally;

static void add_ticket(tally *self, const dsm_ticket_shm *ticket) {
  uint64_t size = dsm_size_unpack(&ticket->bytes);
  if (dsm_ticket_queue(ticket) < DSM_QUEUE_SMALL || size < DSM_CACHE_ENTRY_BYTES) return;
  if (is_evictable(ticket, self->tick)) self->bytes += size - DSM_CACHE_ENTRY_BYTES;
  self->seen++;
}

static void add_oldest(tally *self, const dsm_space *space, dsm_cache *cache, dsm_queue queue,
                       uint32_t most) {
  uint32_t count = dsm_cache_count(space, cache, queue);
  uint32_t number = dsm_load_relaxed_u32(&dsm_cache_record(space, cache)->queues[queue].first);
  for (uint32_t step = 0; step < count && step < most; step++) {
    const dsm_ticket_shm *ticket = dsm_ticket(space, cache, number);
    add_ticket(self, ticket);
    number = dsm_load_relaxed_u32(&ticket->next);
  }
}

static uint64_t estimate_bytes(const dsm_space *space, dsm_cache *cache, bool exact) {
  uint32_t high = dsm_tickets_refresh(space, cache), stride = exact ? 1 : high / TICKET_SAMPLES + 1;
  uint32_t count = dsm_cache_evictable_count(space, cache);
  tally sum = {.tick = last_tick(space, cache)};
  if (sum.tick < dsm_load_relaxed_u32(&dsm_cache_record(space, cache)->earliest)) return 0;
  /* Most tickets are free if a few large entries have replaced many small ones. */
  if (count < high / SPARSE_FACTOR) {
    for (dsm_queue queue = DSM_QUEUE_SMALL; queue < DSM_QUEUE_COUNT; queue++)
      add_oldest(&sum, space, cache, queue, exact ? count : TICKET_SAMPLES / 2);
  } else {
    for (uint32_t number = 1; number < high; number += stride)
      add_ticket(&sum, dsm_ticket(space, cache, number));
  }
  return ((sum.seen ? sum.bytes / sum.seen : 0) + OVERHEAD_BYTES) * count;
}

static void survey_caches(dsm_space *space, bool exact, dsm_survey *out) {
  uint64_t page = 0, most = 0, most_yielding = 0;
  out->bytes = out->largest = out->yielding = 0;
  out->restoring = false;
  for (uint32_t step = 0; step < DSM_REGIONS_MAX; step++) {
    dsm_cache cache;
    if (!(page = dsm_cache_directory_next(space, page))) break;
    if (!dsm_cache_open_page(space, page, &cache)) continue;
    uint64_t traits = dsm_cache_word(space, &dsm_cache_link(space, page)->traits);
    uint64_t bytes = estimate_bytes(space, &cache, exact) * cache.replicas;
    out->restoring |= (traits & DSM_CACHE_RESTORING) != 0;
    out->bytes += bytes;
    if (bytes > most) most = bytes, out->largest = page;
    if (traits & DSM_CACHE_YIELDS && bytes > most_yielding)
      most_yielding = bytes, out->yielding = page;
  }
}

void dsm_survey_caches(dsm_space *space, dsm_survey *out) {
  survey_caches(space, false, out);
}

void dsm_survey_caches_exactly(dsm_space *space, dsm_survey *out) {
  survey_caches(space, true, out);
}

/* Finds the offset of the key's object at a node, or at its primary if *node is -1. */
static bool locate(const dsm_space *space, const dsm_cache *cache, uint64_t hash, int *node,
                   uint64_t *offset) {
  dsm_key key = {.hash = hash};
  dsm_fast_read read;
  dsm_route route;
  if (dsm_stripe_has_lost_node(space, dsm_key_stripe(space, hash))) return false;
  dsm_fast_read_head(space, &key, &read);
  if (!dsm_route_unseal(space, read.route_word, read.stripe, &route)) return false;
  if (*node >= 0) {
    if (dsm_route_position(&route, (unsigned)*node) >= cache->replicas) return false;
    read.node = *node;
    read.copy = dsm_space_stripe_copy(space, (unsigned)*node, read.stripe);
  }
  dsm_fast_read_table(space, &key, &read);
  dsm_fast_read_slot(space, &key, &read);
  if (read.node < 0) return false;
  *node = read.node;
  *offset = read.offset;
  return true;
}

bool dsm_window_at_entry(dsm_space *space, uint64_t cache_page, int node, bool oldest,
                         uint64_t pages, dsm_window *out) {
  dsm_cache cache;
  if (!cache_page || !dsm_cache_open_page(space, cache_page, &cache)) return false;
  const dsm_queue_shm *small = &dsm_cache_record(space, &cache)->queues[DSM_QUEUE_SMALL];
  uint32_t high = dsm_tickets_refresh(space, &cache), tick = last_tick(space, &cache);
  uint32_t start = oldest ? dsm_load_relaxed_u32(&small->first) : 0;
  if (!start) start = (uint32_t)draw(high);
  for (uint32_t step = 0, tries = 0; step < high && tries < ENTRY_TRIES; step++) {
    const dsm_ticket_shm *ticket = dsm_ticket(space, &cache, (start + step) % high);
    uint64_t offset;
    if (!is_evictable(ticket, tick)) continue;
    tries++;
    if (!locate(space, &cache, dsm_load_relaxed_u64(&ticket->hash), &node, &offset)) continue;
    *out = dsm_window_at(space, (unsigned)node, offset / DSM_ARENA_PAGE_BYTES, pages);
    return true;
  }
  return false;
}

dsm_window dsm_window_sparsest(dsm_space *space, unsigned node, uint64_t pages, uint64_t *live) {
  uint64_t first = space->layout.data_page, span = dsm_arena_top(space, node) - first;
  dsm_window best = {0};
  *live = 0;
  for (unsigned sample = 0; sample < WINDOW_SAMPLES; sample++) {
    uint64_t page = first + draw(span > pages ? span - pages + 1 : 0);
    dsm_window window = dsm_window_at(space, node, page, pages);
    uint64_t bytes = dsm_window_live_bytes(space, &window);
    if (!*live || (bytes && bytes < *live)) best = window, *live = bytes;
  }
  return best;
}
