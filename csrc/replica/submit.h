/* Submits a change of a replicated region to the log and to the home replica.
 *
 *   1 take the home replica's lock
 *   2 read what the record depends on (the records that the home has seen, and sums)
 *   3 append the record
 *   4 apply it to the home replica
 *   5 release the lock and wake the followers
 *
 * A kill before step 3 completes leaves nothing. After that the change is committed, and the next
 * process that applies records finishes it. At the sequential level the log is at the group's first
 * replica, so step 3 waits for the link to that replica. If the return link is slow, step 4 is left
 * to the process that applies the record when it arrives, and dsm_submit_done reports completion.
 *
 * Waits at most call->wait_ms for the home replica's lock, and also waits for space in the log.
 */
#ifndef DSM_REPLICA_SUBMIT_H
#define DSM_REPLICA_SUBMIT_H

#include "log_space.h"

/* The caller sets the record's operation, key, value with spare parts, argument and, if needed, the
 * CONDITION flag.
 *
 * On DSM_OK, the home has applied the record, and *result is the version or, for an addition, the
 * sum. On DSM_RETRY, a record with a timestamp is in the log, and dsm_submit_done reports its
 * outcome. For one without a timestamp, see dsm_request. Nothing was changed on DSM_NOT_FOUND,
 * DSM_VERSION_CONFLICT, DSM_WRONG_TYPE, DSM_OVERFLOW, DSM_UNREACHABLE, DSM_BEHIND or
 * DSM_LOCK_TIMEOUT.
 */
dsm_status dsm_submit(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record,
                      uint64_t *result);

/* Continues until the home has applied a record that is in the log, and returns its outcome.
 * Returns DSM_RETRY if a link or a lock delays it, or DSM_BEHIND if the outcome is lost
 * (outcome.h). */
dsm_status dsm_submit_done(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record,
                           uint64_t *result);

/* For strong reads: finds the timestamp per log that the replica must reach to be current, or 0
 * where it is current. Sets *behind if it lacks any record or needs a repair. */
dsm_status dsm_ends(dsm_call *call, const dsm_group *group, unsigned replica, uint64_t *stamps,
                    bool *behind);
/* Applies records until the replica has reached `stamps`. Returns DSM_RETRY and sets *due_ns if a
 * link or a lock delays that. */
dsm_status dsm_reach(dsm_call *call, const dsm_group *group, unsigned replica,
                     const uint64_t *stamps, uint64_t *due_ns);

#endif
