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
 * seat, so step 3 waits for the link to that seat. If the return link is slow, step 4 is left to
 * the process that applies the record when it arrives, and dsm_submit_done reports completion.
 *
 * Waits at most call->wait_ms for the home replica's lock, and also waits for space in the log.
 */
#ifndef DSM_REPLICA_SUBMIT_H
#define DSM_REPLICA_SUBMIT_H

#include "log_space.h"

/* The record has operation, key, value with its spare parts, flags CONDITION and argument.
 *
 * DSM_OK: its home has applied it; *result is the version or, of an addition, the sum. DSM_RETRY:
 * with a stamp it is in the log, and dsm_submit_done will tell; else see dsm_request.
 * DSM_NOT_FOUND, DSM_VERSION_CONFLICT, DSM_WRONG_TYPE, DSM_OVERFLOW; DSM_UNREACHABLE, DSM_BEHIND,
 * DSM_LOCK_TIMEOUT: nothing was changed. */
dsm_status dsm_submit(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record,
                      uint64_t *result);

/* Goes on with a record that is in the log until the home has applied it, and tells what came of
 * it. DSM_RETRY: a link or a lock holds it back. DSM_BEHIND: nobody knows any more (outcome.h). */
dsm_status dsm_submit_done(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record,
                           uint64_t *result);

/* What a copy lacks to have all that is in the logs by now, as strong reads want it: a stamp for
 * each log, 0 where it lacks nothing. False if it lacks nothing at all. */
dsm_status dsm_ends(dsm_call *call, const dsm_group *group, unsigned replica, uint64_t *stamps,
                    bool *behind);
/* Has the copy apply records until it has what these stamps stand for: DSM_RETRY and *due_ns if a
 * link or a lock holds something back. */
dsm_status dsm_reach(dsm_call *call, const dsm_group *group, unsigned replica,
                     const uint64_t *stamps, uint64_t *due_ns);

#endif
