/* Deletes a CASPaxos register from every acceptor (Rystsov 2018, section 3.1).
 *
 * Deletion first writes the empty value to all acceptors. Each proposer then increases its age and
 * moves its counter past the tombstone's ballot. The acceptors then reject lower ages, and finally
 * erase the register. No message in flight can restore an old value.
 */
#ifndef DSM_TESTING_CASPAXOS_DELETION_H
#define DSM_TESTING_CASPAXOS_DELETION_H

#include "../proto/paxos.h"

/* The lowest age that an acceptor admits from each proposer, for all registers. */
typedef struct dsm_paxos_fence {
  uint64_t age[DSM_PAXOS_NODES_MAX];
} dsm_paxos_fence;

void dsm_paxos_fence_init(dsm_paxos_fence *fence);
/* Returns false if the message predates a deletion. The caller drops it without a reply. */
bool dsm_paxos_fence_admits(const dsm_paxos_fence *fence, const dsm_paxos_message *message);
/* FENCE; `node` is the acceptor's own number. */
dsm_status dsm_paxos_fence_receive(dsm_paxos_fence *fence, uint32_t node,
                                   const dsm_paxos_message *message, dsm_paxos_outputs *outputs);

/* Handles FORGET, the proposer's part of a deletion. A proposer that joins later must start from
 * the highest counter of the existing ones. */
dsm_status dsm_proposer_identity_forget(dsm_proposer_identity *identity,
                                        const dsm_paxos_message *message,
                                        dsm_paxos_outputs *outputs);

enum { DSM_COLLECTOR_ATTEMPTS_MAX = 4 };

typedef enum dsm_collector_phase {
  DSM_COLLECTOR_TOMBSTONE,
  DSM_COLLECTOR_FORGETTING,
  DSM_COLLECTOR_FENCING,
  DSM_COLLECTOR_ERASING,
  DSM_COLLECTOR_ENDED,
} dsm_collector_phase;

/* Removes an empty register from every acceptor. All acceptors and proposers must respond. A
 * collector can safely be abandoned at any point. */
typedef struct dsm_collector {
  dsm_paxos_options options;
  dsm_round round;
  uint64_t proposers_left, acceptors, answered;
  uint64_t age; /* FENCING: of the proposer in turn */
  uint64_t wake_us;
  uint32_t attempt; /* TOMBSTONE: rounds that were refused */
  dsm_collector_phase phase;
} dsm_collector;

dsm_status dsm_collector_init(dsm_collector *collector, uint64_t key,
                              const dsm_paxos_config *config, uint64_t proposers,
                              const dsm_paxos_options *options);
void dsm_collector_begin(dsm_collector *collector, dsm_proposer_identity *identity, uint64_t now_us,
                         dsm_paxos_outputs *outputs);
/* The outcome is DSM_CHANGE_DONE, or DSM_CHANGE_REFUSED if the register holds a value or
 * DSM_COLLECTOR_ATTEMPTS_MAX rounds were refused. */
dsm_status dsm_collector_receive(dsm_collector *collector, dsm_proposer_identity *identity,
                                 const dsm_paxos_message *message, uint64_t now_us,
                                 dsm_paxos_outputs *outputs);
void dsm_collector_tick(dsm_collector *collector, dsm_proposer_identity *identity, uint64_t now_us,
                        dsm_paxos_outputs *outputs);

#endif
