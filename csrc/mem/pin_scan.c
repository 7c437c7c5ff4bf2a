/* Scans the pins of all processes. */
#include "pin.h"
#include "pin_table.h"

/* Checks the runs that writers have pinned for the running checkpoint
 * (checkpoint/snapshot_point.h). */
static bool is_pinned_by_snapshot(const dsm_space *space, uint64_t word, uint64_t mask) {
  if (dsm_load_seq_cst_u64(&dsm_space_control(space)->snapshot) == 0) return false;
  uint64_t count = dsm_load_acquire_u64(&dsm_space_snapshot(space)->pin_count);
  if (count > DSM_SNAPSHOT_PINS_MAX) count = DSM_SNAPSHOT_PINS_MAX;
  const dsm_atomic_u64 *pins = dsm_space_snapshot_pins(space);
  for (uint64_t i = 0; i < count; i++)
    if ((dsm_load_seq_cst_u64(&pins[i]) & mask) == word) return true;
  return false;
}

static uint32_t participants_of(const dsm_space *space) {
  uint32_t high = dsm_load_acquire_u32(&dsm_space_control(space)->participants_high);
  return high < space->layout.slot_max ? high : space->layout.slot_max;
}

/* True if any participant holds a pin that equals `word` under `mask`. */
static bool held(const dsm_space *space, uint64_t word, uint64_t mask) {
  dsm_fence_seq_cst();
  if (is_pinned_by_snapshot(space, word, mask)) return true;
  uint32_t participants = participants_of(space);
  for (uint32_t participant = 0; participant < participants; participant++) {
    uint32_t high = dsm_pin_high_of(space, participant);
    for (uint32_t i = 0; i < high; i++)
      if ((dsm_load_seq_cst_u64(dsm_space_pin(space, participant, i)) & mask) == word) return true;
  }
  return false;
}

bool dsm_pin_taken(const dsm_space *space, unsigned node, uint64_t page) {
  return held(space, dsm_pin_word(node, page), DSM_PIN_RUN_MASK);
}

bool dsm_pin_taken_any(const dsm_space *space, unsigned node) {
  return held(space, dsm_pin_word(node, 0), DSM_PIN_RUN_MASK & ~(uint64_t)UINT32_MAX);
}

uint32_t dsm_pin_count(const dsm_space *space, uint32_t participant) {
  uint32_t high = dsm_pin_high_of(space, participant), count = 0;
  for (uint32_t i = 0; i < high; i++)
    count += dsm_load_relaxed_u64(dsm_space_pin(space, participant, i)) != 0;
  return count;
}

uint32_t dsm_pin_high(const dsm_space *space) {
  uint32_t participants = participants_of(space), high = 0;
  for (uint32_t participant = 0; participant < participants; participant++)
    high += dsm_pin_high_of(space, participant);
  return high;
}
