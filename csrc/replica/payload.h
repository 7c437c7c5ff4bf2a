/* Payloads: the sums, key and value of a record, when they are too long for its slot (oplog.h).
 *
 * A payload is a numbered object in the group's hidden region. The slot holds that number from
 * before the payload is stored until the slot is reused. The payload is removed once every replica
 * has applied the record.
 */
#ifndef DSM_REPLICA_PAYLOAD_H
#define DSM_REPLICA_PAYLOAD_H

#include "../object/read.h"
#include "../object/decide.h"
#include "../object/write.h"
#include "oplog.h"

dsm_status dsm_payload_put(dsm_call *call, const dsm_group *group, const dsm_op *record);
/* Completes a record that was read from a slot. *held is to be given to dsm_payload_release.
 * DSM_NOT_FOUND: it was removed, or is lost. */
typedef struct dsm_payload {
  dsm_read read;
  uint8_t *copy; /* allocated, or NULL: it is looked at where it lies */
} dsm_payload;
dsm_status dsm_payload_get(dsm_call *call, const dsm_group *group, dsm_op *record,
                           dsm_payload *held);
void dsm_payload_release(dsm_call *call, dsm_payload *held);
/* How long it is; 0 if it is not there. */
uint64_t dsm_payload_bytes(dsm_call *call, const dsm_group *group, uint64_t number);
/* Removes it, if it is there. */
dsm_status dsm_payload_drop(dsm_call *call, const dsm_group *group, uint64_t number);

#endif
