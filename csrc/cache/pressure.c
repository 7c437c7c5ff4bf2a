/* Decides when and where to evict or move because memory is short. */
#include "pressure.h"

#include "../mem/backing.h"
#include "../mem/eviction.h"
#include "../stripe/object.h"
#include "../stripe/slab_geometry.h"
#include "reclaim.h"
#include "survey.h"
#include "vacate.h"

#define KIB 1024ull
#define HEADROOM_SHARE 10u /* of the evictable bytes */
#define HEADROOM_BYTES_MAX (256 * KIB * KIB)
#define FREE_SHARE 8u                  /* of the headroom, kept as free pages in the arenas */
#define KERNEL_SPARE_BYTES (KIB * KIB) /* at most this much is never granted (os/os_linux.c) */
#define CREDIT_SHARE 8u                /* of the spare memory, used between two reviews */
#define CREDIT_BYTES_MIN (256 * KIB)
#define CREDIT_BYTES_MAX (64 * KIB * KIB)
#define EVICTION_FACTOR 4u      /* a put evicts at most this many times its size by policy */
#define PUT_WINDOW_PAGES 64u    /* the shortest window of a cache's put */
#define OTHER_WINDOW_PAGES 256u /* and of any other allocation */
#define ATTEMPTS 12u            /* of one allocation; evict_memory allows one more for each node */
#define OPTIONAL_ATTEMPTS 3u
#define FUTILE_ATTEMPTS 4u /* the first attempts are repeated even if they free nothing */
#define FUTILE_WINDOWS 8u
#define OUTSIDE_WINDOWS 16u            /* evicted to make space for what one window has to move */
#define SMALL_REQUEST_BYTES (64 * KIB) /* a smaller request is never hopeless */
#define WAIT_MS 20u
#define PAUSE_BYTES_MIN (512 * KIB)
#define PAUSE_MS 200u /* outlasts one window, but not a killed or stopped caller by much */
#define PAUSE_GRACE_MS 3u
#define SPARSE_PERCENT 80u
#define COMPACTION_FACTOR 16u /* bytes to examine per byte of growth */
#define COMPACTION_STEP_BYTES (8 * KIB)

static uint64_t least(uint64_t a, uint64_t b) {
  return a < b ? a : b;
}

static uint64_t most(uint64_t a, uint64_t b) {
  return a > b ? a : b;
}

static uint64_t pages_of(uint64_t bytes) {
  return (bytes + DSM_ARENA_PAGE_BYTES - 1) / DSM_ARENA_PAGE_BYTES;
}

static uint64_t kernel_bytes(void) {
  uint64_t available = dsm_os_available_bytes();
  return available - least(available, KERNEL_SPARE_BYTES);
}

/* The node's pages that are free or unbacked, including its reserve. */
static uint64_t idle_bytes(dsm_space *space, unsigned node) {
  dsm_call call = dsm_call_make(space, 0);
  dsm_arena_usage usage;
  if (dsm_arena_usage_read(&call, node, &usage) != DSM_OK) return 0;
  return (usage.free_pages + usage.unbacked_pages) * DSM_ARENA_PAGE_BYTES;
}

static uint64_t available_bytes(dsm_space *space, unsigned node) {
  uint64_t idle = idle_bytes(space, node);
  return idle - least(idle, dsm_arena_reserve_pages(space) * DSM_ARENA_PAGE_BYTES);
}

static unsigned random_node(const dsm_space *space) {
  uint64_t present =
      dsm_load_relaxed_u64(&space->nodes_present) & ~dsm_load_relaxed_u64(&space->nodes_lost);
  if (!present) return 0; /* the nodes have changed since the survey */
  for (uint64_t skip = dsm_survey_draw((uint64_t)__builtin_popcountll(present)); skip; skip--)
    present &= present - 1;
  return (unsigned)__builtin_ctzll(present);
}

/* False if eviction is impossible, or if the cluster has no cache to blame for a failure. A
 * request for `bytes` is never refused on the evidence of a sample. */
