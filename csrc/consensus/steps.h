/* Steps: the values that Paxos and two-phase commit decide one after the other.
 *
 * Step n gives the position that the requests of every seat have reached. Within one step, requests
 * follow each other in the order of their seats.
 *
 *   I  a member proposes step n + 1 only after it has published step n. A member that learns of a
 *      step therefore needs no earlier one, and no member stores or sends one
 *
 * The protocol names a leader. Other members send it their cuts, and propose them themselves after
 * a timeout that grows with the round trip. A read asks a majority of the members.
 */
#ifndef DSM_CONSENSUS_STEPS_H
#define DSM_CONSENSUS_STEPS_H

#include "member.h"

#define DSM_MESSAGE_ASK 253u /* and its answer; the protocols' own kinds are below */
#define DSM_MESSAGE_REPLY 254u

typedef struct dsm_step {
  uint64_t number, walk[DSM_GROUP_SIZE_MAX];
} dsm_step;

/* A round of asking; upto 0: there is none. */
typedef struct dsm_asking {
  uint64_t ticket, upto, replied, number, since_us; /* number: the highest that was told */
} dsm_asking;

typedef struct dsm_steps {
  dsm_step latest;                       /* that is known to be decided */
  uint64_t wanted[DSM_GROUP_SIZE_MAX];   /* cuts that we are to propose */
  bool lead;                             /* propose a step though no cut is wanted */
  unsigned tries;                        /* to lead, in vain */
  uint64_t since_us[DSM_GROUP_SIZE_MAX]; /* that a seat's requests have waited; 0: none do */
  dsm_asking asking;
} dsm_steps;

static inline uint64_t dsm_replica_bit(unsigned replica) {
  return UINT64_C(1) << replica;
}

static inline uint64_t dsm_all_members(const dsm_member *member) {
  return dsm_replica_bit(member->group.replica_count) - 1;
}

static inline bool dsm_is_majority(const dsm_member *member, uint64_t replicas) {
  return (unsigned)__builtin_popcountll(replicas) > member->group.replica_count / 2;
}

/* Moves the step's requests, if it is a later one than we know. */
void dsm_steps_learn(dsm_member *member, dsm_steps *self, const dsm_step *decided);
/* Whether there is a step for us to propose, and that step. */
bool dsm_steps_wanted(const dsm_member *member, const dsm_steps *self);
dsm_step dsm_steps_next(const dsm_member *member, const dsm_steps *self);
/* Another leads: what we were to propose is asked for again, by our own driver at once. */
void dsm_steps_yield(dsm_member *member, dsm_steps *self);

/* Whether something has waited so long for the one who leads that we had better lead. */
bool dsm_steps_late(const dsm_member *member, dsm_steps *self, uint64_t *since_us, uint64_t now_us);
/* A cut of our own seat: wanted, or sent to whoever leads. */
void dsm_steps_propose(dsm_member *member, dsm_steps *self, dsm_cut cut, unsigned leader,
                       uint64_t now_us);

/* Asks, or asks those again who have not answered. `number`: what we would answer ourselves. */
void dsm_steps_ask(dsm_member *member, dsm_steps *self, uint64_t upto, uint64_t number,
                   uint64_t now_us);
/* Whether a majority has answered what was asked. */
bool dsm_steps_has_quorum(const dsm_member *member, const dsm_steps *self);
/* The read may go on: all that it must see is known. */
void dsm_steps_answer(dsm_member *member, dsm_steps *self);

/* A cut of another's, a question or an answer. False: it is the protocol's own message. */
bool dsm_steps_receive(dsm_member *member, dsm_steps *self, const dsm_message *message,
                       unsigned leader, uint64_t number);

int dsm_steps_describe(const dsm_message *message, char *text, size_t capacity);

#endif
