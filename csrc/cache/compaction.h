/* Keeps the arenas below 1.5 times a cache's max_bytes or quota while value sizes drift.
 *
 * Eviction by age leaves slabs partly used. Growth beyond the bound therefore adds to a *debt*,
 * which later puts pay by moving the contents of sparse windows (vacate.h).
 *
 * The debt is a hint of this process. A step may be killed anywhere. The caller holds no lock.
 */
#ifndef DSM_CACHE_COMPACTION_H
#define DSM_CACHE_COMPACTION_H

#include "survey.h"

/* Does one step before an object of `bytes` with the key `hash` is put. `survey` describes the
 * arenas, and `limit` is the bound of all replicas together. Returns the bytes that may be put
 * before the next step. */
uint64_t dsm_cache_compact(dsm_call *call, dsm_cache *cache, const dsm_survey *survey,
                           uint64_t limit, uint64_t hash, uint64_t bytes);

#endif
