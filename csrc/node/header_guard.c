/* Compares the control header with this process's copy, and repairs it. */
#include "header_guard.h"

#include "../base/crash.h"
#include "../mem/headers.h"
#include "../mem/nodes.h"
#include "registry.h"

/* More node table changes than one heartbeat interval can have. */
#define EPOCH_LEAP_MAX (1ull << 20)
#define SLOT_WAIT_MS 1u

static bool configuration_repaired(dsm_header_guard *self, const dsm_space *space) {
  dsm_control_shm *control = dsm_space_control(space);
  bool valid = dsm_headers_control_valid(control) &&
               control->config_check == dsm_config_checksum(&space->config);
  if (valid) dsm_store_relaxed_u32(&self->revealed, 1);
  if (valid || dsm_load_relaxed_u32(&self->revealed) == 0) return false;
  dsm_headers_control_write(control, &space->config);
  return true;
}

dsm_cluster_state dsm_header_guard_state(const dsm_header_guard *guard, const dsm_space *space) {
  dsm_atomic_u32 *word = &dsm_space_control(space)->state;
  uint32_t state = dsm_load_acquire_u32(word);
  if (state == DSM_STATE_RUNNING || state == DSM_STATE_STARTING || state == DSM_STATE_STOPPING)
    return (dsm_cluster_state)state;
  bool stopped = dsm_load_relaxed_u32(&guard->stopped) == 1;
  dsm_cas_acq_rel_u32(word, &state, stopped ? DSM_STATE_STOPPING : DSM_STATE_RUNNING);
  return (dsm_cluster_state)dsm_load_acquire_u32(word);
}

bool dsm_header_guard_detached(const dsm_header_guard *guard, const dsm_space *space) {
  uint32_t word = dsm_load_acquire_u32(&dsm_space_control(space)->detached);
  if (word != DSM_DETACHED && word != DSM_OWNED) word = dsm_load_relaxed_u32(&guard->detached);
  return word != DSM_OWNED;
}

static void check_detached(dsm_header_guard *self, const dsm_space *space) {
  dsm_atomic_u32 *word = &dsm_space_control(space)->detached;
  uint32_t seen = dsm_load_acquire_u32(word), known = dsm_load_relaxed_u32(&self->detached);
  if (seen == DSM_DETACHED || seen == DSM_OWNED)
    dsm_store_relaxed_u32(&self->detached, seen);
  else if (known)
    dsm_cas_acq_rel_u32(word, &seen, known);
}

/* The epoch must only increase, so that no process mistakes a replaced segment for the current
 * one. */
static void check_epoch(dsm_header_guard *self, const dsm_space *space) {
  dsm_atomic_u64 *word = &dsm_space_control(space)->epoch;
  uint64_t seen = dsm_load_acquire_u64(word), known = dsm_load_relaxed_u64(&self->epoch);
  if (known && (seen < known || seen - known > EPOCH_LEAP_MAX))
    dsm_cas_acq_rel_u64(word, &seen, known + 1);
  else
    dsm_store_relaxed_u64(&self->epoch, seen);
}

/* Slots from this index on are ignored, so each participant ensures that its own is below it. */
static void check_high(const dsm_space *space) {
  dsm_atomic_u32 *word = &dsm_space_control(space)->participants_high;
  uint32_t seen = dsm_load_acquire_u32(word);
  if (seen > space->layout.slot_max)
    dsm_cas_acq_rel_u32(word, &seen, space->layout.slot_max);
  else if (seen <= space->participant)
    dsm_cas_acq_rel_u32(word, &seen, space->participant + 1);
}

static bool ours(const dsm_header_guard *self, const dsm_participant_shm *slot) {
  return dsm_load_relaxed_u32(&slot->kind) == self->kind &&
         dsm_load_relaxed_u32(&slot->incarnation) == self->incarnation &&
         dsm_load_relaxed_u32(&slot->node) == self->node &&
         dsm_load_relaxed_u32(&slot->pid) == self->self.pid &&
         dsm_load_relaxed_u64(&slot->start_ticks) == self->self.start_ticks;
}

/* True if a later, live process has taken the slot, which this process must then not write. */
static bool taken(const dsm_header_guard *self, const dsm_participant_shm *slot) {
  dsm_os_process other = dsm_participant_process(slot);
  uint32_t kind = dsm_load_acquire_u32(&slot->kind);
  return kind >= DSM_PARTICIPANT_OWNER && kind <= DSM_PARTICIPANT_FORKING &&
         dsm_load_relaxed_u32(&slot->incarnation) != self->incarnation &&
         dsm_os_process_alive(&other);
}

static void check_slot(dsm_header_guard *self, dsm_space *space) {
  dsm_participant_shm *slot = dsm_space_participant(space, space->participant);
  if (self->kind == DSM_PARTICIPANT_FREE) {
    if (dsm_os_process_self(&self->self) != DSM_OK) return; /* retry at the next check */
    self->incarnation = dsm_load_relaxed_u32(&slot->incarnation);
    self->node = dsm_load_relaxed_u32(&slot->node);
    self->kind = dsm_load_acquire_u32(&slot->kind);
    return;
  }
  if (ours(self, slot)) return;
  dsm_call call = dsm_call_make(space, SLOT_WAIT_MS);
  if (dsm_registry_take(&call) != DSM_OK) return;
  if (!taken(self, slot)) {
    dsm_store_relaxed_u32(&slot->pid, self->self.pid);
    dsm_store_relaxed_u64(&slot->start_ticks, self->self.start_ticks);
    dsm_store_relaxed_u32(&slot->node, self->node);
    dsm_store_relaxed_u32(&slot->incarnation, self->incarnation);
    dsm_store_relaxed_u32(&slot->ready, 1);
    DSM_CRASH_POINT("guard.slot");
    dsm_store_release_u32(&slot->kind, self->kind);
  }
  dsm_registry_drop(&call);
}

void dsm_header_guard_check(dsm_header_guard *guard, dsm_space *space) {
  if (configuration_repaired(guard, space)) DSM_CRASH_POINT("guard.configuration");
  if (dsm_load_relaxed_u32(&guard->revealed) == 0) return;
  dsm_header_guard_state(guard, space);
  check_detached(guard, space);
  check_epoch(guard, space);
  check_slot(guard, space);
  check_high(space);
}
