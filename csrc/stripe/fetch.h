/* Requests the cache lines that a change is about to write. prefetch.h describes the order. */
#ifndef DSM_STRIPE_FETCH_H
#define DSM_STRIPE_FETCH_H

#include "prefetch.h"

/* In dsm_ahead.slabs, marks the offset of the key's present object in place of a slab's page. */
#define DSM_AHEAD_PRESENT (1ull << 63)
#define DSM_FETCH_BYTES_MAX 1024u

/* Prefetches a line for writing. On x86-64, __builtin_prefetch would fetch it only for reading,
 * and a line that another CPU wrote last would then have to be requested twice. */
static inline void dsm_fetch_for_write(const void *line) {
#if defined(__x86_64__)
  __asm__("prefetchw %0" : : "m"(*(const char *)line));
#else
  __builtin_prefetch(line, 1);
#endif
}

/* Prefetches a range for writing. Of a long one, it requests only the start and the last line. */
static inline void dsm_fetch_range(const void *start, uint64_t bytes) {
  for (uint64_t at = 0; at < bytes && at < DSM_FETCH_BYTES_MAX; at += DSM_LINE_BYTES)
    dsm_fetch_for_write((const uint8_t *)start + at);
  dsm_fetch_for_write((const uint8_t *)start + bytes - 1);
}

/* Prefetches the object whose slot has the key's tag, and the header of its slab if that is narrow.
 * Returns the object's offset, or 0 if the key seems to be new. */
static inline uint64_t dsm_fetch_home(const dsm_space *space, unsigned node, const dsm_table *table,
                                      uint64_t hash) {
  uint32_t at = dsm_slot_home(hash, table->capacity);
  for (unsigned step = 0; step < DSM_LINE_BYTES / sizeof *table->slots; step++) {
    uint64_t slot = dsm_load_relaxed_u64(&table->slots[at]), offset = dsm_slot_offset(slot);
    if (slot == DSM_SLOT_EMPTY) break;
    if (dsm_slot_tagged(slot, hash) && dsm_offset_fits(space, offset)) {
      const uint8_t *base = space->nodes[node].base;
      dsm_fetch_for_write(base + offset);
      __builtin_prefetch(base + offset + DSM_LINE_BYTES);
      dsm_fetch_for_write(base + (offset & ~(uint64_t)(DSM_ARENA_PAGE_BYTES - 1)));
      return offset;
    }
    if (++at == table->capacity) at = 0;
  }
  return 0;
}

/* Prefetches the first slab of each wide or narrow list, which a change of the lists writes. */
void dsm_fetch_lists(const dsm_space *space, unsigned node, uint32_t stripe, bool wide);
/* Follows dsm_fetch_lists. Prefetches the extent that a new object will probably get. */
void dsm_fetch_free_extent(const dsm_space *space, unsigned node, uint32_t stripe, uint64_t bytes);

/* Follows dsm_ahead_extents. If the key's slab is full, prefetches the extent in the slab that the
 * new object will move to, and the next slab of that list. */
void dsm_ahead_moves(const dsm_ahead *ahead, const dsm_space *space);

#endif
