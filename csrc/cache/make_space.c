/* Chooses where each attempt of an allocation evicts. */
#include "make_space.h"

#include "../mem/backing.h"
#include "../mem/eviction.h"
#include "survey.h"
#include "vacate.h"

typedef enum window_place { AT_NEXT_VICTIM, AT_SPARSE_PAGES, AT_RANDOM_ENTRY } window_place;

typedef struct strategy {
  window_place place; /* of the window to vacate, if the node's segment is full */
  bool any_node;      /* if the kernel is short of memory instead, other nodes may return some */
  bool any_cache;     /* an optional value evicts from all caches, and spares no popular entry */
} strategy;

/* In the order of attempts. An optional value tries each once, and other allocations start over. */
static const strategy STRATEGIES[] = {
    {AT_NEXT_VICTIM, .any_node = true, .any_cache = false},   /* loses the least useful entries */
    {AT_SPARSE_PAGES, .any_node = false, .any_cache = false}, /* has little to move */
    {AT_RANDOM_ENTRY, .any_node = true, .any_cache = true},   /* avoids pinned and locked objects */
};

#define STRATEGY_COUNT (sizeof STRATEGIES / sizeof *STRATEGIES)
#define ATTEMPTS (4 * STRATEGY_COUNT) /* evict_memory allows one more for each node */
#define WINDOW_BYTES (256 * DSM_KIB)  /* the least to free for an allocation that is not optional */
#define FUTILE_WINDOWS 8u             /* in a row; they end an attempt */
#define OUTSIDE_WINDOWS 16u           /* evicted to make space for what one window has to move */
#define SMALL_REQUEST_BYTES (64 * DSM_KIB) /* a smaller request is never hopeless */
#define WAIT_MS 20u                        /* for a stripe */
#define PAUSE_MS 200u /* outlasts one window, but not a killed or stopped caller by much */
#define PAUSE_GRACE_MS 3u

/* ---- what eviction can achieve ---- */

/* The node's pages that are free or unbacked, including its reserve. */
static uint64_t idle_bytes(dsm_space *space, unsigned node) {
  dsm_call call = dsm_call_make(space, 0);
  dsm_arena_usage usage;
  if (dsm_arena_usage_read(&call, node, &usage) != DSM_OK) return 0;
  return (usage.free_pages + usage.unbacked_pages) * DSM_ARENA_PAGE_BYTES;
}

static uint64_t available_bytes(dsm_space *space, unsigned node) {
  uint64_t idle = idle_bytes(space, node);
  return idle - dsm_min(idle, dsm_arena_reserve_pages(space) * DSM_ARENA_PAGE_BYTES);
}

/* False if eviction is impossible, or if the cluster has no cache to blame for a failure. A
 * request for `bytes` is never refused on the evidence of a sample. */
static bool survey_for_eviction(dsm_space *space, uint64_t bytes, dsm_survey *out) {
  if (!dsm_cache_directory_next(space, 0) || !dsm_survey_arenas(space, out)) return false;
  dsm_survey_caches(space, out);
  if (bytes > dsm_max(SMALL_REQUEST_BYTES, out->bytes / out->nodes) &&
      bytes <= out->used + out->free + dsm_os_available_bytes())
    dsm_survey_caches_exactly(space, out);
  return true;
}

/* An upper estimate of what eviction can free. */
static uint64_t reclaimable_bytes(const dsm_survey *survey) {
  return survey->restoring ? survey->used
                           : dsm_min(survey->used, survey->bytes + survey->bytes / 4);
}

/* Whether a run could be allocated without the caches. One that cannot must not empty them. */
static bool could_fit(dsm_space *space, const dsm_survey *survey, unsigned node, uint64_t bytes) {
  uint64_t freed = reclaimable_bytes(survey), idle = available_bytes(space, node);
  if (freed && bytes <= dsm_max(SMALL_REQUEST_BYTES, freed / survey->nodes)) return true;
  return bytes <= idle + freed && bytes <= survey->free + freed + dsm_survey_kernel_bytes();
}

