/* Prefetches the cache lines of a change. These are hints: nothing read here is trusted later.
 *
 * With tens of thousands of keys, most of a call's time goes to cache and TLB misses. The lines
 * follow from the key's hash in steps, each of which reads the lines of the step before: the heads
 * (lock, intent, copies), the table slots, and the old object or the slab for a new one. Between
 * the steps the caller hashes the value, takes the lock, or takes the same step for the other keys
 * of a batch.
 */
#ifndef DSM_STRIPE_PREFETCH_H
#define DSM_STRIPE_PREFETCH_H

#include "table.h"

/* The state of one key between the prefetch steps. */
typedef struct dsm_ahead {
  uint64_t hash;
  uint32_t stripe, count; /* count: replicas to prefetch */
  uint8_t nodes[DSM_REPLICAS_MAX];
  dsm_table tables[DSM_REPLICAS_MAX];
  uint64_t slabs[DSM_REPLICAS_MAX], bytes; /* where a new object will probably go, or 0; its size */
} dsm_ahead;

/* Prefetches the object whose slot has the key's tag, and the header of its slab if that is narrow.
 * Returns the object's offset, or 0 if the key seems to be new. */
static inline uint64_t dsm_prefetch_home(const dsm_space *space, unsigned node,
                                         const dsm_table *table, uint64_t hash) {
  uint32_t at = dsm_slot_home(hash, table->capacity);
  for (unsigned step = 0; step < DSM_LINE_BYTES / sizeof *table->slots; step++) {
    uint64_t slot = dsm_load_relaxed_u64(&table->slots[at]), offset = dsm_slot_offset(slot);
    if (slot == DSM_SLOT_EMPTY) break;
    if (dsm_slot_tagged(slot, hash) && dsm_offset_fits(space, offset)) {
      const uint8_t *base = space->nodes[node].base;
      __builtin_prefetch(base + offset);
      __builtin_prefetch(base + offset + DSM_LINE_BYTES);
      __builtin_prefetch(base + (offset & ~(uint64_t)(DSM_ARENA_PAGE_BYTES - 1)), 1);
      return offset;
    }
    if (++at == table->capacity) at = 0;
  }
  return 0;
}

void dsm_ahead_heads(dsm_ahead *ahead, const dsm_space *space, uint64_t hash);
void dsm_ahead_slots(dsm_ahead *ahead, const dsm_space *space);
void dsm_ahead_objects(const dsm_ahead *ahead, const dsm_space *space);
/* Replaces dsm_ahead_objects for the put of an object of about `bytes`. */
void dsm_ahead_slabs(dsm_ahead *ahead, const dsm_space *space, uint64_t bytes);
/* Follows dsm_ahead_slabs. For a new key, prefetches what the insertion writes. */
void dsm_ahead_extents(const dsm_ahead *ahead, const dsm_space *space, uint16_t region);

#endif
