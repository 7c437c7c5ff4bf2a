/* Wakes the threads that apply log records to replicas (node/follower.h).
 *
 * The followers of all nodes sleep on one POSIX semaphore in the control segment. A follower sets a
 * flag before its last check for records. A writer posts the semaphore only if it clears that flag,
 * so a write costs one load while a follower is at work.
 *
 * The semaphore only signals. A post is lost if the woken follower is killed, so a follower that
 * serves a region checks the logs again after DSM_RECHECK_US.
 */
#ifndef DSM_REPLICA_WAKE_H
#define DSM_REPLICA_WAKE_H

#include "../mem/space.h"

#define DSM_RECHECK_US 50000u
#define DSM_FOLLOWERS_ASLEEP 1u

/* Wakes one follower, even if none has announced that it sleeps. */
static inline void dsm_followers_post(const dsm_space *space) {
  dsm_os_semaphore_post(&dsm_space_control(space)->follower_semaphore);
}

/* Called after a record was written. */
static inline void dsm_followers_wake(const dsm_space *space) {
  dsm_atomic_u32 *flag = &dsm_space_control(space)->followers;
  dsm_fence_seq_cst(); /* either we see the flag, or the follower sees our record */
  if (DSM_UNLIKELY(dsm_load_relaxed_u32(flag)) && dsm_exchange_acq_rel_u32(flag, 0))
    dsm_followers_post(space);
}

/* Called by a follower before its last check for records. */
static inline void dsm_followers_rest(const dsm_space *space) {
  dsm_store_relaxed_u32(&dsm_space_control(space)->followers, DSM_FOLLOWERS_ASLEEP);
  dsm_fence_seq_cst();
}

static inline void dsm_followers_sleep(const dsm_space *space, uint32_t wait_us) {
  dsm_os_semaphore_wait(&dsm_space_control(space)->follower_semaphore, wait_us);
}

/* Wakes the thread that completes the work of consensus regions (node/applier.h). */
static inline void dsm_applier_wake(const dsm_space *space) {
  dsm_os_semaphore_post(&dsm_space_control(space)->applier_semaphore);
}

#endif
