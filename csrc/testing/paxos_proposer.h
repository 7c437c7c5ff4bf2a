/* The proposer and learner of a single decree, built on the round of proto/paxos.h. */
#ifndef DSM_TESTING_PAXOS_PROPOSER_H
#define DSM_TESTING_PAXOS_PROPOSER_H

#include "../proto/paxos.h"

typedef struct dsm_proposer {
  dsm_paxos_options options;
  dsm_round round;
  dsm_paxos_value wanted, chosen; /* `chosen.present` once known */
  uint64_t wake_us;               /* next resend, or the end of a backoff */
  uint64_t learners;
  uint32_t attempt;
} dsm_proposer;

/* A single decree. The proposer sends the chosen value to `learners`. */
dsm_status dsm_proposer_init(dsm_proposer *proposer, uint64_t key, const dsm_paxos_config *config,
                             uint64_t learners, const dsm_paxos_options *options);
dsm_status dsm_proposer_propose(dsm_proposer *proposer, dsm_proposer_identity *identity,
                                const dsm_paxos_value *value, uint64_t now_us,
                                dsm_paxos_outputs *outputs);
dsm_status dsm_proposer_receive(dsm_proposer *proposer, dsm_proposer_identity *identity,
                                const dsm_paxos_message *message, uint64_t now_us,
                                dsm_paxos_outputs *outputs);
void dsm_proposer_tick(dsm_proposer *proposer, dsm_proposer_identity *identity, uint64_t now_us,
                       dsm_paxos_outputs *outputs);

#endif
