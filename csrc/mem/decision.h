/* Decision records: atomic changes across several stripes.
 *
 * A transaction lists the words to store in the log of a decision record, stripe by stripe. It arms
 * each stripe's intent with the location of that stripe's part of the log, the locator of the
 * record's decision word, and the transaction number. Storing that number in the decision word is
 * the commit point. A kill before it changes nothing. After it, the process that repairs a stripe
 * applies that stripe's part, independently of the others and in any order.
 *
 *   I  the committer holds the record's lock until every intent that names the record is cleared,
 *      so the log and the decision are not reused earlier. If it dies, transaction/commit_slot.c
 *      visits those stripes
 *   I  a record's transaction numbers increase and are never reused
 *   I  the intent holds a checksum of its log entries, and has a checksum of its own (I-10)
 *
 *   operation            needs                       may be killed
 *   dsm_decision_arm     record and stripe's lock    anywhere; undecided, so nothing is applied
 *   dsm_decision_make    record, all stripes' locks  before: nothing is applied; after: everything
 *   dsm_decision_apply   stripe's lock               anywhere; the next holder repeats all stores
 *   dsm_decision_replay  stripe's lock               anywhere; as above
 */
#ifndef DSM_MEM_DECISION_H
#define DSM_MEM_DECISION_H

#include "intent.h"

/* The part of a record's log that belongs to one stripe. */
typedef struct dsm_decision_part {
  uint32_t record, stripe;
  uint64_t first, count; /* entries of the record's log */
} dsm_decision_part;

#define DSM_DECISION_ENTRIES_MAX ((uint64_t)DSM_PENDING_EXTENTS_MAX * DSM_PENDING_EXTENT_ENTRIES)

static inline bool dsm_decision_refers(const dsm_intent_shm *intent) {
  return dsm_load_relaxed_u64(&intent->count) >> 32 == 1;
}

/* Initializes the decision records of a new cluster. */
dsm_status dsm_decision_init(const dsm_space *space);
/* Reads a sealed word of a decision record. Returns DSM_CORRUPT if its check fails. */
dsm_status dsm_decision_word(dsm_call *call, const dsm_atomic_u64 *word, uint64_t *value);

void dsm_decision_arm(dsm_call *call, const dsm_decision_part *part, uint64_t number);
void dsm_decision_make(dsm_call *call, uint32_t record, uint64_t number);
/* Stores the words of one stripe and clears its intent. */
void dsm_decision_apply(dsm_call *call, const dsm_decision_part *part);

/* The part of dsm_intent_replay that handles an intent that refers to a decision. */
dsm_status dsm_decision_replay(dsm_call *call, dsm_intent_shm *intent, uint64_t salt);

/* True while a transaction has armed the stripe. A reader that must not mix old and new state has
 * to wait. The caller's next version comparison detects a stale answer. */
static inline bool dsm_decision_passing(const dsm_space *space, uint32_t stripe) {
  const dsm_intent_shm *intent = dsm_space_intent(space, stripe);
  return dsm_load_acquire_u64(&intent->armed) != 0 && dsm_decision_refers(intent);
}

#endif
