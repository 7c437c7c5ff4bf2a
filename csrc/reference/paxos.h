/* Paxos: the acceptor, the two-phase round, and the single-decree proposer.
 *
 * Sources: Lamport, "Paxos Made Simple" (2001), section 2; for unequal quorums, Howard, Malkhi and
 * Spiegelman, "Flexible Paxos" (2016).
 *
 * An acceptor replies only once its state is durable, and never accepts a ballot below its promise.
 * A proposer offers the value of the highest ballot that its promises report. Ballots are unique,
 * because each names the proposer and its incarnation, and no PREPARE is sent before the
 * incarnation is durable.
 *
 * The caller owns every struct, uses each from one thread at a time, and passes `now_us`. It sends
 * `once_durable` messages after all earlier writes are durable. Nodes are numbered 0 to 63, and a
 * message's `to` has one bit per node.
 */
#ifndef DSM_REFERENCE_PAXOS_H
#define DSM_REFERENCE_PAXOS_H

#include "../base/status.h"

#include <stdbool.h>
#include <stdint.h>

enum {
  REF_PAXOS_NODES_MAX = 64,
  REF_PAXOS_VALUE_BYTES_MAX = 120,
  REF_PAXOS_MESSAGES_MAX = 4,
};

/* Ordered by counter, then node, then incarnation. All zero: no ballot. */
typedef struct ref_ballot {
  uint64_t counter;
  uint32_t node, incarnation;
} ref_ballot;

int ref_ballot_compare(ref_ballot left, ref_ballot right);

/* `present` false is the empty value: a register never written, or deleted. */
typedef struct ref_paxos_value {
  uint32_t size;
  bool present;
  uint8_t bytes[REF_PAXOS_VALUE_BYTES_MAX];
} ref_paxos_value;

dsm_status ref_paxos_value_set(ref_paxos_value *value, const void *bytes, uint32_t size);

typedef enum ref_paxos_kind {
  REF_PAXOS_PREPARE = 1,
  REF_PAXOS_PROMISE,
  REF_PAXOS_ACCEPT,
  REF_PAXOS_ACCEPTED,
  REF_PAXOS_REFUSE,
  REF_PAXOS_CHOSEN,
  /* The remaining kinds delete a CASPaxos register, see caspaxos.h. */
  REF_PAXOS_FORGET,
  REF_PAXOS_AGED,
  REF_PAXOS_FENCE,
  REF_PAXOS_FENCED,
  REF_PAXOS_ERASE,
  REF_PAXOS_ERASED,
} ref_paxos_kind;

typedef struct ref_paxos_message {
  uint64_t key;
  uint64_t to;
  uint64_t age;        /* of the sending proposer, see caspaxos.h */
  ref_ballot ballot;   /* the message's round */
  ref_ballot accepted; /* PROMISE: the value's ballot; REFUSE: the higher promise */
  ref_ballot next;     /* ACCEPT, ACCEPTED: the piggybacked promise */
  uint32_t kind, from;
  uint32_t about; /* FENCE, FENCED: the proposer whose age this is */
  ref_paxos_value value;
} ref_paxos_message;

typedef enum ref_change_outcome {
  REF_CHANGE_NONE,
  REF_CHANGE_DONE,    /* chosen; `value` is the resulting state */
  REF_CHANGE_REFUSED, /* not applied and never will be */
  REF_CHANGE_UNKNOWN, /* the deadline passed while it may have been chosen */
} ref_change_outcome;

typedef struct ref_paxos_outputs {
  ref_paxos_message now[REF_PAXOS_MESSAGES_MAX];
  ref_paxos_message once_durable[REF_PAXOS_MESSAGES_MAX];
  uint32_t now_count, once_durable_count;
  bool persist;               /* write the acceptor under its key, or delete it if it is empty */
  bool persist_identity;      /* write the proposer's counter and age */
  bool persist_fence;         /* the acceptor's fence changed */
  bool change_wanted;         /* register: answer with ref_register_change */
  ref_change_outcome outcome; /* proposer, register, collector: how it ended */
} ref_paxos_outputs;

void ref_paxos_outputs_clear(ref_paxos_outputs *outputs);

