/* CASPaxos: registers that are changed by functions, without a log or a leader.
 *
 * Source: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018), sections 2.2
 * (register) and 2.2.1 (one-round path).
 *
 * The caller computes a change from the value with the highest ballot in a prepare quorum
 * (`change_wanted`, then dsm_register_change). The change is done when an accept quorum has it. A
 * read is a change that returns its input. A change is applied at most once: after an ACCEPT was
 * sent, the next round first determines its outcome, or reports DSM_CHANGE_UNKNOWN.
 */
#ifndef DSM_PROTO_CASPAXOS_H
#define DSM_PROTO_CASPAXOS_H

#include "paxos.h"

typedef struct dsm_register {
  dsm_paxos_options options;
  dsm_round round; /* `round.value` is the register's state when a change is wanted or done */
  /* The first and the latest ballot under which the running change was sent. */
  dsm_ballot first_tried, last_tried;
  uint64_t wake_us; /* next resend, or the end of a backoff */
  uint64_t deadline_us;
  uint32_t attempt;
  bool busy;       /* a change is running */
  bool repeatable; /* the running change is idempotent */
  bool waiting;    /* for dsm_register_change */
  bool stable;     /* the last change carried a promise, so the next needs only one round */
} dsm_register;

dsm_status dsm_register_init(dsm_register *reg, uint64_t key, const dsm_paxos_config *config,
                             const dsm_paxos_options *options);
/* Returns DSM_RETRY during a change, which must finish with the quorums that it started with. */
dsm_status dsm_register_configure(dsm_register *reg, const dsm_paxos_config *config);
/* `repeatable` marks a read, or a function that checks its input. After a competing change it is
 * recomputed, instead of ending as unknown. */
dsm_status dsm_register_begin(dsm_register *reg, dsm_proposer_identity *identity, bool repeatable,
                              uint64_t now_us, uint64_t deadline_us, dsm_paxos_outputs *outputs);
/* Supplies the new value: empty for a deletion, unchanged for a read. A function that rejects its
 * input also returns it unchanged, because only an accepted value is known to be current. */
dsm_status dsm_register_change(dsm_register *reg, dsm_proposer_identity *identity,
                               const dsm_paxos_value *value, uint64_t now_us,
                               dsm_paxos_outputs *outputs);
dsm_status dsm_register_receive(dsm_register *reg, dsm_proposer_identity *identity,
                                const dsm_paxos_message *message, uint64_t now_us,
                                dsm_paxos_outputs *outputs);
void dsm_register_tick(dsm_register *reg, dsm_proposer_identity *identity, uint64_t now_us,
                       dsm_paxos_outputs *outputs);

#endif
