/* Repairing a replica while it is closed to readers.
 *
 *   1 record the sources, which closes the replica, and take over their places in the logs
 *   2 merge the keys in which the digests differ (difference.h)
 *   3 apply the logs as far as the sources have by now      4 open the replica
 *
 * The places are taken first, so that a writer waits for the replica when a log is full and does
 * not leave it behind again. In between the replica holds states that never existed, which is why
 * it is closed. A merge keeps the newer side (merge.h), so the two sides of a partition can repair
 * each other. Links are checked before step 1 only.
 *
 * A causal or sequential replica is repaired this way when it has lost its place in a log. An
 * eventual one stays open for that (anti_entropy.h), unless the log is its own. A replica of any
 * level is closed after the cluster has lost objects, and after a restore. Its digest is void then,
 * so step 2 visits every key.
 *
 * The seat's lock is held throughout. Killed anywhere: the next holder starts again at step 2.
 */
#ifndef DSM_REPLICA_JOIN_H
#define DSM_REPLICA_JOIN_H

#include "group.h"

/* The open, reachable seat that is furthest in the log; -1 if there is none. For anybody. */
dsm_status dsm_join_find_source(dsm_call *call, const dsm_group *group, unsigned replica,
                                unsigned log, int *source);
/* Repairs the replica if it has lost its place and a source can be reached. A `may_wait` caller
 * leaves it open while a digest is incomplete. */
dsm_status dsm_join_if_lost(dsm_call *call, const dsm_group *group, unsigned replica,
                            bool may_wait);
/* Goes on with what has begun, or begins because objects were lost, perhaps of this copy. */
dsm_status dsm_join_again(dsm_call *call, const dsm_group *group, unsigned replica);

/* Has every copy made up from all others before it is read or changed: for a new group, whose
 * objects come back from a checkpoint. */
dsm_status dsm_join_all(dsm_call *call, const dsm_group *group);

#endif
