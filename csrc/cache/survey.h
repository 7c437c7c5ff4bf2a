/* Estimates of the evictable memory of a cluster and of its location, from samples of tickets.
 *
 * Nothing here takes a lock or changes shared memory, so every result is a hint.
 */
#ifndef DSM_CACHE_SURVEY_H
#define DSM_CACHE_SURVEY_H

#include "../base/sizes.h"
#include "../mem/window.h"
#include "../stripe/route.h"
#include "tickets.h"

#define DSM_KERNEL_SPARE_BYTES DSM_MIB /* at most this much is never granted (os/os_linux.c) */
#define DSM_WINDOW_PAGES_MIN 64u       /* a shorter window is not worth its survey */

typedef struct dsm_survey {
  uint64_t bytes;          /* of evictable and expired entries, in all replicas */
  uint64_t largest;        /* the page of the cache with most of those bytes, or 0 */
  uint64_t yielding;       /* the same among the caches with DSM_CACHE_YIELDS */
  bool restoring;          /* a cache has entries without tickets, which `bytes` omits */
  uint64_t used, free;     /* bytes of the arenas' backed pages */
  uint64_t least_unbacked; /* bytes by which the fullest arena can still grow */
  uint32_t nodes;
} dsm_survey;

/* Fills in the fields about arenas. Returns false if one cannot be used now. */
bool dsm_survey_arenas(dsm_space *space, dsm_survey *out);
/* Fills in the fields about caches. */
void dsm_survey_caches(dsm_space *space, dsm_survey *out);
/* The same from all tickets, because a sample can miss a few entries that hold most bytes. */
void dsm_survey_caches_exactly(dsm_space *space, dsm_survey *out);

/* Finds a window of `pages` at an evictable entry of the cache whose record is at `cache_page`. The
 * entry is at `node`, unless that is -1. With `oldest` the search starts at the next victim. */
bool dsm_window_at_entry(dsm_space *space, uint64_t cache_page, int node, bool oldest,
                         uint64_t pages, dsm_window *out);
/* The emptiest of a few random windows of `pages` that are not empty. *live: its live bytes. */
dsm_window dsm_window_sparsest(dsm_space *space, unsigned node, uint64_t pages, uint64_t *live);

/* The bytes that the kernel would still grant. */
uint64_t dsm_survey_kernel_bytes(void);
/* An intact node, which differs from call to call. */
unsigned dsm_survey_random_node(const dsm_space *space);
/* Reads the route of a key. False if it is corrupt. */
bool dsm_survey_route(const dsm_space *space, uint64_t hash, dsm_route *route);

#endif
