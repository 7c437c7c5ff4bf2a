/* Decides whether a put evicts although its cache is within its bound. */
#include "headroom.h"

#include "../mem/backing.h"
#include "../mem/eviction.h"
#include "../os/os_budget.h"
#include "../stripe/slab_geometry.h"
#include "compaction.h"
#include "make_space.h"
#include "quota.h"
#include "reclaim.h"
#include "vacate.h"

#define HEADROOM_SHARE 10u /* of the evictable bytes */
#define HEADROOM_BYTES_MAX (256 * DSM_MIB)
#define FREE_SHARE 8u   /* of the headroom, kept as free pages in the arenas */
#define CREDIT_SHARE 8u /* of the spare memory, used between two reviews */
#define CREDIT_BYTES_MIN (256 * DSM_KIB)
#define CREDIT_BYTES_MAX (64 * DSM_MIB)
#define EVICTION_FACTOR 4u /* a put evicts at most this many times its size by policy */

/* The bytes that the memory limits leave to caches. The kernel cannot evict entries for a large
 * request, so caches leave more than the margin of a small hard limit. At a high limit they leave
 * at most their own size, because emptying a small cache would avert no stall. */
static uint64_t measure_allowance(const dsm_os_budget *budget, uint64_t cached) {
  uint64_t spare = dsm_min(2 * cached, DSM_MARGIN_BYTES_MAX);
  uint64_t hard = dsm_min(budget->available, budget->free - dsm_min(budget->free, spare));
  uint64_t high = budget->high_free - dsm_min(budget->high_free, cached);
  return dsm_min(hard, dsm_max(budget->below_high, high));
}

/* Asks the kernel how much memory is left, and decides whether the next puts must evict. Returns
 * the bytes that may be put before the next review. */
static uint64_t review(dsm_call *call, dsm_cache *cache, dsm_survey *survey,
                       const dsm_admission *put) {
  dsm_pressure *state = &cache->pressure;
  dsm_survey_caches(call->space, survey);
  uint64_t headroom = dsm_min(survey->bytes / HEADROOM_SHARE, HEADROOM_BYTES_MAX);
  uint64_t needed = headroom + put->bytes * cache->replicas;
  dsm_os_budget budget = dsm_os_budget_read();
  uint64_t allowance = measure_allowance(&budget, survey->bytes);
  if (dsm_quota_applies(call->space, cache)) dsm_quota_update(cache, &budget);
  uint64_t kernel = dsm_min(allowance, budget.shm_free);
  kernel -= dsm_min(kernel, DSM_KERNEL_SPARE_BYTES);
  uint64_t growth = dsm_min(kernel, survey->least_unbacked * survey->nodes);
  bool tight = survey->yielding && growth < needed;
  /* Semaphores and new files need memory that no arena holds. */
  if (kernel < headroom / 2 && survey->free > headroom / 4) {
    dsm_call own = dsm_call_make(call->space, 0);
    dsm_backing_reclaim(&own, dsm_min(headroom / 2 - kernel, survey->free - headroom / 4), -1);
  }
  dsm_store_relaxed_u64(&state->source, survey->yielding);
  dsm_store_relaxed_u32(&state->shrinks, growth + survey->free < headroom / 2);
  dsm_store_relaxed_u64(&state->free_pages,
                        tight ? 1 + dsm_pages_of(headroom / FREE_SHARE / survey->nodes) : 0);
  uint64_t credit = growth < headroom ? headroom / 4 : (growth - headroom) / CREDIT_SHARE;
  if (tight && growth >= headroom) return 0; /* only this put is too large */
  return dsm_min(
      dsm_max(credit / cache->replicas, dsm_min(CREDIT_BYTES_MIN, growth / CREDIT_SHARE + DSM_KIB)),
      CREDIT_BYTES_MAX);
}

/* Keeps the quota if it applies, and then sets *credit. Returns the bytes to compact the cache's
 * replicas to, or 0. */
static uint64_t apply_bound(dsm_call *call, dsm_cache *cache, const dsm_admission *put,
                            uint64_t *credit) {
  dsm_bound bound = dsm_cache_bound(call->space, cache);
  if (bound.kind != DSM_BOUND_NONE)
    return bound.kind == DSM_BOUND_BYTES ? bound.limit * cache->replicas : 0;
  bool is_full = dsm_quota_admit(call, cache, put->hash, put->adds ? put->bytes : 0, credit);
  return is_full ? dsm_quota_bytes(cache) : 0;
}

