/* Appending a record to a log: what is looked at before, so that whatever is in a log can be
 * applied by every copy.
 *
 * The log's lock is held, but for dsm_oplog_slowest. Killed anywhere: the record is there or not; a
 * payload without a record is found by whoever fills the slot next (oplog.h).
 */
#ifndef DSM_REPLICA_APPEND_H
#define DSM_REPLICA_APPEND_H

#include "oplog.h"

/* The position up to which everybody who still follows the log has applied it, and who is there. */
dsm_status dsm_oplog_slowest(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail,
                             uint64_t *position, unsigned *who);
/* DSM_RETRY if the log is full. */
dsm_status dsm_oplog_has_room(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail);
/* Whether the record can become an object of every copy, and all nodes have memory for it; and for
 * so many bytes of values that are `waiting` for a decision. */
dsm_status dsm_op_acceptable(dsm_call *call, const dsm_group *group, uint64_t tail,
                             uint64_t waiting, const dsm_op *record);
/* Writes it, with a payload if it is long. */
dsm_status dsm_oplog_append(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail,
                            dsm_op *record);

#endif