bool dsm_cache_hopeless(dsm_space *space, unsigned node, uint64_t bytes) {
  dsm_survey survey;
  return bytes > SMALL_REQUEST_BYTES &&
         !(survey_for_eviction(space, bytes, &survey) && could_fit(space, &survey, node, bytes));
}

/* The most bytes that a request to dsm_evict_memory may name without being hopeless. */
static uint64_t obtainable_bytes(const dsm_survey *survey, int node) {
  uint64_t freed = reclaimable_bytes(survey);
  if (!freed) return 0;
  if (node >= 0) return freed + DSM_KERNEL_SPARE_BYTES;
  /* A small file system withholds less than the spare that a shortfall includes. */
  uint64_t overstated =
      DSM_KERNEL_SPARE_BYTES - dsm_min(dsm_os_available_bytes(), DSM_KERNEL_SPARE_BYTES);
  return freed + survey->free + overstated + SMALL_REQUEST_BYTES;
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
  if (bytes <= 2 * WINDOW_BYTES && attempt == 0) return 0;
  return (uint32_t)dsm_min((uint64_t)PAUSE_GRACE_MS << dsm_min(attempt, ATTEMPTS), PAUSE_MS);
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

/* A `node` of -1 stands for any. Without an evictable entry there, the window is a sparse one. */
static dsm_window choose_window(dsm_space *space, const dsm_survey *survey, int node,
                                uint64_t pages, window_place place) {
  dsm_window window;
  uint64_t live;
  if (place != AT_SPARSE_PAGES &&
      dsm_window_at_entry(space, survey->largest, node, place == AT_NEXT_VICTIM, pages, &window))
    return window;
  return dsm_window_sparsest(space, node < 0 ? dsm_survey_random_node(space) : (unsigned)node,
                             pages, &live);
}

/* Whether to continue after an attempt that freed nothing, as a busy stripe may cause. */
static bool may_retry(unsigned attempt) {
  return attempt <= STRATEGY_COUNT;
}

/* Vacates windows until `bytes` are free. Returns whether anything was freed. */
static bool drain(dsm_call *call, const dsm_survey *first_survey, int node, uint64_t bytes,
                  uint64_t keep, unsigned attempt) {
  dsm_space *space = call->space;
  dsm_survey survey = *first_survey;
  uint32_t grace = grace_ms(bytes, attempt);
  uint64_t pages =
      dsm_min(dsm_max(dsm_pages_of(bytes), DSM_WINDOW_PAGES_MIN), 16 * dsm_pages_of(WINDOW_BYTES));
  uint64_t freed = 0, futile = 0, limit = FUTILE_WINDOWS;
  if (survey.restoring) limit += 4 * dsm_pages_of(survey.used) / pages;
  for (window_place place = AT_NEXT_VICTIM; freed < bytes && futile < limit;
       place = AT_RANDOM_ENTRY) {
    pages = dsm_min(pages, dsm_max(dsm_pages_of(bytes - freed), DSM_WINDOW_PAGES_MIN));
    dsm_window window = choose_window(space, &survey, node, pages, place);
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

static dsm_status evict_memory(dsm_call *call, int node, uint64_t bytes, unsigned attempt) {
  dsm_call own = dsm_call_make(call->space, 0);
  dsm_survey survey;
  if (attempt >= ATTEMPTS + call->space->node_count ||
      !survey_for_eviction(call->space, bytes, &survey))
    return DSM_STORE_FULL;
  if (node >= 0 && !dsm_space_intact(call->space, (unsigned)node)) node = -1;
  if (dsm_max(bytes, 1) > obtainable_bytes(&survey, node)) return DSM_STORE_FULL;
  /* Free pages in long runs need no eviction, and are released first. */
  if (node < 0 && bytes > survey.free) bytes -= survey.free;
  bytes = dsm_max(bytes, WINDOW_BYTES);
  if (drain(&own, &survey, node, bytes, 0, attempt)) return DSM_OK;
  DSM_TRY(dsm_backing_await_arenas(call));
  return may_retry(attempt) ? DSM_OK : DSM_STORE_FULL;
}

/* Empties the window. What it has to move gets the space of entries next to it. */
static void clear_window(dsm_call *call, const dsm_window *window, uint64_t keep,
                         unsigned attempt) {
  dsm_space *space = call->space;
  uint32_t grace = grace_ms((window->end - window->first) * DSM_ARENA_PAGE_BYTES, attempt);
  uint64_t step = dsm_max((window->end - window->first) / 8, DSM_WINDOW_PAGES_MIN);
  uint64_t low = window->first, high = window->end, before = idle_bytes(space, window->node);
  for (unsigned round = 0; round < OUTSIDE_WINDOWS; round++) {
    if (grace) pause_puts(space, PAUSE_MS);
    if (dsm_vacate(call, window, DSM_VACATE_EVICT, keep) != DSM_STORE_FULL) break;
    bool upward = high < dsm_arena_top(space, window->node);
    if (!upward && low <= space->layout.data_page) break;
    dsm_window outside =
        dsm_window_at(space, window->node, upward ? high : low - dsm_min(low, step), step);
    outside.beside = window;
    dsm_vacate(call, &outside, DSM_VACATE_EVICT, keep);
    low = dsm_min(low, outside.first);
    high = dsm_max(high, outside.end);
  }
  if (grace) pause_puts(space, idle_bytes(space, window->node) > before ? grace : PAUSE_GRACE_MS);
}

bool dsm_cache_evict_for_fault(dsm_call *call, unsigned attempt, bool optional, uint64_t keep) {
  dsm_space *space = call->space;
  const dsm_fault *fault = &call->fault;
  dsm_survey survey;
  if (call->evicting || attempt >= (optional ? STRATEGY_COUNT : ATTEMPTS) || fault->node < 0 ||
      fault->stripe >= 0 || !dsm_space_intact(space, (unsigned)fault->node) ||
      !survey_for_eviction(space, fault->left, &survey))
    return false;
  unsigned node = (unsigned)fault->node;
  uint64_t bytes = fault->left, needed = dsm_pages_of(bytes);
  if (!could_fit(space, &survey, node, bytes)) return false;
  /* Without anything to evict, only a fragmented arena is worth the work. */
  if (!reclaimable_bytes(&survey) &&
      dsm_min(available_bytes(space, node), survey.free + dsm_survey_kernel_bytes()) <
          bytes + dsm_max(bytes / 4, SMALL_REQUEST_BYTES))
    return false;
  dsm_call own =
      dsm_call_make(space, optional ? (uint32_t)dsm_min(call->wait_ms, WAIT_MS) : WAIT_MS);
  const strategy *chosen = &STRATEGIES[attempt % STRATEGY_COUNT];
  /* With address space left, it is the kernel that is short of memory. */
  if (dsm_arena_has_unbacked(space, node, dsm_max(needed, dsm_pages_of(WINDOW_BYTES)))) {
    uint64_t lacking = bytes - dsm_min(bytes, dsm_survey_kernel_bytes());
    int donor = chosen->any_node ? -1 : (int)node;
    if (optional)
      return drain(&own, &survey, donor, lacking + SMALL_REQUEST_BYTES, keep, 0) || attempt == 0;
    return drain(&own, &survey, donor, lacking + WINDOW_BYTES, keep, attempt) || may_retry(attempt);
  }
  uint64_t pages = dsm_max(needed, optional ? DSM_WINDOW_PAGES_MIN : dsm_pages_of(WINDOW_BYTES));
  dsm_window window = choose_window(space, &survey, (int)node, pages, chosen->place);
  if (optional)
    dsm_vacate_for_cache(&own, &window, DSM_VACATE_EVICT, keep,
                         chosen->any_cache ? 0 : survey.largest);
  else
    clear_window(&own, &window, keep, attempt);
  return true;
}

static bool evict_for_fault(dsm_call *call, unsigned attempt) {
  return dsm_cache_evict_for_fault(call, attempt, false, 0);
}

const dsm_evictor dsm_cache_evictor = {evict_memory, evict_for_fault};
