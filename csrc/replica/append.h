/* Appends a record to a log, after checking that every replica will be able to apply it.
 *
 * All functions except dsm_oplog_slowest need the log's lock. A kill leaves the complete record or
 * none. A payload without a record is found by the next writer of the slot (oplog.h).
 */
#ifndef DSM_REPLICA_APPEND_H
#define DSM_REPLICA_APPEND_H

#include "oplog.h"

/* The position up to which everybody who still follows the log has applied it, and who is there. */
dsm_status dsm_oplog_slowest(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail,
                             uint64_t *position, unsigned *who);
/* DSM_RETRY if the log is full. */
dsm_status dsm_oplog_has_space(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail);
/* Whether the record can become an object of every copy, and all nodes have memory for it; and for
 * so many bytes of values that are `waiting` for a decision. */
dsm_status dsm_op_acceptable(dsm_call *call, const dsm_group *group, uint64_t tail,
                             uint64_t waiting, const dsm_op *record);
/* Writes it, with a payload if it is long. */
dsm_status dsm_oplog_append(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail,
                            dsm_op *record);

#endif
