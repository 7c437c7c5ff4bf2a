/* Acquires, repairs and releases locks in the control segment. */
#include "lock.h"

#include "../base/crash.h"
#include "../os/os_spin.h"

/* Waits in slices and checks after each that the holder exists. A sleeper can miss its wake-up if
 * another waiter is killed just before acquiring the lock. */
static dsm_os_lock wait(dsm_lock_shm *lock, uint32_t wait_ms) {
  dsm_os_lock result = DSM_OS_LOCK_BUSY;
  for (uint32_t left = wait_ms; left && result == DSM_OS_LOCK_BUSY;) {
    uint32_t slice = left < DSM_LOCK_SLICE_MS ? left : DSM_LOCK_SLICE_MS;
    result = dsm_os_mutex_wait(&lock->mutex, slice);
    if (result == DSM_OS_LOCK_BUSY && dsm_os_mutex_repair(&lock->mutex))
      result = dsm_os_mutex_try(&lock->mutex);
    left -= slice;
  }
  return result;
}

static dsm_status timed_out(dsm_call *call, const dsm_lock_shm *lock) {
  /* The owner may change concurrently. The word is used only for the message. */
  uint32_t owner = dsm_load_relaxed_u32(&lock->owner);
  dsm_fail(call, DSM_LOCK_TIMEOUT, "the lock is held by another thread or process", -1, -1, 0,
           call->wait_ms);
  if (owner >= 1 && owner <= DSM_PARTICIPANTS_MAX)
    call->fault.process = dsm_participant_process(dsm_space_participant(call->space, owner - 1));
  return DSM_LOCK_TIMEOUT;
}

/* Counts a repair caused by a dead owner. The count is used only for reports. */
static void count_dead_owner(const dsm_call *call, const dsm_lock_shm *lock) {
  uint32_t owner = dsm_load_relaxed_u32(&lock->owner);
  if (owner < 1 || owner > DSM_PARTICIPANTS_MAX) return;
  dsm_fetch_add_relaxed_u32(&dsm_space_participant(call->space, owner - 1)->repaired, 1);
}

dsm_status dsm_lock_take_any(dsm_call *call, dsm_lock_shm *lock, bool *must_repair) {
  dsm_os_lock result = dsm_os_mutex_try(&lock->mutex);
  if (DSM_UNLIKELY(result == DSM_OS_LOCK_BUSY)) {
    result = dsm_os_mutex_spin(&lock->mutex);
    if (result == DSM_OS_LOCK_BUSY && dsm_os_mutex_repair(&lock->mutex))
      result = dsm_os_mutex_try(&lock->mutex);
    if (result == DSM_OS_LOCK_BUSY) result = wait(lock, call->wait_ms);
    if (result == DSM_OS_LOCK_BUSY) return timed_out(call, lock);
  }
  DSM_CRASH_POINT("lock.taken");
  if (DSM_UNLIKELY(result == DSM_OS_LOCK_OWNER_DIED)) {
    dsm_fetch_or_acq_rel_u32(&lock->pending, DSM_PENDING_REPAIR);
    DSM_CRASH_POINT("lock.inherited");
    count_dead_owner(call, lock);
    dsm_os_mutex_consistent(&lock->mutex);
  }
  dsm_store_relaxed_u32(&lock->owner, call->space->participant + 1);
  *must_repair = dsm_load_relaxed_u32(&lock->pending) & DSM_PENDING_REPAIR;
  return DSM_OK;
}

dsm_status dsm_lock_take(dsm_call *call, dsm_lock_shm *lock, bool *must_repair) {
  DSM_TRY(dsm_lock_take_any(call, lock, must_repair));
  if (DSM_LIKELY(dsm_load_relaxed_u32(&lock->quarantined) != 1)) return DSM_OK;
  dsm_os_mutex_unlock(&lock->mutex);
  return dsm_fail(call, DSM_CORRUPT, "the data is quarantined after a failed repair", -1, -1, 0, 0);
}

void dsm_lock_repaired(dsm_lock_shm *lock, dsm_status outcome) {
  if (outcome == DSM_LOCK_TIMEOUT || outcome == DSM_OS) return; /* the next holder retries */
  if (outcome != DSM_OK) dsm_store_release_u32(&lock->quarantined, 1);
  dsm_fetch_add_relaxed_u32(&lock->repairs, 1);
  DSM_CRASH_POINT("lock.repaired");
  dsm_fetch_and_acq_rel_u32(&lock->pending, ~DSM_PENDING_REPAIR);
}

void dsm_lock_drop(dsm_lock_shm *lock) {
  DSM_CRASH_POINT("lock.drop");
  dsm_os_mutex_unlock(&lock->mutex);
}
