/* Slabs: runs of arena pages that the objects and tables of one stripe at one node share.
 *
 * A slab has a header and at most 62 units of equal size, with one bit each. An extent is a run of
 * units. The size of an extent selects one of two families:
 *
 *   narrow  up to 256 bytes. The slab is one page, and a unit has 16 bytes.
 *   wide    larger. The slab has up to 16 pages. Its length and its unit are chosen to fit the
 *           extent that creates it (slab_geometry.h); later extents may have any wide size.
 *
 * Slabs with free space are linked in lists by their longest free run. The list heads are in the
 * stripe copy. An empty narrow slab becomes the copy's spare; other empty slabs are released.
 *
 *   I  the bitmap has its own checksum, so a corrupted one cannot make two objects share memory
 *   I  a slab is never in a list that promises a longer run than it has; it may be in a lower one
 *   I  the first word of an extent is 0 (not live) until its object or table is published, and
 *      again from the moment it is freed
 *   I  every change goes through the stripe's intent, except for the initialization of a new slab,
 *      to which nothing refers yet
 *
 * All functions need the stripe's lock. After dsm_slab_take or dsm_slab_free, the caller calls
 * dsm_slab_finish before it commits.
 *
 * Memory belongs to a stripe, so that a change needs no other lock. Most stripes hold a few dozen
 * objects. Size classes would leave each a partly filled page per class, and larger pages would
 * waste more. A bitmap of one word changes by one store, so wide slabs scale the unit instead. In
 * return, free space in a slab serves only its own stripe.
 */
#ifndef DSM_STRIPE_SLAB_H
#define DSM_STRIPE_SLAB_H

#include "slab_geometry.h"

/* The first page of the slab that contains the offset, according to the page map. If there is
 * none, the page of the offset itself. */
uint64_t dsm_slab_covering(const dsm_space *space, unsigned node, uint64_t offset);

/* The first page of an extent's slab. A narrow extent needs no lookup. */
static inline uint64_t dsm_slab_page_of(const dsm_space *space, unsigned node, uint64_t offset,
                                        uint64_t bytes) {
  return dsm_slab_is_wide(bytes) ? dsm_slab_covering(space, node, offset)
                                 : offset / DSM_ARENA_PAGE_BYTES;
}

/* A slab with space for `bytes` (at most DSM_SLAB_BYTES_MAX), or 0. Changes nothing. */
uint64_t dsm_slab_find(dsm_log *log, unsigned node, uint32_t stripe, uint64_t bytes);
/* Allocates an extent in the slab that dsm_stripe_reserve_extent chose, and returns its offset.
 * Page 0 means a new slab. Corruption gives 0 and a failed log. */
uint64_t dsm_slab_take(dsm_log *log, unsigned node, uint32_t stripe, uint64_t bytes, uint64_t page);
/* Frees the extent: logs its first word as not live. dsm_slab_finish clears its bits. */
void dsm_slab_free(dsm_log *log, unsigned node, uint32_t stripe, uint64_t offset, uint64_t bytes);
/* Logs the bitmaps of the slabs that changed, and moves those slabs to their lists. */
void dsm_slab_finish(dsm_log *log, unsigned node, uint32_t stripe);
/* Logs the release of the spare page, for a copy that has become empty. */
void dsm_slab_free_spare(dsm_log *log, unsigned node, uint32_t stripe);
/* Logs the return of one of the copy's page runs to the arena. */
void dsm_slab_retire(dsm_log *log, unsigned node, uint32_t stripe, uint64_t page);

/* Reads and verifies the header of one of the stripe's slabs. False and a failed log otherwise. */
bool dsm_slab_read(dsm_log *log, unsigned node, uint32_t stripe, uint64_t page, dsm_slab *out);
/* The next slab in the same list, or 0. */
uint64_t dsm_slab_next(dsm_log *log, unsigned node, uint64_t page);
/* Fails the log unless the slab links back to `previous`, which is 0 for the first of a list. */
void dsm_slab_expect_previous(dsm_log *log, unsigned node, uint64_t page, uint64_t previous);
/* Logs the slab's bitmap, and its move to the list `wanted` if it is in another one. */
void dsm_slab_update(dsm_log *log, unsigned node, uint32_t stripe, const dsm_slab *slab,
                     unsigned wanted);
/* For repairs, bypassing the log: rewrites the header and pushes the slab onto its list. */
void dsm_slab_rebuild(const dsm_log *log, unsigned node, uint32_t stripe, const dsm_slab *slab,
                      uint64_t heads[DSM_FIT_COUNT]);

#endif