typedef struct ref_paxos_config {
  uint64_t prepare_nodes, accept_nodes;
  uint32_t prepare_quorum, accept_quorum;
} ref_paxos_config;

ref_paxos_config ref_paxos_config_majority(uint64_t nodes);
/* Whether every prepare quorum of each config intersects every accept quorum of the other. If so,
 * their rounds may overlap. A valid config is compatible with itself. */
bool ref_paxos_config_compatible(const ref_paxos_config *one, const ref_paxos_config *other);

typedef struct ref_acceptor {
  ref_ballot promised, accepted;
  ref_paxos_value value;
} ref_acceptor;

void ref_acceptor_init(ref_acceptor *acceptor);
bool ref_acceptor_empty(const ref_acceptor *acceptor);
/* PREPARE, ACCEPT, ERASE; `node` is the acceptor's own number. */
dsm_status ref_acceptor_receive(ref_acceptor *acceptor, uint32_t node,
                                const ref_paxos_message *message, ref_paxos_outputs *outputs);

/* The state that all rounds of one proposer share. The incarnation increases at each restart, so
 * the counter need not be persisted when it grows. */
typedef struct ref_proposer_identity {
  uint64_t counter, age;
  uint32_t node, incarnation;
} ref_proposer_identity;

typedef enum ref_round_phase {
  REF_ROUND_IDLE,
  REF_ROUND_PREPARING,
  REF_ROUND_PROMISED, /* a quorum promised; `value` is the highest accepted value reported */
  REF_ROUND_ACCEPTING,
  REF_ROUND_ACCEPTED,
  REF_ROUND_REFUSED, /* too many refusals remain for a quorum */
} ref_round_phase;

typedef struct ref_round {
  ref_paxos_config config;
  uint64_t key;
  uint64_t age; /* the proposer's age when the round started; all its messages carry it */
  uint64_t replied, refused, carried; /* sets of nodes; `carried` promised `next` */
  ref_ballot ballot, next, highest;   /* highest: ballot of the highest accepted value reported */
  ref_paxos_value value;
  ref_round_phase phase;
} ref_round;

void ref__round_prepare(ref_round *round, ref_proposer_identity *identity,
                        ref_paxos_outputs *outputs);
/* With `carry`, the ACCEPT also requests a promise for the next ballot. */
void ref__round_accept(ref_round *round, ref_proposer_identity *identity, bool carry,
                       ref_paxos_outputs *outputs);
/* Returns true when the phase changed. */
bool ref__round_receive(ref_round *round, ref_proposer_identity *identity,
                        const ref_paxos_message *message);
void ref__round_resend(const ref_round *round, uint32_t node, ref_paxos_outputs *outputs);
/* The seeded delay before a retry. Its range doubles up to 64 times the base. */
uint64_t ref__paxos_backoff_us(uint64_t base_us, uint64_t seed, uint32_t attempt);
ref_paxos_message *ref__paxos_emit(ref_paxos_message *list, uint32_t *count, uint32_t kind,
                                   uint64_t key, uint32_t from, uint64_t to);

typedef struct ref_paxos_options {
  uint64_t resend_us;
  uint64_t backoff_us;
  uint64_t seed;
} ref_paxos_options;

typedef struct ref_proposer {
  ref_paxos_options options;
  ref_round round;
  ref_paxos_value wanted, chosen; /* `chosen.present` once known */
  uint64_t wake_us;               /* next resend, or the end of a backoff */
  uint64_t learners;
  uint32_t attempt;
} ref_proposer;

/* A single decree. The proposer sends the chosen value to `learners`. */
dsm_status ref_proposer_init(ref_proposer *proposer, uint64_t key, const ref_paxos_config *config,
                             uint64_t learners, const ref_paxos_options *options);
dsm_status ref_proposer_propose(ref_proposer *proposer, ref_proposer_identity *identity,
                                const ref_paxos_value *value, uint64_t now_us,
                                ref_paxos_outputs *outputs);
dsm_status ref_proposer_receive(ref_proposer *proposer, ref_proposer_identity *identity,
                                const ref_paxos_message *message, uint64_t now_us,
                                ref_paxos_outputs *outputs);
void ref_proposer_tick(ref_proposer *proposer, ref_proposer_identity *identity, uint64_t now_us,
                       ref_paxos_outputs *outputs);

#endif
