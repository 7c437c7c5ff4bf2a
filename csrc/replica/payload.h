/* Payloads: the sums, key and value of a record, when they are too long for its slot (oplog.h).
 *
 * A payload is a numbered object in the group's hidden region. The slot holds that number from
 * before the payload is stored until the slot is reused. The payload is removed once every replica
 * that follows the log has passed the record (apply.c, log_space.h).
 */
#ifndef DSM_REPLICA_PAYLOAD_H
#define DSM_REPLICA_PAYLOAD_H

#include "../object/read.h"
#include "../object/decide.h"
#include "../object/write.h"
#include "oplog.h"

dsm_status dsm_payload_put(dsm_call *call, const dsm_group *group, const dsm_op *record);
/* Like dsm_payload_put, for a payload that a delete needs. It may use the arenas' reserve. */
dsm_status dsm_payload_put_in_reserve(dsm_call *call, const dsm_group *group, const dsm_op *record);
/* dsm_payload_get completes a record that was read from a slot. Pass *held to dsm_payload_release
 * afterward. Returns DSM_NOT_FOUND if the payload was removed or lost. */
typedef struct dsm_payload {
  dsm_read read;
  uint8_t *copy; /* an allocated copy, or NULL if the payload is read in place */
} dsm_payload;
dsm_status dsm_payload_get(dsm_call *call, const dsm_group *group, dsm_op *record,
                           dsm_payload *held);
void dsm_payload_release(dsm_call *call, dsm_payload *held);
/* The payload's length, or 0 if it does not exist. */
uint64_t dsm_payload_bytes(dsm_call *call, const dsm_group *group, uint64_t number);
/* Removes the payload, if it exists. */
dsm_status dsm_payload_drop(dsm_call *call, const dsm_group *group, uint64_t number);

#endif
