/* Appends a record to a log, after checking that every replica will be able to apply it.
 *
 * All functions except dsm_oplog_slowest need the log's lock. A kill leaves the complete record or
 * none. A payload without a record is found by the next writer of the slot (oplog.h).
 */
#ifndef DSM_REPLICA_APPEND_H
#define DSM_REPLICA_APPEND_H

#include "oplog.h"

/* Finds the slowest replica that still follows the log, and its position. */
dsm_status dsm_oplog_slowest(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail,
                             uint64_t *position, unsigned *slowest_replica);
/* DSM_RETRY if the log is full. */
dsm_status dsm_oplog_has_space(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail);
/* Checks that the record can become an object in every replica. All nodes must have memory for it
 * and for the `waiting` bytes of values that are not decided yet. */
dsm_status dsm_op_acceptable(dsm_call *call, const dsm_group *group, uint64_t tail,
                             uint64_t waiting, const dsm_op *record);
/* Appends the record. A long record is stored with a payload. */
dsm_status dsm_oplog_append(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail,
                            dsm_op *record);

#endif