/* Does the work that is due after a number of bytes have been put, and grants new credit. */
static void renew_credit(dsm_call *call, dsm_cache *cache, const dsm_admission *put) {
  uint64_t bytes = put->bytes;
  dsm_pressure *state = &cache->pressure;
  dsm_survey survey;
  uint64_t left = dsm_load_relaxed_u64(&state->until_review), credit = CREDIT_BYTES_MIN;
  uint64_t most = UINT64_MAX, limit = apply_bound(call, cache, put, &most);
  if (dsm_survey_arenas(call->space, &survey)) {
    left += dsm_load_relaxed_u64(&state->credit);
    left = left < bytes ? review(call, cache, &survey, put) : left - bytes;
    if (limit)
      most = dsm_min(most, dsm_cache_compact(call, cache, &survey, limit, put->hash, bytes));
    credit = dsm_min(left, most);
    dsm_store_relaxed_u64(&state->until_review, left - credit);
  }
  dsm_store_relaxed_u64(&state->credit, dsm_min(credit, most));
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
  uint64_t pages = dsm_max(dsm_pages_of(put->bytes + DSM_LINE_BYTES), DSM_SLAB_PAGES_MAX);
  uint64_t weight = put->bytes + DSM_CACHE_ENTRY_BYTES / 2, wanted = 0;
  dsm_arena_usage usage;
  if (dsm_arena_available_read(self->call, node, &usage) != DSM_OK) return;
  if (dsm_cache_hopeless(space, node, put->bytes)) return;
  if (put->adds && dsm_load_relaxed_u32(&state->shrinks))
    wanted = 2 * weight;
  else if (put->adds && usage.free_pages < dsm_load_relaxed_u64(&state->free_pages))
    wanted = weight;
  while (self->freed < wanted && evict_next(self)) {
  }
  if (DSM_LIKELY(dsm_arena_has_free(space, node, pages))) return;
  wanted = dsm_min(EVICTION_FACTOR * weight, weight + CREDIT_BYTES_MIN);
  while (self->freed < wanted && evict_next(self))
    if (dsm_arena_has_free(space, node, pages)) return;
  /* A small cache has to grow instead. */
  if (!self->freed || dsm_arena_top(space, node) - space->layout.data_page < 2 * pages) return;
  dsm_window window;
  uint64_t source = self->source->page;
  if (dsm_window_at_entry(space, source, (int)node, true, dsm_max(pages, DSM_WINDOW_PAGES_MIN),
                          &window))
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
  if (dsm_survey_route(space, put->hash, &route))
    for (uint32_t i = 0; i < route.count && i < cache->replicas; i++)
      prepare_node(&self, cache, route.nodes[i], put);
  if (other_spare) dsm_ticket_free(space, &other, other_spare);
}

/* Returns the most bytes that free pages and entries can give to the group. Those that another
 * group pays for would be released in vain. */
static uint64_t survey_releasable(dsm_space *space, uint64_t charged, dsm_survey *survey) {
  if (!dsm_survey_arenas(space, survey)) return 0;
  dsm_survey_caches(space, survey);
  uint64_t other_data = survey->used - dsm_min(survey->used, survey->bytes);
  return dsm_min(survey->bytes + survey->free, charged - dsm_min(charged, other_data));
}

static void release_memory(dsm_call *call, uint64_t wanted, bool evicts) {
  uint64_t released = 0;
  for (unsigned attempt = 0; released < wanted; attempt++) {
    released += dsm_backing_reclaim(call, wanted - released, -1);
    if (released >= wanted || !evicts) return;
    if (dsm_evict_memory(call, -1, wanted - released, attempt) != DSM_OK) return;
  }
}

bool dsm_cache_relieve_group(dsm_call *call, uint64_t bytes, uint64_t charged, uint64_t high_free) {
  dsm_survey survey;
  uint64_t most = survey_releasable(call->space, charged, &survey);
  if (!most) return false;
  uint64_t surplus = (survey.bytes - dsm_min(survey.bytes, high_free)) / (high_free ? 2 : 1);
  release_memory(call, dsm_min(dsm_min(bytes, most), survey.free + surplus), surplus > 0);
  return most >= bytes;
}

void dsm_cache_release_dispensable(dsm_call *call, uint64_t bytes, uint64_t charged) {
  dsm_survey survey;
  dsm_backing_finish_releases(call);
  uint64_t most = survey_releasable(call->space, charged, &survey);
  if (most) release_memory(call, most >= bytes ? bytes : dsm_min(most, survey.free), most >= bytes);
}
