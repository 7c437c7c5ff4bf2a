/* Outcomes: the result of a record, stored for a writer that cannot compute it itself.
 *
 * A log can wrap around in a millisecond, before a waiting writer wakes. No process waits for that
 * writer. A process that needs the slot moves the outcome to a payload named by the record's stamp.
 *
 *   I  the outcome is in the slot while `awaited` is set, and is moved before `awaited` is cleared
 *   I  of the writer and the mover, the second to clear `awaited` removes the payload
 *
 * A writer that is killed before it has read its outcome leaves one small payload.
 */
#ifndef DSM_REPLICA_OUTCOME_H
#define DSM_REPLICA_OUTCOME_H

#include "oplog.h"

/* The two words of a slot. */
typedef struct dsm_outcome {
  uint64_t said, result;
} dsm_outcome;

/* For the writer, wherever they are. DSM_BEHIND: they are lost, or had found no room. */
dsm_status dsm_outcome_find(dsm_call *call, const dsm_group *group, const dsm_op *record,
                            dsm_outcome *out);
/* The same of a record of the ordered log that was applied: its status, and one value. */
dsm_status dsm_outcome_get(dsm_call *call, const dsm_group *group, const dsm_op *record,
                           dsm_status *outcome, uint64_t *result);
/* By who applies it. */
void dsm_outcome_set(const dsm_group *group, const dsm_op *record, dsm_status outcome,
                     uint64_t result);
/* The writer will not ask again. */
void dsm_outcome_forget(dsm_space *space, const dsm_group *group, const dsm_op *record);

/* Frees the next slot of its outcome and its payload. The log's lock is held. */
dsm_status dsm_slot_vacate(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail);

#endif
