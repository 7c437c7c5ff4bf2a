/* Steps: the values that Paxos and two-phase commit decide one after the other.
 *
 * Step n gives the position that the requests of every member have reached. Within one step,
 * requests follow each other in the order of their members.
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

#define DSM_MESSAGE_QUERY 253u /* a read query, and its answer below; protocols use lower kinds */
#define DSM_MESSAGE_REPLY 254u

typedef struct dsm_step {
  uint64_t number, positions[DSM_GROUP_SIZE_MAX];
} dsm_step;

/* One round of read queries. `upto` is 0 if no round is in progress. */
typedef struct dsm_read_query {
  uint64_t ticket, upto, replied, number, since_us; /* number: the highest step reported */
} dsm_read_query;

typedef struct dsm_steps {
  dsm_step latest;                     /* the latest step known to be decided */
  uint64_t wanted[DSM_GROUP_SIZE_MAX]; /* cuts that this member should propose */
  bool lead;                           /* propose a step even without a new cut */
  unsigned tries;                      /* failed attempts to lead */
  /* When each member's requests started waiting; 0: none are waiting. */
  uint64_t since_us[DSM_GROUP_SIZE_MAX];
  dsm_read_query query;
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

/* Publishes the step's cuts, if it is newer than the latest known step. */
void dsm_steps_learn(dsm_member *member, dsm_steps *self, const dsm_step *decided);
/* Whether this member has a step to propose, and which one. */
bool dsm_steps_wanted(const dsm_member *member, const dsm_steps *self);
dsm_step dsm_steps_next(const dsm_member *member, const dsm_steps *self);
/* Another member leads. Drops the pending proposals, which the driver then resubmits
 * immediately. */
void dsm_steps_yield(dsm_member *member, dsm_steps *self);

/* True if work has waited so long for the leader that this member should try to lead. */
bool dsm_steps_timed_out(const dsm_member *member, dsm_steps *self, uint64_t *since_us,
                         uint64_t now_us);
/* Proposes a cut of this member's requests locally, or sends it to the leader. */
void dsm_steps_propose(dsm_member *member, dsm_steps *self, dsm_cut cut, unsigned leader,
                       uint64_t now_us);

/* Sends a read query, or resends it to members that have not answered. `number` is this member's
 * own answer. */
void dsm_steps_query(dsm_member *member, dsm_steps *self, uint64_t upto, uint64_t number,
                     uint64_t now_us);
/* True if a majority has answered the read query. */
bool dsm_steps_has_quorum(const dsm_member *member, const dsm_steps *self);
/* Releases the read, because all decisions that it must see are known. */
void dsm_steps_answer(dsm_member *member, dsm_steps *self);

/* Handles a forwarded cut, a read query or an answer. False if the message is the protocol's
 * own. */
bool dsm_steps_receive(dsm_member *member, dsm_steps *self, const dsm_message *message,
                       unsigned leader, uint64_t number);

int dsm_steps_describe(const dsm_message *message, char *text, size_t capacity);

#endif
