/* Repairs a replica while it is closed to readers.
 *
 *   1  record the sources, which closes the replica, and adopt their log positions
 *   2  merge the keys in which the digests differ (difference.h)
 *   3  apply the logs up to the sources' current positions
 *   4  open the replica
 *
 * The positions are adopted first, so that a writer waits for the replica when a log is full and
 * does not leave it behind again. During the repair, the replica holds states that never existed,
 * which is why it is closed. A merge retains the newer side (merge.h), so the two sides of a
 * partition can repair each other. Links are checked only before step 1.
 *
 * A causal or sequential replica is repaired this way when it has lost its position in a log. An
 * eventual replica stays open in that case (anti_entropy.h), unless the log is its own. A replica
 * of any level is closed after the cluster has lost objects, and after a restore. Its digest is
 * then invalid, so step 2 visits every key.
 *
 * A repair that runs out of memory leaves the replica closed, and gives up the positions again. The
 * logs then continue without it, so that deletes can free the memory for the next attempt.
 *
 * The replica's lock is held throughout. After a kill, the next holder restarts at step 2.
 */
#ifndef DSM_REPLICA_JOIN_H
#define DSM_REPLICA_JOIN_H

#include "group.h"

/* Finds the open, reachable replica that is furthest ahead in the log, or -1. Needs no lock. */
dsm_status dsm_join_find_source(dsm_call *call, const dsm_group *group, unsigned replica,
                                unsigned log, int *source);
/* Repairs the replica if it has lost its log position and a source is reachable. With `may_wait`,
 * the replica stays open while a digest is incomplete. */
dsm_status dsm_join_if_lost(dsm_call *call, const dsm_group *group, unsigned replica,
                            bool may_wait);
/* Continues an interrupted repair, or starts one because this replica may have lost objects. */
dsm_status dsm_join_again(dsm_call *call, const dsm_group *group, unsigned replica);

/* Forces every replica to be resynchronized from all others before its next use. This is for a new
 * group whose objects are restored from a checkpoint. */
dsm_status dsm_join_all(dsm_call *call, const dsm_group *group);

#endif
