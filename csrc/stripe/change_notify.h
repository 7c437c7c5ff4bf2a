/* Change notification: waits for a stripe to change without polling.
 *
 * A waiter sets its flag in the stripe's wake word (mem/listeners.h) and another in the lock's
 * `pending`, checks the object, and sleeps while the word is unchanged. A thread that unlocks the
 * stripe after a change or repair notifies only if `pending` says so, which is in a cache line that
 * it touches anyway. A notification only means "check again" (I-4).
 *
 *   I  `pending` is cleared before the word changes. An earlier waiter sees the word change, and a
 *      later one is notified by the next change
 *   I  a writer can be killed before it notifies, so sleeps are time-sliced
 *
 *   operation               caller      blocks           if killed
 *   dsm_change_notify_arm   any thread  no               leaves the flag: one spurious notification
 *   dsm_change_notify_wait  any thread  at most wait_us  leaves nothing
 *   dsm_change_notify       any thread  no               waiters check again after a time slice
 *
 * A waiter that sets its flag at the instant of an unlock may also be missed for one slice. Closing
 * that gap would need a fence in every put.
 */
#ifndef DSM_STRIPE_CHANGE_NOTIFY_H
#define DSM_STRIPE_CHANGE_NOTIFY_H

#include "../mem/space.h"

/* Registers a waiter and returns the value for dsm_change_notify_wait. Check the object
 * afterward. */
uint32_t dsm_change_notify_arm(dsm_space *space, uint32_t stripe);
/* Like dsm_change_notify_arm, with the waiter's flag for the wake word. */
uint32_t dsm_change_notify_arm_as(dsm_space *space, uint32_t stripe, uint32_t flag);
void dsm_change_notify_wait(dsm_space *space, uint32_t stripe, uint32_t armed, uint32_t wait_us);
void dsm_change_notify(dsm_space *space, uint32_t stripe);
/* Like dsm_change_notify, if only the keys with these bits (dsm_topic_key_bit) have changed. */
void dsm_change_notify_keys(dsm_space *space, uint32_t stripe, uint64_t key_bits);
/* Wakes all waiters after a death, so that each checks whether the dead process had blocked it. */
void dsm_change_notify_all(dsm_space *space);

#endif
