/* Robust locks in the control segment. Each has an owner and is repaired before use (I-4).
 *
 *   operation      blocks                may be killed
 *   dsm_lock_take  spin, then ≤ wait_ms  anywhere; the next holder gets *must_repair
 *   dsm_lock_drop  no                    anywhere; as above
 *
 * An owner's death is recorded in `pending` before the mutex is marked consistent, and only
 * dsm_lock_repaired clears it. A repair that cannot finish now, because a stopped process holds
 * another lock that it needs, is thus left to the next holder. A failed repair quarantines the data
 * that the lock protects. The thread that took a lock must release it.
 *
 * They are robust pthread mutexes, because the kernel then reports a holder's death, even in the
 * instant between acquiring and recording the lock. A smaller futex word would need a live watcher.
 * In return, a mutex has no checksum, so a bit that flips while it is held may hang or crash the
 * holder. Safety never depends on the field `owner`.
 */
#ifndef DSM_MEM_LOCK_H
#define DSM_MEM_LOCK_H

#include "space.h"

/* Returns DSM_LOCK_TIMEOUT with the owner in call->fault, or DSM_CORRUPT if the lock is
 * quarantined. The lock is not held in either case. */
dsm_status dsm_lock_take(dsm_call *call, dsm_lock_shm *lock, bool *must_repair);
/* Like dsm_lock_take, but also takes a quarantined lock. For repairs. */
dsm_status dsm_lock_take_any(dsm_call *call, dsm_lock_shm *lock, bool *must_repair);
/* Records the outcome of a repair. The lock stays held. DSM_LOCK_TIMEOUT leaves the repair to the
 * next holder. */
void dsm_lock_repaired(dsm_lock_shm *lock, dsm_status outcome);
void dsm_lock_drop(dsm_lock_shm *lock);

#endif
