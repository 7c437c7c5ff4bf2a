/* Prefetches the cache lines of writes and evictions. These are hints, as in stripe/prefetch.h.
 *
 * A put fetches the heads of its key before it encodes the value. If it must evict, it fetches the
 * probe path before the eviction, and the new extent after it. The lines of victims are fetched for
 * a whole batch at once (tickets.h), one step for all of them at a time, so that their misses
 * overlap.
 *
 * No function takes a lock or stores to a segment, so a kill leaves nothing.
 */
#ifndef DSM_CACHE_PREFETCH_H
#define DSM_CACHE_PREFETCH_H

#include "tickets.h"

/* Prefetches the lock, the intent and the copies of the key's stripe. */
void dsm_cache_fetch_heads(const dsm_space *space, const dsm_cache *cache, uint64_t hash);
/* Prefetches a new key's ghost, the objects on its probe path, and the slabs that may get its
 * object of `bytes`. */
void dsm_cache_fetch_probe(const dsm_space *space, dsm_cache *cache, uint64_t hash, uint64_t bytes);
/* Prefetches the extent that that object will probably get. */
void dsm_cache_fetch_extent(const dsm_space *space, uint64_t hash, uint64_t bytes);
/* Prefetches the heads, slots, objects and slabs of this process's batch of victims. */
void dsm_cache_fetch_victims(const dsm_space *space, dsm_cache *cache);

#endif
