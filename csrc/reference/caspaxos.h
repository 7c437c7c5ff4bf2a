/* CASPaxos: registers that are changed by functions, without a log or a leader.
 *
 * Source: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018), sections 2.2
 * (register), 2.2.1 (one-round path), 2.3 (membership) and 3.1 (deletion).
 *
 * The caller computes a change from the value with the highest ballot in a prepare quorum
 * (`change_wanted`, then ref_register_change). The change is done when an accept quorum has it. A
 * read is a change that returns its input. A change is applied at most once: after an ACCEPT was
 * sent, the next round first determines its outcome, or reports REF_CHANGE_UNKNOWN.
 *
 * Deletion first writes the empty value to all acceptors. Each proposer then increases its age and
 * moves its counter past the tombstone's ballot. The acceptors then reject lower ages, and finally
 * erase the register. No message in flight can restore an old value.
 */
#ifndef DSM_REFERENCE_CASPAXOS_H
#define DSM_REFERENCE_CASPAXOS_H

#include "paxos.h"

typedef struct ref_register {
  ref_paxos_options options;
  ref_round round; /* `round.value` is the register's state when a change is wanted or done */
  /* The first and the latest ballot under which the running change was sent. */
  ref_ballot first_tried, last_tried;
  uint64_t wake_us; /* next resend, or the end of a backoff */
  uint64_t deadline_us;
  uint32_t attempt;
  bool busy;       /* a change is running */
  bool repeatable; /* the running change is idempotent */
  bool waiting;    /* for ref_register_change */
  bool stable;     /* the last change carried a promise, so the next needs only one round */
} ref_register;

dsm_status ref_register_init(ref_register *reg, uint64_t key, const ref_paxos_config *config,
                             const ref_paxos_options *options);
/* Returns DSM_RETRY during a change, which must finish with the quorums that it started with. */
dsm_status ref_register_configure(ref_register *reg, const ref_paxos_config *config);
/* `repeatable` marks a read, or a function that checks its input. After a competing change it is
 * recomputed, instead of ending as unknown. */
dsm_status ref_register_begin(ref_register *reg, ref_proposer_identity *identity, bool repeatable,
                              uint64_t now_us, uint64_t deadline_us, ref_paxos_outputs *outputs);
/* Supplies the new value: empty for a deletion, unchanged for a read. A function that rejects its
 * input also returns it unchanged, because only an accepted value is known to be current. */
dsm_status ref_register_change(ref_register *reg, ref_proposer_identity *identity,
                               const ref_paxos_value *value, uint64_t now_us,
                               ref_paxos_outputs *outputs);
dsm_status ref_register_receive(ref_register *reg, ref_proposer_identity *identity,
                                const ref_paxos_message *message, uint64_t now_us,
                                ref_paxos_outputs *outputs);
void ref_register_tick(ref_register *reg, ref_proposer_identity *identity, uint64_t now_us,
                       ref_paxos_outputs *outputs);

/* The lowest age that an acceptor admits from each proposer, for all registers. */
typedef struct ref_fence {
  uint64_t age[REF_PAXOS_NODES_MAX];
} ref_fence;

void ref_fence_init(ref_fence *fence);
/* Returns false if the message predates a deletion. The caller drops it without a reply. */
bool ref_fence_admits(const ref_fence *fence, const ref_paxos_message *message);
/* FENCE; `node` is the acceptor's own number. */
dsm_status ref_fence_receive(ref_fence *fence, uint32_t node, const ref_paxos_message *message,
                             ref_paxos_outputs *outputs);

/* Handles FORGET, the proposer's part of a deletion. A proposer that joins later must start from
 * the highest counter of the existing ones. */
dsm_status ref_proposer_identity_forget(ref_proposer_identity *identity,
                                        const ref_paxos_message *message,
                                        ref_paxos_outputs *outputs);

enum { REF_COLLECTOR_ATTEMPTS_MAX = 4 };

typedef enum ref_collector_phase {
  REF_COLLECTOR_TOMBSTONE,
  REF_COLLECTOR_FORGETTING,
  REF_COLLECTOR_FENCING,
  REF_COLLECTOR_ERASING,
  REF_COLLECTOR_ENDED,
} ref_collector_phase;

/* Removes an empty register from every acceptor. All acceptors and proposers must respond. A
 * collector can safely be abandoned at any point. */
typedef struct ref_collector {
  ref_paxos_options options;
  ref_round round;
  uint64_t proposers_left, acceptors, answered;
  uint64_t age; /* FENCING: of the proposer in turn */
  uint64_t wake_us;
  uint32_t attempt; /* TOMBSTONE: rounds that were refused */
  ref_collector_phase phase;
} ref_collector;

dsm_status ref_collector_init(ref_collector *collector, uint64_t key,
                              const ref_paxos_config *config, uint64_t proposers,
                              const ref_paxos_options *options);
void ref_collector_begin(ref_collector *collector, ref_proposer_identity *identity, uint64_t now_us,
                         ref_paxos_outputs *outputs);
/* The outcome is REF_CHANGE_DONE, or REF_CHANGE_REFUSED if the register holds a value or
 * REF_COLLECTOR_ATTEMPTS_MAX rounds were refused. */
dsm_status ref_collector_receive(ref_collector *collector, ref_proposer_identity *identity,
                                 const ref_paxos_message *message, uint64_t now_us,
                                 ref_paxos_outputs *outputs);
void ref_collector_tick(ref_collector *collector, ref_proposer_identity *identity, uint64_t now_us,
                        ref_paxos_outputs *outputs);

/* A membership change is a list of configs. Each is installed at every proposer before the next.
 * After a step with `rescan`, every register must be read once. */
enum { REF_MEMBER_STEPS_MAX = 2 };

typedef struct ref_member_step {
  ref_paxos_config config;
  bool rescan;
} ref_member_step;

/* `nodes` is the current set of acceptors. Both return the number of steps. The result is 0 if
 * `node` is already a member (expand), or is not a member or the only one (shrink). */
uint32_t ref_members_expand(uint64_t nodes, uint32_t node,
                            ref_member_step steps[REF_MEMBER_STEPS_MAX]);
uint32_t ref_members_shrink(uint64_t nodes, uint32_t node,
                            ref_member_step steps[REF_MEMBER_STEPS_MAX]);

#endif
