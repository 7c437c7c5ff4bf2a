/* Outcomes: what came of a record, kept for a writer who cannot tell by himself.
 *
 * A log goes round in a millisecond, faster than a writer who had to wait may wake. Nobody waits
 * for him: who needs the slot sets the outcome aside, as a payload under the record's stamp.
 *
 *   I  it is in the slot while that is `awaited`; it is set aside before that ends
 *   I  of the writer and who sets it aside, the second to end `awaited` removes the payload
 *
 * A writer who is killed before he was told leaves some bytes.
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
