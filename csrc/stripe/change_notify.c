/* Sets the waiter flags, notifies waiters, and waits for a change. */
#include "change_notify.h"

#include "../base/crash.h"
#include "../mem/listeners.h"

uint32_t dsm_change_notify_arm_as(dsm_space *space, uint32_t stripe, uint32_t flag) {
  uint32_t armed = dsm_fetch_or_acq_rel_u32(dsm_space_change_notify(space, stripe), flag) | flag;
  dsm_fetch_or_acq_rel_u32(&dsm_space_lock(space, stripe)->pending, DSM_PENDING_NOTIFY);
  dsm_fence_seq_cst();
  return armed;
}

uint32_t dsm_change_notify_arm(dsm_space *space, uint32_t stripe) {
  return dsm_change_notify_arm_as(space, stripe, DSM_WAKE_THREADS);
}

void dsm_change_notify_wait(dsm_space *space, uint32_t stripe, uint32_t armed, uint32_t wait_us) {
  dsm_os_word_wait(dsm_space_change_notify(space, stripe), armed, wait_us);
}

void dsm_change_notify(dsm_space *space, uint32_t stripe) {
  dsm_atomic_u32 *word = dsm_space_change_notify(space, stripe);
  dsm_fetch_and_acq_rel_u32(&dsm_space_lock(space, stripe)->pending, ~DSM_PENDING_NOTIFY);
  DSM_CRASH_POINT("notify.unmarked");
  uint32_t flags = dsm_wake_word_fire(word);
  if (flags & DSM_WAKE_THREADS) dsm_os_word_wake(word, INT32_MAX);
  if (flags & DSM_WAKE_LISTENERS)
    dsm_listeners_signal(dsm_space_listeners(space), dsm_topic_of_stripe(stripe, DSM_TOPIC_ALL));
}

void dsm_change_notify_keys(dsm_space *space, uint32_t stripe, uint64_t key_bits) {
  uint32_t flags = dsm_load_seq_cst_u32(dsm_space_change_notify(space, stripe)) & DSM_WAKE_FLAGS;
  /* The flags stay set while only loops wait, so those that await other keys need no signal. */
  if (flags != DSM_WAKE_LISTENERS ||
      !dsm_listeners_signal(dsm_space_listeners(space), dsm_topic_of_stripe(stripe, key_bits)))
    dsm_change_notify(space, stripe);
}

void dsm_change_notify_all(dsm_space *space) {
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++)
    if (dsm_load_acquire_u32(dsm_space_change_notify(space, stripe)) & DSM_WAKE_FLAGS)
      dsm_change_notify(space, stripe);
}