static bool survey_for_eviction(dsm_space *space, uint64_t bytes, dsm_survey *out) {
  if (!dsm_cache_directory_next(space, 0) || !dsm_survey_arenas(space, out)) return false;
  dsm_survey_caches(space, out);
  if (bytes > most(SMALL_REQUEST_BYTES, out->bytes / out->nodes) &&
      bytes <= out->used + out->free + dsm_os_available_bytes())
    dsm_survey_caches_exactly(space, out);
  return true;
}

/* An upper estimate of what eviction can free. */
static uint64_t reclaimable_bytes(const dsm_survey *survey) {
  return survey->restoring ? survey->used : least(survey->used, survey->bytes + survey->bytes / 4);
}

/* Whether a run could be allocated without the caches. One that cannot must not empty them. */
static bool could_fit(dsm_space *space, const dsm_survey *survey, unsigned node, uint64_t bytes) {
  uint64_t freed = reclaimable_bytes(survey), idle = available_bytes(space, node);
  if (freed && bytes <= most(SMALL_REQUEST_BYTES, freed / survey->nodes)) return true;
  return bytes <= idle + freed && bytes <= survey->free + freed + kernel_bytes();
}

/* ---- pausing the puts of caches ---- */

static void pause_puts(const dsm_space *space, uint32_t ms) {
  uint64_t page = 0;
  for (uint32_t step = 0; step < DSM_REGIONS_MAX; step++) {
    if (!(page = dsm_cache_directory_next(space, page))) break;
    dsm_cache_shm *record = (dsm_cache_shm *)(void *)dsm_cache_link(space, page);
    dsm_store_relaxed_u32(&record->paused_until, (dsm_cache_ms() + ms) | 1);
  }
}

/* How long puts stay paused after an eviction, so that its caller gets the memory first. Each
 * attempt that was in vain doubles that time. 0: puts are not paused at all. */
static uint32_t grace_ms(uint64_t bytes, unsigned attempt) {
  if (bytes <= PAUSE_BYTES_MIN && attempt == 0) return 0;
  return (uint32_t)least((uint64_t)PAUSE_GRACE_MS << least(attempt, ATTEMPTS), PAUSE_MS);
}

dsm_status dsm_cache_await_resumption(dsm_call *call, const dsm_cache *cache) {
  dsm_atomic_u32 *word = &dsm_cache_record(call->space, cache)->paused_until;
  for (uint32_t start = dsm_cache_ms();; dsm_os_pause(1000)) {
    uint32_t until = dsm_load_relaxed_u32(word), now = dsm_cache_ms();
    if (!until || until - now > PAUSE_MS + 1) { /* over, or corrupt */
      dsm_cas_acq_rel_u32(word, &until, 0);
      return DSM_OK;
    }
    if (now - start >= call->wait_ms)
      return dsm_fail(call, DSM_LOCK_TIMEOUT, "a large eviction is in progress", -1, -1, 0, 0);
  }
}

/* ---- eviction for an allocation that has failed ---- */

/* Vacates windows until `bytes` are free. Returns whether anything was freed. */
static bool drain(dsm_call *call, const dsm_survey *first_survey, int node, uint64_t bytes,
                  uint64_t keep, unsigned attempt) {
  dsm_space *space = call->space;
  dsm_survey survey = *first_survey;
  uint32_t grace = grace_ms(bytes, attempt);
  uint64_t pages = least(most(pages_of(bytes), PUT_WINDOW_PAGES), 16 * OTHER_WINDOW_PAGES);
  uint64_t freed = 0, futile = 0, limit = FUTILE_WINDOWS;
  if (survey.restoring) limit += 4 * pages_of(survey.used) / pages;
  for (bool oldest = true; freed < bytes && futile < limit; oldest = false) {
    dsm_window window;
    uint64_t live;
    pages = least(pages, most(pages_of(bytes - freed), PUT_WINDOW_PAGES));
    if (!dsm_window_at_entry(space, survey.largest, node, oldest, pages, &window))
      window =
          dsm_window_sparsest(space, node < 0 ? random_node(space) : (unsigned)node, pages, &live);
    if (grace) pause_puts(space, PAUSE_MS);
    uint64_t before = idle_bytes(space, window.node);
    dsm_vacate(call, &window, DSM_VACATE_EVICT, keep);
    uint64_t after = idle_bytes(space, window.node);
    freed += after > before ? after - before : 0;
    futile = after > before ? 0 : futile + 1;
    dsm_survey_caches(space, &survey);
  }
  if (grace) pause_puts(space, freed ? grace : 0);
  return freed > 0;
}

