/* Sets the waiter flag, notifies waiters, and waits for a change. */
#include "change_notify.h"

#include "../base/crash.h"

uint32_t dsm_change_notify_arm(dsm_space *space, uint32_t stripe) {
  uint32_t armed = dsm_load_acquire_u32(dsm_space_change_notify(space, stripe));
  dsm_fetch_or_acq_rel_u32(&dsm_space_lock(space, stripe)->pending, DSM_PENDING_NOTIFY);
  dsm_fence_seq_cst();
  return armed;
}

void dsm_change_notify_wait(dsm_space *space, uint32_t stripe, uint32_t armed, uint32_t wait_us) {
  dsm_os_word_wait(dsm_space_change_notify(space, stripe), armed, wait_us);
}

void dsm_change_notify(dsm_space *space, uint32_t stripe) {
  dsm_fetch_and_acq_rel_u32(&dsm_space_lock(space, stripe)->pending, ~DSM_PENDING_NOTIFY);
  DSM_CRASH_POINT("notify.unmarked");
  dsm_fetch_add_relaxed_u32(dsm_space_change_notify(space, stripe), 1);
  dsm_os_word_wake(dsm_space_change_notify(space, stripe), INT32_MAX);
}

void dsm_change_notify_all(dsm_space *space) {
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++)
    if (dsm_load_acquire_u32(&dsm_space_lock(space, stripe)->pending) & DSM_PENDING_NOTIFY)
      dsm_change_notify(space, stripe);
}
