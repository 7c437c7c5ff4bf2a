/* Claims and releases the pins of runs. */
#include "pin.h"

#include "../base/crash.h"
#include "pin_table.h"
#include "backing.h"

#define PINS_OF_PAGE (DSM_PAGE_BYTES / 8)

/* Backs the pins up to `end`. The pins before `first`, and thus their last page, are already
 * backed. */
static bool populate_pins(dsm_space *space, uint32_t participant, uint32_t first, uint32_t end) {
  dsm_call call = dsm_call_make(space, 0);
  uint64_t pins = space->layout.pins;
  if (end <= DSM_PINS_BLOCK) return true;
  if (first > DSM_PINS_BLOCK && dsm_space_pin_index(space, participant, first - 1) / PINS_OF_PAGE ==
                                    dsm_space_pin_index(space, participant, end - 1) / PINS_OF_PAGE)
    return true;
  uint64_t offset = pins + dsm_space_pin_index(space, participant, DSM_PINS_BLOCK) * 8;
  if (first > DSM_PINS_BLOCK) offset = pins + dsm_space_pin_index(space, participant, first) * 8;
  uint64_t last = pins + dsm_space_pin_index(space, participant, end - 1) * 8;
  return dsm_backing_acquire(&call, &space->control, offset, last + 8 - offset) == DSM_OK;
}

static bool claim(dsm_space *space, uint32_t index, uint64_t word) {
  dsm_participant_shm *self = dsm_space_participant(space, space->participant);
  dsm_atomic_u64 *pin = dsm_space_pin(space, space->participant, index);
  uint64_t empty = 0;
  if (dsm_load_relaxed_u64(pin) != 0) return false;
  /* Raise the high-water mark first, or a scan could miss the pin. */
  for (uint32_t high = dsm_load_relaxed_u32(&self->pins_high);
       high < index + 1 && !dsm_cas_acq_rel_u32(&self->pins_high, &high, index + 1);) {
  }
  return dsm_cas_acq_rel_u64(pin, &empty, word);
}

uint32_t dsm_pin_claim(dsm_space *space, unsigned node, uint64_t page) {
  const dsm_participant_shm *self = dsm_space_participant(space, space->participant);
  uint32_t floor = space->pin_floor, first = dsm_load_relaxed_u32(&space->pin_hint);
  uint32_t high = dsm_load_relaxed_u32(&self->pins_high);
  uint64_t segment_number = (uint64_t)space->segment_numbers[node] << DSM_PIN_SEGMENT_SHIFT;
  if (first > high) first = high;
  if (first < floor) first = floor;
  for (uint32_t visited = 0, i = first; visited < space->layout.pin_max; visited++, i++) {
    high = dsm_load_relaxed_u32(&self->pins_high);
    if (i >= space->layout.pin_max ||
        (i >= high && !populate_pins(space, space->participant, high, i + 1))) {
      if (first == floor) return DSM_PIN_NONE;
      i = first = floor; /* the hint may have skipped a free pin */
    }
    if (!claim(space, i, segment_number | dsm_pin_word(node, page))) continue;
    dsm_store_relaxed_u32(&space->pin_hint, i + 1);
    DSM_CRASH_POINT("pin.claimed");
    dsm_fence_seq_cst();
    return i;
  }
  return DSM_PIN_NONE;
}

/* Only a run in limbo waits for a pin. The limbo count is read without a lock. A stale zero is
 * harmless, because the thread that puts a run into limbo scans the pins again afterward. */
static void hint_if_limbo(dsm_space *space, unsigned node) {
  dsm_arena_shm *arena = &dsm_space_node(space, node)->arena;
  bool ok;
  dsm_locator locator = dsm_space_locator(space, node + 1, &arena->limbo_pages);
  uint64_t waiting = dsm_unseal(dsm_load_seq_cst_u64(&arena->limbo_pages), locator, &ok);
  if (!ok || waiting > 0) dsm_store_release_u32(&arena->limbo_hint, 1);
}

void dsm_pin_release(dsm_space *space, uint32_t index) {
  if (DSM_UNLIKELY(index < space->pin_floor)) return;
  dsm_atomic_u64 *pin = dsm_space_pin(space, space->participant, index);
  uint64_t node = ((dsm_load_relaxed_u64(pin) & DSM_PIN_RUN_MASK) >> 32) - 1;
  dsm_store_seq_cst_u64(pin, 0);
  if (index < dsm_load_relaxed_u32(&space->pin_hint))
    dsm_store_relaxed_u32(&space->pin_hint, index);
  DSM_CRASH_POINT("pin.released");
  if (node < DSM_NODES_MAX && dsm_space_present(space, (unsigned)node))
    hint_if_limbo(space, (unsigned)node);
}

void dsm_pin_clear(dsm_space *space, uint32_t participant) {
  uint32_t high = dsm_pin_high_of(space, participant);
  for (uint32_t i = 0; i < high; i++) {
    dsm_exchange_acq_rel_u64(dsm_space_pin(space, participant, i), 0);
    DSM_CRASH_POINT("pin.cleared");
  }
  dsm_fence_seq_cst();
  /* Hint all nodes, not just those of the released pins. The process may have died between
   * releasing a pin and setting the hint, in dsm_pin_release or here. */
  for (uint32_t node = 0; node < space->node_count; node++)
    if (dsm_space_present(space, node)) hint_if_limbo(space, node);
  dsm_store_release_u32(&dsm_space_participant(space, participant)->pins_high, 0);
}

uint32_t dsm_pin_copy(dsm_space *space, uint32_t to) {
  uint32_t high = dsm_pin_high_of(space, space->participant);
  if (to == DSM_NOBODY || (high && !populate_pins(space, to, 0, high))) return high;
  dsm_store_release_u32(&dsm_space_participant(space, to)->pins_high, high);
  for (uint32_t i = 0; i < high; i++)
    dsm_store_relaxed_u64(dsm_space_pin(space, to, i),
                          dsm_load_relaxed_u64(dsm_space_pin(space, space->participant, i)));
  dsm_fence_seq_cst();
  return 0;
}
