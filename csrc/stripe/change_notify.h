/* Change notification: waiting for a change of a stripe without polling.
 *
 * Who waits notes the stripe's notification word, says in the lock's `pending` that somebody waits,
 * looks at the object, and sleeps while the word stays the same. Who drops the stripe's lock, after
 * a change or a repair, sees the mark in the line that it touches anyway, and only then notifies.
 * That tells when to look, never what happened (I-4).
 *
 *   I  the mark is taken back before the word moves: whoever marks later is notified by the next
 *      change, whoever marked earlier sees the word move
 *   I  who marks at the very moment of a drop can be missed, so sleeps are sliced
 *
 * operation               by          blocks           killed
 * dsm_change_notify_arm   any thread  no               leaves a mark: one notification too many
 * dsm_change_notify_wait  any thread  at most wait_us  leaves nothing
 * dsm_change_notify       any thread  no               waiters look by themselves after a slice
 */
#ifndef DSM_STRIPE_CHANGE_NOTIFY_H
#define DSM_STRIPE_CHANGE_NOTIFY_H

#include "../mem/space.h"

/* Announces a waiter; what it returns is what dsm_change_notify_wait compares. Look at the object
 * after. */
uint32_t dsm_change_notify_arm(dsm_space *space, uint32_t stripe);
void dsm_change_notify_wait(dsm_space *space, uint32_t stripe, uint32_t armed, uint32_t wait_us);
void dsm_change_notify(dsm_space *space, uint32_t stripe);
/* After a death: whoever waits for anything looks whether the dead one had it. */
void dsm_change_notify_all(dsm_space *space);

#endif
