/* The decision word of non-blocking two-phase commit: 64 bits that any process may swap once.
 *
 * The upper 62 bits hold the transaction number and the lower two the outcome. The process that
 * starts the transaction opens the word. It is swapped exactly once from "none" to "committed" or
 * "aborted", and is only read afterwards. The first swap is the decision, whichever process made it
 * and whether or not that process survives. No participant therefore waits for a dead coordinator.
 *
 *   I  open and decide never run concurrently for one transaction, because the word is opened
 *      before PREPARE is sent
 *   I  any process may decide or read concurrently. Both are lock-free and may be killed anywhere
 *   I  a word that already serves a later transaction reports ABORTED for the earlier one. It is
 *      reused only after every participant has acknowledged a commit, so a participant that still
 *      asks did not commit
 */
#ifndef DSM_TESTING_LOGGED_DECISION_H
#define DSM_TESTING_LOGGED_DECISION_H

#include "../base/atomic.h"
#include "logged_commit.h"

#define DSM_DECISION_TRANSACTION_MAX ((UINT64_C(1) << 62) - 1)

static inline void dsm_logged_decision_open(dsm_atomic_u64 *word, uint64_t transaction) {
  dsm_store_release_u64(word, transaction << 2);
}

static inline dsm_logged_outcome dsm_logged_decision_read(const dsm_atomic_u64 *word,
                                                          uint64_t transaction) {
  uint64_t held = dsm_load_acquire_u64(word);
  if (held >> 2 != transaction) return DSM_LOGGED_OUTCOME_ABORTED;
  /* An invalid outcome means corruption, and aborting is the safe interpretation. */
  return (held & 3) <= DSM_LOGGED_OUTCOME_ABORTED ? (dsm_logged_outcome)(held & 3)
                                                  : DSM_LOGGED_OUTCOME_ABORTED;
}

/* Returns the word's resulting outcome, which may differ from `wanted`. */
static inline dsm_logged_outcome
dsm_logged_decision_decide(dsm_atomic_u64 *word, uint64_t transaction, dsm_logged_outcome wanted) {
  uint64_t expected = transaction << 2;
  if (dsm_cas_acq_rel_u64(word, &expected, transaction << 2 | (uint64_t)wanted)) return wanted;
  return dsm_logged_decision_read(word, transaction);
}

#endif
