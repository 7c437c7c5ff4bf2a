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
  uint64_t slabs[DSM_REPLICAS_MAX], bytes; /* 0, a slab or an object (fetch.h); the new size */
} dsm_ahead;

void dsm_ahead_heads(dsm_ahead *ahead, const dsm_space *space, uint64_t hash);
void dsm_ahead_slots(dsm_ahead *ahead, const dsm_space *space);
void dsm_ahead_objects(const dsm_ahead *ahead, const dsm_space *space);
/* Replaces dsm_ahead_objects for the put of an object of about `bytes`. */
void dsm_ahead_slabs(dsm_ahead *ahead, const dsm_space *space, uint64_t bytes);
/* Follows dsm_ahead_slabs. Prefetches the new extent, or the slabs that may get it. */
void dsm_ahead_extents(const dsm_ahead *ahead, const dsm_space *space, uint16_t region);

#endif
