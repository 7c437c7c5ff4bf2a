/* Outcomes: the result of a record, stored for a writer that cannot compute it itself.
 *
 * A log can wrap around in a millisecond, before a waiting writer wakes. No process waits for that
 * writer. A process that needs the slot moves the outcome to a payload named by the record's
 * timestamp.
 *
 *   I  the outcome is in the slot while `awaited` is set, and is moved before `awaited` is cleared
 *   I  of the writer and the mover, the second to clear `awaited` removes the payload
 *
 * A writer that is killed before it has read its outcome leaves one small payload.
 */
#ifndef DSM_REPLICA_OUTCOME_H
#define DSM_REPLICA_OUTCOME_H

#include "oplog.h"

/* The two outcome words of a slot. */
typedef struct dsm_outcome {
  uint64_t outcome, result;
} dsm_outcome;

/* For the writer: finds the outcome in the slot or in a payload. Returns DSM_BEHIND if it was lost,
 * or if there was no space to move it. */
dsm_status dsm_outcome_find(dsm_call *call, const dsm_group *group, const dsm_op *record,
                            dsm_outcome *out);
/* Returns the status and result of an applied record of the ordered log, as dsm_outcome_find
 * does. */
dsm_status dsm_outcome_get(dsm_call *call, const dsm_group *group, const dsm_op *record,
                           dsm_status *outcome, uint64_t *result);
/* Stores the outcome. The thread that applies the record calls this. */
void dsm_outcome_set(const dsm_group *group, const dsm_op *record, dsm_status outcome,
                     uint64_t result);
/* Declares that the writer no longer needs the outcome. */
void dsm_outcome_forget(dsm_space *space, const dsm_group *group, const dsm_op *record);

/* Clears the outcome and the payload out of the next slot. The log's lock must be held. */
dsm_status dsm_slot_vacate(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail);

#endif
