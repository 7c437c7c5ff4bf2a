/* Making up the copy of a seat that has lost its place in a log: from the copy of another seat.
 *
 *   1 say from whom, which closes the copy to readers, and take the place that it has in the logs
 *   2 join every object of the other copy      3 go on in the logs as far as it is now      4 open
 *
 * The place is taken first, so that who writes meanwhile waits for the copy once a log is full, and
 * does not leave it behind again.
 *
 * Joining keeps what either side has that is newer (merge.h), so both sides of a partition can make
 * each other up. In between the copy shows states that never were, hence the closing. A log of its
 * own is made up from its seat, the ordered log from whoever is furthest. Links are looked at
 * before step 1 only: what has begun to arrive arrives.
 *
 * All of it happens under the seat's lock. Killed anywhere: whoever takes the lock next begins
 * again at step 2, from the same seats.
 */
#ifndef DSM_REPLICA_JOIN_H
#define DSM_REPLICA_JOIN_H

#include "group.h"

/* Makes the copy up if it has lost its place and somebody who has not can be reached. */
dsm_status dsm_join_if_lost(dsm_call *call, const dsm_group *group, unsigned seat);
/* Goes on with what has begun, or begins because objects were lost, perhaps of this copy. */
dsm_status dsm_join_again(dsm_call *call, const dsm_group *group, unsigned seat);

/* Has every copy made up from all others before it is read or changed: for a new group, whose
 * objects come back from a checkpoint. */
dsm_status dsm_join_all(dsm_call *call, const dsm_group *group);

#endif
