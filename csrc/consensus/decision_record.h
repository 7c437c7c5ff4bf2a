/* The record in which two-phase commit decides. All members of a region share it.
 *
 * Each member has two buffers. A coordinator fills the one that is not in use, then points the
 * region's `decision` word at it by compare-and-swap. That swap is the decision. No lock is taken,
 * so a coordinator that is stopped or killed at any point blocks no other one.
 *
 *   I  the word names the step, the member and the buffer, and the buffer's checksum covers the
 *      word
 */
#ifndef DSM_CONSENSUS_DECISION_RECORD_H
#define DSM_CONSENSUS_DECISION_RECORD_H

#include "steps.h"

typedef struct dsm_decision {
  dsm_step step;
  /* The deciding transaction: step number << 19 | serial << 3 | coordinator. */
  uint64_t transaction;
} dsm_decision;

/* Reads the record and its version. False if it is empty or corrupt; it can still be replaced. */
bool dsm_decision_read(const dsm_member *member, dsm_decision *out, uint64_t *version);
/* Replaces the record. False if it no longer has that version. */
bool dsm_decision_replace(dsm_member *member, const dsm_decision *decision, uint64_t version);

#endif
