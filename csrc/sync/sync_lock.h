/* A lock that reports the death of its previous owner.
 *
 * The lock is one word: thread (32) | abandoned (1) | party (31). It is free if the word is 0, or
 * if the abandoned bit is set, in which case the word identifies the dead owner. Acquiring and
 * releasing are one exchange each, and do not use the record's mutex. Only the owner accesses the
 * depth of a reentrant lock. Concurrent operations are resolved as follows:
 *
 *   take     one contender wins the compare-exchange
 *   release  exchanges only the word that it has read
 *   reap     marks the word only if it is unchanged since it was read
 *
 * If a thread exits while it holds the lock and its process lives on, the lock stays held, as with
 * threading.Lock.
 *
 * It is not a robust pthread mutex, because it must allow a release by another thread, report its
 * holder, and be recoverable by any process.
 */
#ifndef DSM_SYNC_SYNC_LOCK_H
#define DSM_SYNC_SYNC_LOCK_H

#include "sync.h"

#define DSM_SYNC_LOCK_REENTRANT 0u /* setting */

typedef struct dsm_sync_holder {
  dsm_sync_party party; /* 0: no holder */
  uint32_t thread;
  dsm_os_process process; /* pid 0 if the holder's slot has been reused */
} dsm_sync_holder;

/* Returns DSM_RETRY if the lock is held. Sets *died if the previous owner's death freed it, and
 * *died_pid to that owner's pid or 0. */
dsm_status dsm_sync_lock_try(dsm_call *call, const dsm_sync *sync, uint32_t thread, bool *died,
                             uint32_t *died_pid);
/* Spins for a few microseconds, and returns true if a holder in another process released the lock.
 * This is cheaper than sleeping and making the holder wake the caller. */
bool dsm_sync_lock_spin(const dsm_space *space, const dsm_sync *sync);
/* Releases the lock and wakes the next waiter. Unless the lock is reentrant, any thread of the
 * holding process may call this. Can fail with DSM_NOT_OWNER. */
dsm_status dsm_sync_lock_release(dsm_call *call, const dsm_sync *sync, uint32_t thread);
/* Whether this thread owns it. */
bool dsm_sync_lock_is_owned(const dsm_space *space, const dsm_sync *sync, uint32_t thread);
/* Reads the current holder. The result may be stale. */
void dsm_sync_lock_holder(const dsm_space *space, const dsm_sync *sync, dsm_sync_holder *out);
/* The owner's recursion depth, for releasing the lock fully and restoring it later. Owner only. */
uint32_t dsm_sync_lock_depth(const dsm_sync *sync);
void dsm_sync_lock_depth_set(const dsm_sync *sync, uint32_t depth);

/* Whether the lock is held, or has a death to report that is still remembered. */
bool dsm__sync_lock_keeps(const dsm_space *space, const dsm_sync_shm *record);

#endif