/* The most bytes that a request to dsm_evict_memory may name without being hopeless. */
static uint64_t obtainable_bytes(const dsm_survey *survey, int node) {
  uint64_t freed = reclaimable_bytes(survey);
  if (!freed) return 0;
  if (node >= 0) return freed + KERNEL_SPARE_BYTES;
  /* A small file system withholds less than the spare that a shortfall includes. */
  uint64_t overstated = KERNEL_SPARE_BYTES - least(dsm_os_available_bytes(), KERNEL_SPARE_BYTES);
  return freed + survey->free + overstated + SMALL_REQUEST_BYTES;
}

static dsm_status evict_memory(dsm_call *call, int node, uint64_t bytes, unsigned attempt) {
  dsm_call own = dsm_call_make(call->space, 0);
  dsm_survey survey;
  if (attempt >= ATTEMPTS + call->space->node_count ||
      !survey_for_eviction(call->space, bytes, &survey))
    return DSM_STORE_FULL;
  if (node >= 0 && !dsm_space_intact(call->space, (unsigned)node)) node = -1;
  if (most(bytes, 1) > obtainable_bytes(&survey, node)) return DSM_STORE_FULL;
  /* Free pages in long runs need no eviction, and are released first. */
  if (node < 0 && bytes > survey.free) bytes -= survey.free;
  bytes = most(bytes, OTHER_WINDOW_PAGES * DSM_ARENA_PAGE_BYTES);
  if (drain(&own, &survey, node, bytes, 0, attempt)) return DSM_OK;
  DSM_TRY(dsm_backing_await_arenas(call));
  return attempt < FUTILE_ATTEMPTS ? DSM_OK : DSM_STORE_FULL;
}

/* Chooses by turns a window at an evictable entry and a sparse one, which has little to move. */
static dsm_window choose_window(dsm_space *space, const dsm_survey *survey, unsigned node,
                                uint64_t pages, unsigned attempt) {
  dsm_window window;
  uint64_t live;
  if (attempt % 2 == 0 &&
      dsm_window_at_entry(space, survey->largest, (int)node, attempt == 0, pages, &window))
    return window;
  return dsm_window_sparsest(space, node, pages, &live);
}

/* Empties the window. What it has to move gets the space of entries next to it. */
static void clear_window(dsm_call *call, const dsm_window *window, uint64_t keep,
                         unsigned attempt) {
  dsm_space *space = call->space;
  uint32_t grace = grace_ms((window->end - window->first) * DSM_ARENA_PAGE_BYTES, attempt);
  uint64_t step = most((window->end - window->first) / 8, PUT_WINDOW_PAGES);
  uint64_t low = window->first, high = window->end, before = idle_bytes(space, window->node);
  for (unsigned round = 0; round < OUTSIDE_WINDOWS; round++) {
    if (grace) pause_puts(space, PAUSE_MS);
    if (dsm_vacate(call, window, DSM_VACATE_EVICT, keep) != DSM_STORE_FULL) break;
    bool upward = high < dsm_arena_top(space, window->node);
    if (!upward && low <= space->layout.data_page) break;
    dsm_window outside =
        dsm_window_at(space, window->node, upward ? high : low - least(low, step), step);
    outside.beside = window;
    dsm_vacate(call, &outside, DSM_VACATE_EVICT, keep);
    low = least(low, outside.first);
    high = most(high, outside.end);
  }
  if (grace) pause_puts(space, idle_bytes(space, window->node) > before ? grace : PAUSE_GRACE_MS);
}

