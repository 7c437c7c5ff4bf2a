/* Reading and swapping the decision of two-phase commit. */
#include "decision_record.h"

#define DATA_WORDS (DSM_DECISION_WORDS - 1) /* the last word is the checksum */
#define REPLICA_MASK 7u
#define SECOND_BUFFER 8u
#define NUMBER_SHIFT 4

_Static_assert(sizeof(dsm_decision) == DATA_WORDS * sizeof(uint64_t), "it fills a buffer");

static dsm_atomic_u64 *decision_word(const dsm_member *member) {
  return &dsm_consensus_state(&member->group, 0)->decision;
}

static dsm_atomic_u64 *buffer_of(const dsm_member *member, uint64_t version) {
  unsigned replica = (version & REPLICA_MASK) % member->group.replica_count;
  return dsm_consensus_state(&member->group, replica)->decisions[(version & SECOND_BUFFER) != 0];
}

bool dsm_decision_read(const dsm_member *member, dsm_decision *out, uint64_t *version) {
  uint64_t words[DSM_DECISION_WORDS];
  do {
    *version = dsm_load_acquire_u64(decision_word(member));
    const dsm_atomic_u64 *buffer = buffer_of(member, *version);
    for (unsigned i = 0; i < DSM_DECISION_WORDS; i++) words[i] = dsm_load_acquire_u64(&buffer[i]);
  } while (*version != dsm_load_acquire_u64(decision_word(member)));
  memcpy(out, words, sizeof *out);
  return *version && words[DATA_WORDS] == dsm_hash64(out, sizeof *out, *version);
}

bool dsm_decision_replace(dsm_member *member, const dsm_decision *decision, uint64_t version) {
  uint64_t words[DSM_DECISION_WORDS];
  uint64_t next =
      decision->step.number << NUMBER_SHIFT | (~version & SECOND_BUFFER) | member->replica;
  memcpy(words, decision, sizeof *decision);
  words[DATA_WORDS] = dsm_hash64(decision, sizeof *decision, next);
  dsm_atomic_u64 *buffer = buffer_of(member, next);
  for (unsigned i = 0; i < DSM_DECISION_WORDS; i++) dsm_store_release_u64(&buffer[i], words[i]);
  return dsm_cas_acq_rel_u64(decision_word(member), &version, next);
}
