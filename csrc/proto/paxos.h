/* Paxos: the acceptor, and the proposer's side of a two-phase round.
 *
 * Source: Lamport, "Paxos Made Simple" (2001), section 2. Both phases use a majority quorum.
 *
 *   I  an acceptor replies only after its reply is durable, and never accepts a ballot below its
 *      promise
 *   I  a proposer proposes the value of the highest ballot that its promises report
 *   I  no two rounds share a ballot. A ballot includes the proposer and its incarnation, and no
 *      PREPARE is sent before the incarnation is durable
 *
 * The code is pure: the caller owns every struct and passes `now_us`. One thread at a time per
 * struct. Send `once_durable` messages only after all state output for persisting so far is
 * durable. Nodes are numbered 0 to 63, and a message's `to` is a bit set of nodes.
 */
#ifndef DSM_PROTO_PAXOS_H
#define DSM_PROTO_PAXOS_H

#include "../base/status.h"

#include <stdbool.h>
#include <stdint.h>

enum {
  DSM_PAXOS_NODES_MAX = 64,
  DSM_PAXOS_VALUE_BYTES_MAX = 120,
  DSM_PAXOS_MESSAGES_MAX = 4,
};

/* Ordered by counter, then node, then incarnation. All zero: no ballot. */
typedef struct dsm_ballot {
  uint64_t counter;
  uint32_t node, incarnation;
} dsm_ballot;

int dsm_ballot_compare(dsm_ballot left, dsm_ballot right);

/* If `present` is false, this is the empty value of a register that was never written. */
typedef struct dsm_paxos_value {
  uint32_t size;
  bool present;
  uint8_t bytes[DSM_PAXOS_VALUE_BYTES_MAX];
} dsm_paxos_value;

dsm_status dsm_paxos_value_set(dsm_paxos_value *value, const void *bytes, uint32_t size);

typedef enum dsm_paxos_kind {
  DSM_PAXOS_PREPARE = 1,
  DSM_PAXOS_PROMISE,
  DSM_PAXOS_ACCEPT,
  DSM_PAXOS_ACCEPTED,
  DSM_PAXOS_REFUSE,
  DSM_PAXOS_CHOSEN, /* used between members; the core neither sends nor receives it */
} dsm_paxos_kind;

typedef struct dsm_paxos_message {
  uint64_t to;
  dsm_ballot ballot;   /* the message's round */
  dsm_ballot accepted; /* PROMISE: the value's ballot; REFUSE: the conflicting promise */
  dsm_ballot next;     /* ACCEPT, ACCEPTED: the piggybacked promise */
  uint32_t kind, from;
  dsm_paxos_value value;
} dsm_paxos_message;

typedef enum dsm_change_outcome {
  DSM_CHANGE_NONE,
  DSM_CHANGE_DONE,    /* chosen: `value` is the register's state right after it */
  DSM_CHANGE_REFUSED, /* not applied and never will be */
  DSM_CHANGE_UNKNOWN, /* the deadline passed while it may have been chosen */
} dsm_change_outcome;

typedef struct dsm_paxos_outputs {
  dsm_paxos_message now[DSM_PAXOS_MESSAGES_MAX];
  dsm_paxos_message once_durable[DSM_PAXOS_MESSAGES_MAX];
  uint32_t now_count, once_durable_count;
  bool persist;               /* the acceptor changed and must be persisted */
  bool change_wanted;         /* register: answer with dsm_register_change */
  dsm_change_outcome outcome; /* register: how its change ended */
} dsm_paxos_outputs;

void dsm_paxos_outputs_clear(dsm_paxos_outputs *outputs);

typedef struct dsm_acceptor {
  dsm_ballot promised, accepted;
  dsm_paxos_value value;
} dsm_acceptor;

/* Handles PREPARE and ACCEPT. `node` is the acceptor's own number. A new acceptor is all zeros. */
dsm_status dsm_acceptor_receive(dsm_acceptor *acceptor, uint32_t node,
                                const dsm_paxos_message *message, dsm_paxos_outputs *outputs);

/* The identity of a proposing process, shared by all its rounds. It is durable, except for
 * increments of the counter. Each restart increments the incarnation, so the counter may safely
 * revert to its persisted value. */
typedef struct dsm_proposer_identity {
  uint64_t counter;
  uint32_t node, incarnation;
} dsm_proposer_identity;

typedef enum dsm_round_phase {
  DSM_ROUND_IDLE,
  DSM_ROUND_PREPARING,
  DSM_ROUND_PROMISED, /* a quorum promised; `value` is the highest accepted value reported */
  DSM_ROUND_ACCEPTING,
  DSM_ROUND_ACCEPTED,
  DSM_ROUND_REFUSED, /* too many acceptors refused for a quorum to be possible */
} dsm_round_phase;

typedef struct dsm_round {
  uint64_t nodes; /* the acceptors */
  /* Acceptors that agreed to this phase, refused, or promised `next`. */
  uint64_t replied, refused, carried;
  dsm_ballot ballot, next, highest; /* highest: ballot of the highest accepted value reported */
  dsm_paxos_value value;
  dsm_round_phase phase;
  bool is_carried; /* ACCEPTED: a quorum has promised `next` */
} dsm_round;

void dsm__round_prepare(dsm_round *round, dsm_proposer_identity *identity,
                        dsm_paxos_outputs *outputs);
/* Sends ACCEPT, and also requests a promise for the next ballot. */
void dsm__round_accept(dsm_round *round, dsm_proposer_identity *identity,
                       dsm_paxos_outputs *outputs);
/* Returns true when the phase changed. */
bool dsm__round_receive(dsm_round *round, dsm_proposer_identity *identity,
                        const dsm_paxos_message *message);
void dsm__round_resend(const dsm_round *round, uint32_t node, dsm_paxos_outputs *outputs);

#endif
