/* Locks and repairs records, and implements sleeping and waking. */
#include "sync.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "sync_kind.h"

#define MAY_SLEEP 1u
/* About three microseconds: shorter than falling asleep and being woken. */
#define SPIN_ROUNDS 64

dsm_status dsm_sync_take(dsm_call *call, const dsm_sync *sync) {
  bool must_repair;
  DSM_TRY(dsm_lock_take(call, &sync->record->lock, &must_repair));
  if (DSM_UNLIKELY(sync->borrowed) && !dsm_sync_current(sync)) {
    dsm_lock_drop(&sync->record->lock);
    return dsm_fail(call, DSM_NOT_FOUND, "record was reused", -1, -1, sync->index, 0);
  }
  if (DSM_LIKELY(!must_repair)) return DSM_OK;
  dsm_status status = dsm_sync_kind_repair(call, sync);
  dsm_lock_repaired(&sync->record->lock, status);
  if (status != DSM_OK) dsm_lock_drop(&sync->record->lock);
  return status;
}

uint32_t dsm_sync_prepare(const dsm_sync *sync, unsigned which) {
  dsm_atomic_u32 *word = &sync->record->sleep[which];
  uint32_t value = dsm_fetch_or_acq_rel_u32(word, MAY_SLEEP) | MAY_SLEEP;
  /* Either the waker sees this bit, or the caller's next attempt sees the waker's change. */
  dsm_fence_seq_cst();
  return value;
}

dsm_atomic_u32 *dsm_sync_report_wait(const dsm_space *space, uint32_t was, uint32_t is) {
  dsm_participant_shm *self = dsm_space_participant(space, space->participant);
  for (unsigned i = 0; i < DSM_AWAITS_MAX; i++) {
    uint32_t expected = was;
    if (dsm_cas_acq_rel_u32(&self->awaits[i], &expected, is)) return &self->awaits[i];
  }
  return NULL;
}

void dsm_sync_sleep(const dsm_space *space, const dsm_sync *sync, unsigned which, uint32_t prepared,
                    uint32_t wait_us) {
  const dsm_atomic_u32 *word = &sync->record->sleep[which];
  for (int round = 0; round < SPIN_ROUNDS; round++) {
    if (dsm_load_relaxed_u32(word) != prepared) return;
    dsm_cpu_relax();
  }
  dsm_atomic_u32 *wait_word = dsm_sync_report_wait(space, 0, sync->index + 1);
  dsm_os_word_wait(word, prepared, wait_us);
  if (wait_word) dsm_store_relaxed_u32(wait_word, 0);
}

void dsm_sync_wake(const dsm_sync *sync, unsigned which, uint32_t waiters) {
  dsm_fence_seq_cst();
  dsm_sync_wake_ordered(sync, which, waiters);
}

void dsm_sync_wake_ordered(const dsm_sync *sync, unsigned which, uint32_t waiters) {
  dsm_atomic_u32 *word = &sync->record->sleep[which];
  uint32_t value = dsm_load_seq_cst_u32(word);
  while (value & MAY_SLEEP) {
    if (!dsm_cas_acq_rel_u32(word, &value, (value + 2) & ~MAY_SLEEP)) continue;
    DSM_CRASH_POINT("sync.wake");
    dsm_os_word_wake(word, waiters);
    return;
  }
}