bool dsm_cache_evict_for_fault(dsm_call *call, unsigned attempt, bool optional, uint64_t keep) {
  dsm_space *space = call->space;
  const dsm_fault *fault = &call->fault;
  dsm_survey survey;
  if (attempt >= (optional ? OPTIONAL_ATTEMPTS : ATTEMPTS) || fault->node < 0 ||
      fault->stripe >= 0 || !dsm_space_intact(space, (unsigned)fault->node) ||
      !survey_for_eviction(space, fault->left, &survey))
    return false;
  unsigned node = (unsigned)fault->node;
  uint64_t bytes = fault->left, needed = pages_of(bytes);
  if (!could_fit(space, &survey, node, bytes)) return false;
  /* Without anything to evict, only a fragmented arena is worth the work. */
  if (!reclaimable_bytes(&survey) &&
      least(available_bytes(space, node), survey.free + kernel_bytes()) <
          bytes + most(bytes / 4, SMALL_REQUEST_BYTES))
    return false;
  dsm_call own = dsm_call_make(space, optional ? (uint32_t)least(call->wait_ms, WAIT_MS) : WAIT_MS);
  uint64_t pages = most(needed, optional ? PUT_WINDOW_PAGES : OTHER_WINDOW_PAGES);
  /* With address space left, the kernel is short of memory, and any node can return some. */
  if (dsm_arena_has_unbacked(space, node, most(needed, OTHER_WINDOW_PAGES))) {
    uint64_t lacking = bytes - least(bytes, kernel_bytes());
    return drain(&own, &survey, attempt % 2 ? (int)node : -1,
                 lacking + (optional ? SMALL_REQUEST_BYTES : CREDIT_BYTES_MIN), keep,
                 optional ? 0 : attempt) ||
           attempt < (optional ? 1 : FUTILE_ATTEMPTS);
  }
  dsm_window window = choose_window(space, &survey, node, pages, attempt);
  if (optional)
    dsm_vacate_for_cache(&own, &window, DSM_VACATE_EVICT, keep,
                         attempt + 1 < OPTIONAL_ATTEMPTS ? survey.largest : 0);
  else
    clear_window(&own, &window, keep, attempt);
  return true;
}

static bool evict_for_fault(dsm_call *call, unsigned attempt) {
  return dsm_cache_evict_for_fault(call, attempt, false, 0);
}

const dsm_evictor dsm_cache_evictor = {evict_memory, evict_for_fault};

/* ---- before a put ---- */

/* Asks the kernel how much memory is left, and decides whether the next puts must evict. Returns
 * the bytes that may be put before the next review. */
static uint64_t review(dsm_call *call, dsm_cache *cache, dsm_survey *survey, uint64_t bytes) {
  dsm_pressure *state = &cache->pressure;
  dsm_survey_caches(call->space, survey);
  uint64_t headroom = least(survey->bytes / HEADROOM_SHARE, HEADROOM_BYTES_MAX);
  uint64_t kernel = kernel_bytes(), growth = least(kernel, survey->least_unbacked * survey->nodes);
  bool tight = survey->yielding && growth < headroom + bytes * cache->replicas;
  /* Semaphores and new files need memory that no arena holds. */
  if (kernel < headroom / 2 && survey->free > headroom / 4) {
    dsm_call own = dsm_call_make(call->space, 0);
    dsm_backing_reclaim(&own, least(headroom / 2 - kernel, survey->free - headroom / 4), -1);
  }
  dsm_store_relaxed_u64(&state->source, survey->yielding);
  dsm_store_relaxed_u32(&state->shrinks, growth + survey->free < headroom / 2);
  dsm_store_relaxed_u64(&state->free_pages,
                        tight ? 1 + pages_of(headroom / FREE_SHARE / survey->nodes) : 0);
  uint64_t credit = growth < headroom ? headroom / 4 : (growth - headroom) / CREDIT_SHARE;
  if (tight && growth >= headroom) return 0; /* only this put is too large */
  return least(most(credit / cache->replicas, least(CREDIT_BYTES_MIN, growth / CREDIT_SHARE + KIB)),
               CREDIT_BYTES_MAX);
}

