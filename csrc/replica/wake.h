/* Waking who applies records to the copies of others (node/follower.h).
 *
 * One word of the control segment, on which the followers of all nodes sleep. Who writes a record
 * looks at it, and wakes one of them only if somebody sleeps and nobody is on the way: a follower
 * that is at work finds the record by itself. A wake can be lost with who was woken, so followers
 * sleep in slices.
 */
#ifndef DSM_REPLICA_WAKE_H
#define DSM_REPLICA_WAKE_H

#include "../mem/space.h"

#define DSM_FOLLOWERS_ASLEEP 1u

static inline void dsm_followers_wake(const dsm_space *space) {
  dsm_atomic_u32 *word = &dsm_space_control(space)->followers;
  dsm_fence_seq_cst(); /* either we see that it sleeps, or it sees our record */
  uint32_t value = dsm_load_relaxed_u32(word);
  if (DSM_LIKELY(!(value & DSM_FOLLOWERS_ASLEEP)) ||
      !dsm_cas_acq_rel_u32(word, &value, (value + 2) & ~DSM_FOLLOWERS_ASLEEP))
    return;
  dsm_os_word_wake(word, 1);
}

/* Before the last look: what to pass to the sleep. */
static inline uint32_t dsm_followers_rest(const dsm_space *space) {
  uint32_t value =
      dsm_fetch_or_acq_rel_u32(&dsm_space_control(space)->followers, DSM_FOLLOWERS_ASLEEP);
  dsm_fence_seq_cst();
  return value | DSM_FOLLOWERS_ASLEEP;
}

#endif
