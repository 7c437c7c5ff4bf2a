/* Empties a window of an arena by evicting and moving its contents (mem/window.h).
 *
 * Eviction by age frees scattered parts of slabs, which caches share with regions and tables. It
 * yields neither a long run nor pages for the kernel. Vacating works by address instead.
 *
 *   I  dirty and held entries, and all objects that are not cache entries, are only moved
 *   I  an entry of a cache without DSM_CACHE_YIELDS is evicted only after it has expired
 *   I  the work is proportional to the window
 *   I  an evicted entry gets no pre-image, so a running checkpoint needs no memory for it
 *
 * One stripe is locked at a time. A busy stripe is skipped, so the caller may hold other stripes'
 * locks if its call does not wait. Each step is one intent and may be killed anywhere.
 */
#ifndef DSM_CACHE_VACATE_H
#define DSM_CACHE_VACATE_H

#include "../mem/window.h"

typedef enum dsm_vacate_mode {
  DSM_VACATE_EVICT_ONLY, /* evict the evictable entries, and move nothing */
  DSM_VACATE_EVICT,      /* evict them, then move the rest, for which the arena may grow */
  DSM_VACATE_MOVE_FIRST, /* evict only the entries that fit into no free memory elsewhere */
  DSM_VACATE_MOVE_ONLY,  /* move what fits into free memory elsewhere */
} dsm_vacate_mode;

/* The entry with the hash `keep` is not evicted. Returns DSM_STORE_FULL if something stayed for
 * lack of space outside the window. Anything else that stays is no error. */
dsm_status dsm_vacate(dsm_call *call, const dsm_window *window, dsm_vacate_mode mode,
                      uint64_t keep);

/* As above, but the entries of all caches except the one at `cache_page` are only moved. With
 * DSM_VACATE_EVICT, that cache's recent and popular entries are moved too if they fit, and the
 * arena does not grow. */
dsm_status dsm_vacate_for_cache(dsm_call *call, const dsm_window *window, dsm_vacate_mode mode,
                                uint64_t keep, uint64_t cache_page);

/* The bytes of the window that objects and tables occupy. A hint. */
uint64_t dsm_window_live_bytes(dsm_space *space, const dsm_window *window);

#endif
