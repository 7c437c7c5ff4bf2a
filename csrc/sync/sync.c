/* Locks and repairs records, and implements sleeping and waking. */
#include "sync.h"

#include "../base/crash.h"
#include "../mem/listeners.h"
#include "../mem/lock.h"
#include "../mem/turn.h"
#include "sync_kind.h"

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
  return dsm_wake_word_arm(&sync->record->sleep[which], DSM_WAKE_THREADS);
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
  uint32_t flags = dsm_wake_word_fire(word);
  if (DSM_LIKELY(!flags)) return;
  DSM_CRASH_POINT("sync.wake");
  /* The kernel would not pick the thread that has the claim. */
  if (dsm__sync_takes_turns(sync) && dsm_turn_claimed(dsm_turn_of_record(sync->record), 0))
    waiters = DSM_SYNC_EVERYONE;
  if (flags & DSM_WAKE_THREADS) dsm_os_word_wake(word, waiters);
  if (flags & DSM_WAKE_LISTENERS)
    dsm_listeners_signal(dsm_listeners_before(sync->record - sync->index),
                         dsm_topic_of_object(sync->index, which));
}
