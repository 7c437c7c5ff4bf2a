/* Taking a seat's lock, and making its replica follow the logs.
 *
 *   I  a seat that a log has left behind has lost its place there. It applies nothing more from
 *      that log until it is resynchronized from another replica (join.h, anti_entropy.h)
 *
 * Blocks for the seat's lock, at most call->wait_ms, and for stripes. Killed anywhere: the next
 * holder of the lock continues.
 */
#ifndef DSM_REPLICA_FOLLOW_H
#define DSM_REPLICA_FOLLOW_H

#include "apply.h"

/* Takes the seat's lock, and goes on with making its copy up, if somebody has begun. */
dsm_status dsm_replica_lock(dsm_call *call, const dsm_group *group, unsigned replica);
void dsm_replica_unlock(const dsm_group *group, unsigned replica);

/* Applies what can be applied, and makes the copy up if it has lost its place. Needs the lock; the
 * second one takes and drops it. */
dsm_status dsm_replica_follow_locked(dsm_call *call, const dsm_group *group, unsigned replica,
                                     dsm_follow *self);
dsm_status dsm_replica_follow(dsm_call *call, const dsm_group *group, unsigned replica,
                              dsm_follow *self);

#endif
