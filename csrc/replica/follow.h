/* Takes a replica's lock, and makes the replica follow the logs.
 *
 *   I  a replica that a log has left behind has lost its position there. It applies nothing more
 *      from that log until it is resynchronized from another replica (join.h, anti_entropy.h)
 *
 * Blocks for the replica's lock, at most call->wait_ms, and for stripes. Killed anywhere: the next
 * holder of the lock continues.
 */
#ifndef DSM_REPLICA_FOLLOW_H
#define DSM_REPLICA_FOLLOW_H

#include "apply.h"

/* Takes the replica's lock, and continues any resynchronization that was started. */
dsm_status dsm_replica_lock(dsm_call *call, const dsm_group *group, unsigned replica);
void dsm_replica_unlock(const dsm_group *group, unsigned replica);

/* Applies all available records, and resynchronizes the replica if it has lost its log position.
 * The first function needs the lock. The second takes and releases it. */
dsm_status dsm_replica_follow_locked(dsm_call *call, const dsm_group *group, unsigned replica,
                                     dsm_follow *self);
dsm_status dsm_replica_follow(dsm_call *call, const dsm_group *group, unsigned replica,
                              dsm_follow *self);

/* Whether every replica covers the vector clock. Over clean links, it first applies a few short
 * records to a replica that lacks them. It never waits. */
bool dsm_replicas_deliver(dsm_space *space, const dsm_group *group, const uint64_t *clock);

#endif
