/* Change notification: waits for a stripe to change without polling.
 *
 * A waiter reads the stripe's notification word, sets a waiter flag in the lock's `pending`, checks
 * the object, and sleeps while the word is unchanged. A thread that unlocks the stripe after a
 * change or repair notifies only if the flag is set. The flag is in a cache line that it touches
 * anyway. A notification only means "check again", and says nothing about what changed (I-4).
 *
 *   I  the flag is cleared before the word changes. An earlier waiter sees the word change, and a
 *      later one is notified by the next change
 *   I  a waiter that sets the flag during an unlock can be missed, so sleeps are time-sliced
 *
 *   operation               caller      blocks           if killed
 *   dsm_change_notify_arm   any thread  no               leaves the flag: one spurious notification
 *   dsm_change_notify_wait  any thread  at most wait_us  leaves nothing
 *   dsm_change_notify       any thread  no               waiters check again after a time slice
 */
#ifndef DSM_STRIPE_CHANGE_NOTIFY_H
#define DSM_STRIPE_CHANGE_NOTIFY_H

#include "../mem/space.h"

/* Registers a waiter and returns the value for dsm_change_notify_wait. Check the object
 * afterward. */
uint32_t dsm_change_notify_arm(dsm_space *space, uint32_t stripe);
void dsm_change_notify_wait(dsm_space *space, uint32_t stripe, uint32_t armed, uint32_t wait_us);
void dsm_change_notify(dsm_space *space, uint32_t stripe);
/* Wakes all waiters after a death, so that each checks whether the dead process had blocked it. */
void dsm_change_notify_all(dsm_space *space);

#endif