static bool read_route(const dsm_space *space, uint64_t hash, dsm_route *route) {
  uint32_t stripe = dsm_key_stripe(space, hash);
  return dsm_route_unseal(space, dsm_load_relaxed_u64(dsm_space_route(space, stripe)), stripe,
                          route);
}

/* Forms a run for a large value from scattered free pages, so that the arena does not grow. */
static void gather(dsm_call *call, const dsm_cache *cache, const dsm_admission *put) {
  uint64_t pages = pages_of(put->bytes + DSM_LINE_BYTES), live;
  dsm_route route;
  if (!read_route(call->space, put->hash, &route)) return;
  for (uint32_t i = 0; i < route.count && i < cache->replicas; i++) {
    if (dsm_arena_has_free(call->space, route.nodes[i], pages)) continue;
    dsm_window window =
        dsm_window_sparsest(call->space, route.nodes[i], most(pages, PUT_WINDOW_PAGES), &live);
    dsm_vacate_for_cache(call, &window, DSM_VACATE_MOVE_FIRST, put->hash, cache->page);
  }
}

/* Vacates one sparse window if the arenas have grown although they exceed the cache's bound.
 * Returns the bytes that may be put before the next step. */
static uint64_t compact(dsm_call *call, dsm_cache *cache, const dsm_survey *survey,
                        const dsm_admission *put) {
  dsm_pressure *state = &cache->pressure;
  dsm_bound bound = dsm_cache_bound(call->space, cache);
  if (bound.kind != DSM_BOUND_BYTES) return UINT64_MAX;
  uint64_t limit = bound.limit * cache->replicas, backed = survey->used + survey->free;
  uint64_t before = dsm_load_relaxed_u64(&state->backed), debt = dsm_load_relaxed_u64(&state->debt);
  dsm_store_relaxed_u64(&state->backed, backed);
  if (before && backed > before && backed > limit + limit / 8)
    debt = least(debt + COMPACTION_FACTOR * (backed - before), 4 * limit);
  /* Close to 1.5 times the bound, the next growth must be prevented in advance. */
  if (backed > limit + limit / 3 && backed < 2 * limit && survey->free < limit / 32)
    debt = most(debt, limit / 16);
  if (debt) {
    uint64_t pages = most(pages_of(put->bytes), PUT_WINDOW_PAGES), live;
    dsm_window window = dsm_window_sparsest(call->space, random_node(call->space), pages, &live);
    uint64_t size = (window.end - window.first) * DSM_ARENA_PAGE_BYTES;
    bool sparse = live * 100 < size * SPARSE_PERCENT && live <= 2 * pages * DSM_ARENA_PAGE_BYTES;
    if (sparse) dsm_vacate(call, &window, DSM_VACATE_MOVE_ONLY, 0);
    debt -= least(debt, sparse ? size : 4 * size);
  }
  dsm_store_relaxed_u64(&state->debt, debt);
  bool scattered = backed > limit + limit / 8 && survey->free > limit / 64 + 2 * put->bytes;
  if (scattered && put->bytes > DSM_SLAB_BYTES_MAX) {
    gather(call, cache, put);
    return 0;
  }
  return debt ? COMPACTION_STEP_BYTES : most(bound.limit / 64, COMPACTION_STEP_BYTES);
}

