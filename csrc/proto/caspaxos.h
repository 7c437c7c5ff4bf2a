/* CASPaxos: replicated registers that are changed by functions, without a log or a leader.
 *
 * Source: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018). Section 2.2 describes
 * the register, and 2.2.1 the one-round path.
 *
 * The caller computes a change from the value with the highest ballot in a prepare quorum
 * (`change_wanted`, then dsm_register_change). The change is reported as done only after an accept
 * quorum has accepted it. A read is the identity change. A change is applied at most once: after an
 * ACCEPT was sent, the next round first determines its outcome. If that is impossible, the result
 * is DSM_CHANGE_UNKNOWN, never a guess.
 */
#ifndef DSM_PROTO_CASPAXOS_H
#define DSM_PROTO_CASPAXOS_H

#include "paxos.h"

typedef struct dsm_paxos_options {
  uint64_t resend_us;
  uint64_t backoff_us;
  uint64_t seed;
} dsm_paxos_options;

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
  bool waiting;    /* waiting for dsm_register_change */
  bool stable;     /* the last change carried a promise, so the next needs only one round */
} dsm_register;

/* `nodes` is the set of acceptors. */
void dsm_register_init(dsm_register *reg, uint64_t nodes, const dsm_paxos_options *options);
/* Set `repeatable` for a read, or for a function that checks the value that it changes. If another
 * proposer's change intervenes, such a change is recomputed instead of ending as unknown. */
dsm_status dsm_register_begin(dsm_register *reg, dsm_proposer_identity *identity, bool repeatable,
                              uint64_t now_us, uint64_t deadline_us, dsm_paxos_outputs *outputs);
/* Supplies the new value. A read or a function that declines to change must pass the unchanged
 * value, because only its acceptance proves that the value was current. */
dsm_status dsm_register_change(dsm_register *reg, dsm_proposer_identity *identity,
                               const dsm_paxos_value *value, uint64_t now_us,
                               dsm_paxos_outputs *outputs);
void dsm_register_receive(dsm_register *reg, dsm_proposer_identity *identity,
                          const dsm_paxos_message *message, uint64_t now_us,
                          dsm_paxos_outputs *outputs);
void dsm_register_tick(dsm_register *reg, dsm_proposer_identity *identity, uint64_t now_us,
                       dsm_paxos_outputs *outputs);

#endif
