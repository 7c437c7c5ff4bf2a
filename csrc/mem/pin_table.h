/* The format of a participant's pin table, and queries that only read it (see pin.h).
 *
 * A pin is one word: the segment number, the node plus one, and the first page of the run.
 */
#ifndef DSM_MEM_PIN_TABLE_H
#define DSM_MEM_PIN_TABLE_H

#include "space.h"

#define DSM_PIN_SEGMENT_SHIFT 40

static inline uint64_t dsm_pin_word(unsigned node, uint64_t page) {
  return (uint64_t)(node + 1) << 32 | page;
}

/* All pins of the participant have an index below this. */
static inline uint32_t dsm_pin_high_of(const dsm_space *space, uint32_t participant) {
  uint32_t high = dsm_load_acquire_u32(&dsm_space_participant(space, participant)->pins_high);
  return high < space->layout.pin_max ? high : space->layout.pin_max;
}

/* Whether this process may have a view into that segment of the node. */
static inline bool dsm_pin_holds_segment(const dsm_space *space, unsigned node,
                                         uint32_t segment_number) {
  uint64_t word = (uint64_t)segment_number << DSM_PIN_SEGMENT_SHIFT | dsm_pin_word(node, 0);
  if (space->participant == DSM_NOBODY) return false;
  if (space->pin_floor) return true; /* inherited views are not in our table */
  dsm_fence_seq_cst();
  for (uint32_t i = 0, high = dsm_pin_high_of(space, space->participant); i < high; i++)
    if (dsm_load_seq_cst_u64(dsm_space_pin(space, space->participant, i)) >> 32 == word >> 32)
      return true;
  return false;
}

#define DSM_PIN_RUN_MASK ((1ull << DSM_PIN_SEGMENT_SHIFT) - 1) /* node and page */

#endif