/* Does the work that is due after a number of bytes have been put, and grants new credit. */
static void renew_credit(dsm_call *call, dsm_cache *cache, const dsm_admission *put) {
  uint64_t bytes = put->bytes;
  dsm_pressure *state = &cache->pressure;
  dsm_survey survey;
  uint64_t left = dsm_load_relaxed_u64(&state->until_review), credit = CREDIT_BYTES_MIN;
  if (dsm_survey_arenas(call->space, &survey)) {
    left += dsm_load_relaxed_u64(&state->credit);
    left = left < bytes ? review(call, cache, &survey, bytes) : left - bytes;
    credit = least(left, compact(call, cache, &survey, put));
    dsm_store_relaxed_u64(&state->until_review, left - credit);
  }
  dsm_store_relaxed_u64(&state->credit, credit);
}

/* Evicts by policy from the largest cache. */
typedef struct evictor {
  dsm_call *call;
  dsm_cache *source;
  uint64_t keep, freed;
  uint32_t *spare;
} evictor;

static bool evict_next(evictor *self) {
  uint64_t bytes;
  if (dsm_cache_evict_any(self->call, self->source, self->keep, self->spare, &bytes) != DSM_OK)
    return false;
  self->freed += bytes;
  return true;
}

/* Ensures that a node can hold the object without growing. */
static void prepare_node(evictor *self, const dsm_cache *cache, unsigned node,
                         const dsm_admission *put) {
  const dsm_pressure *state = &cache->pressure;
  dsm_space *space = self->call->space;
  uint64_t pages = most(pages_of(put->bytes + DSM_LINE_BYTES), DSM_SLAB_PAGES_MAX);
  uint64_t weight = put->bytes + DSM_CACHE_ENTRY_BYTES / 2, wanted = 0;
  dsm_arena_usage usage;
  if (dsm_arena_available_read(self->call, node, &usage) != DSM_OK) return;
  dsm_survey survey;
  if (put->bytes > SMALL_REQUEST_BYTES && (!survey_for_eviction(space, put->bytes, &survey) ||
                                           !could_fit(space, &survey, node, put->bytes)))
    return;
  if (put->adds && dsm_load_relaxed_u32(&state->shrinks))
    wanted = 2 * weight;
  else if (put->adds && usage.free_pages < dsm_load_relaxed_u64(&state->free_pages))
    wanted = weight;
  while (self->freed < wanted && evict_next(self)) {
  }
  if (DSM_LIKELY(dsm_arena_has_free(space, node, pages))) return;
  wanted = least(EVICTION_FACTOR * weight, weight + CREDIT_BYTES_MIN);
  while (self->freed < wanted && evict_next(self))
    if (dsm_arena_has_free(space, node, pages)) return;
  /* A small cache has to grow instead. */
  if (!self->freed || dsm_arena_top(space, node) - space->layout.data_page < 2 * pages) return;
  dsm_window window;
  uint64_t source = self->source->page;
  if (dsm_window_at_entry(space, source, (int)node, true, most(pages, PUT_WINDOW_PAGES), &window))
    dsm_vacate_for_cache(self->call, &window, DSM_VACATE_EVICT, put->hash, source);
}

void dsm_cache_admit(dsm_call *call, dsm_cache *cache, const dsm_admission *put) {
  dsm_space *space = call->space;
  dsm_pressure *state = &cache->pressure;
  dsm_call own = dsm_call_make(space, 0);
  uint64_t credit = dsm_load_relaxed_u64(&state->credit);
  if (credit < put->bytes)
    renew_credit(&own, cache, put);
  else
    dsm_store_relaxed_u64(&state->credit, credit - put->bytes);
  uint64_t source = dsm_load_relaxed_u64(&state->source);
  if (!dsm_load_relaxed_u64(&state->free_pages) || !source) return;
  uint32_t other_spare = 0;
  dsm_route route;
  dsm_cache other;
  evictor self = {&own, cache, put->hash, 0, put->spare};
  if (source != cache->page) {
    if (!dsm_cache_open_page(space, source, &other)) return;
    self.source = &other;
    self.spare = &other_spare;
  }
  if (read_route(space, put->hash, &route))
    for (uint32_t i = 0; i < route.count && i < cache->replicas; i++)
      prepare_node(&self, cache, route.nodes[i], put);
  if (other_spare) dsm_ticket_free(space, &other, other_spare);
}
