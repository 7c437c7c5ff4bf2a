/* Decides when a hash table grows before it is full. table.c has the code that needs the lock.
 *
 * Listings and checkpoints yield keys in the order of their slots. If such keys are added to a
 * smaller table, they all have their homes in a short stretch of it, and each probe is longer than
 * the one before. The table therefore also grows when a probe is too long to be chance. That brings
 * it to about its final size within the first few hundred keys.
 */
#ifndef DSM_STRIPE_TABLE_GROWTH_H
#define DSM_STRIPE_TABLE_GROWTH_H

#include "table.h"

#define DSM_PROBE_SLOTS_USUAL 96u /* a shorter probe never grows a table */

/* The slots that may be filled. At least one stays empty to end a probe. Larger tables keep more
 * empty, for short probes. */
static inline uint64_t dsm_table_usable(const dsm_table *table) {
  if (!table->slots) return 0;
  return table->size == DSM_TABLE_INLINE ? DSM_INLINE_SLOTS - 1 : table->capacity * 13 / 16;
}

/* How far a slot is from a key's home. */
static inline uint32_t dsm_table_distance(const dsm_table *table, uint32_t home,
                                          const dsm_atomic_u64 *slot) {
  uint32_t at = (uint32_t)(slot - table->slots);
  return at >= home ? at - home : at + table->capacity - home;
}

/* Doubles the table if the memory is available without eviction. */
dsm_status dsm_table_spread(dsm_call *call, unsigned node, uint32_t stripe, bool *moved);

/* Like dsm_table_reserve for one key, whose probe has ended at the empty slot of `found`. */
dsm_status dsm_table_reserve_at(dsm_call *call, unsigned node, uint32_t stripe, uint64_t hash,
                                const dsm_found *found, bool *moved);

/* Grows the table to the size that `more` additional keys would give it one by one. */
dsm_status dsm_table_presize(dsm_call *call, unsigned node, uint32_t stripe, uint64_t more);

#endif
