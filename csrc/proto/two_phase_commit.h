/* Two-phase commit: the coordinator and the participant of one transaction.
 *
 *   coordinator   IDLE --begin--> PREPARING --all say yes--> DECIDING --> DONE
 *                                     \--no, timeout, abort---------------/
 *   participant   WORKING --PREPARE--> ASKED --yes--> PREPARED --COMMIT--> COMMITTED
 *                     \--ABORT-----------+--no, ABORT-----+--ABORT--> ABORTED
 *
 * Source: Mohan, Lindsay, Obermarck, "Transaction Management in the R* Distributed Database
 * Management System" (1986), section 3. A single write decides, so that no participant waits for a
 * dead coordinator. That idea is from Guo et al., "Cornus" (2022).
 *
 *   I  a commit is announced only after its write has decided (`decide`, then
 *      dsm_coordinator_decided)
 *   I  a transaction without a written decision is aborted
 *   I  a prepared participant never decides on its own
 *
 * The code is pure: the caller owns every struct, passes `now_us` and performs the outputs. One
 * thread at a time per struct. Nodes are numbered 0 to 63, so a set of nodes fits in one word.
 */
#ifndef DSM_PROTO_TWO_PHASE_COMMIT_H
#define DSM_PROTO_TWO_PHASE_COMMIT_H

#include "../base/status.h"

#include <stdbool.h>
#include <stdint.h>

enum { DSM_TWO_PHASE_NODES_MAX = 64 };

typedef enum dsm_two_phase_kind {
  DSM_TWO_PHASE_PREPARE = 1,
  DSM_TWO_PHASE_VOTE,
  DSM_TWO_PHASE_COMMIT,
  DSM_TWO_PHASE_ABORT,
  /* Shows that a participant is responsive; the coordinator does not need it. */
  DSM_TWO_PHASE_ACKNOWLEDGE,
} dsm_two_phase_kind;

typedef enum dsm_two_phase_vote { DSM_VOTE_NONE, DSM_VOTE_YES, DSM_VOTE_NO } dsm_two_phase_vote;

typedef enum dsm_two_phase_outcome {
  DSM_OUTCOME_NONE,
  DSM_OUTCOME_COMMITTED,
  DSM_OUTCOME_ABORTED,
} dsm_two_phase_outcome;

typedef struct dsm_two_phase_message {
  uint64_t transaction;
  uint32_t kind;
  uint32_t vote;
  uint32_t from, to;
} dsm_two_phase_message;

typedef struct dsm_two_phase_outputs {
  dsm_two_phase_message messages[DSM_TWO_PHASE_NODES_MAX];
  uint32_t message_count;
  dsm_two_phase_outcome outcome; /* coordinator: the transaction's outcome, reported once */
  bool decide;      /* coordinator: write the commit, unless a decision was already written */
  bool vote_wanted; /* participant: answer with dsm_participant_vote */
} dsm_two_phase_outputs;

void dsm_two_phase_outputs_clear(dsm_two_phase_outputs *outputs);

typedef struct dsm_two_phase_options {
  uint64_t vote_timeout_us; /* abort when a vote is missing this long */
  uint64_t resend_us;       /* repeat PREPARE */
} dsm_two_phase_options;

typedef enum dsm_coordinator_state {
  DSM_COORDINATOR_IDLE,
  DSM_COORDINATOR_PREPARING,
  DSM_COORDINATOR_DECIDING,
  DSM_COORDINATOR_DONE,
} dsm_coordinator_state;

typedef struct dsm_coordinator {
  dsm_two_phase_options options;
  uint64_t transaction;
  uint64_t participants, yes, refused;
  uint64_t deadline_us, resend_at_us;
  uint32_t node;
  dsm_coordinator_state state;
  dsm_two_phase_outcome outcome;
} dsm_coordinator;

/* `participants` is a set of node numbers and may contain the coordinator's own. */
dsm_status dsm_coordinator_init(dsm_coordinator *coordinator, uint64_t transaction, uint32_t node,
                                uint64_t participants, const dsm_two_phase_options *options);
dsm_status dsm_coordinator_begin(dsm_coordinator *coordinator, uint64_t now_us,
                                 dsm_two_phase_outputs *outputs);
/* Aborts at the application's request. Returns DSM_RETRY once all votes have arrived. */
dsm_status dsm_coordinator_abort(dsm_coordinator *coordinator, dsm_two_phase_outputs *outputs);
/* Handles a VOTE. */
dsm_status dsm_coordinator_receive(dsm_coordinator *coordinator,
                                   const dsm_two_phase_message *message,
                                   dsm_two_phase_outputs *outputs);
void dsm_coordinator_tick(dsm_coordinator *coordinator, uint64_t now_us,
                          dsm_two_phase_outputs *outputs);
/* Passes in the written decision, which may be an abort. */
dsm_status dsm_coordinator_decided(dsm_coordinator *coordinator, dsm_two_phase_outcome held,
                                   dsm_two_phase_outputs *outputs);

typedef enum dsm_participant_state {
  DSM_PARTICIPANT_WORKING,
  DSM_PARTICIPANT_ASKED, /* PREPARE arrived, the application has not voted yet */
  DSM_PARTICIPANT_PREPARED,
  DSM_PARTICIPANT_COMMITTED,
  DSM_PARTICIPANT_ABORTED,
} dsm_participant_state;

typedef struct dsm_participant {
  uint64_t transaction;
  uint32_t node, coordinator;
  dsm_participant_state state;
} dsm_participant;

dsm_status dsm_participant_init(dsm_participant *participant, uint64_t transaction, uint32_t node,
                                uint32_t coordinator);
/* For a participant that has forgotten the transaction but receives a COMMIT, which proves that it
 * had prepared. */
void dsm_participant_recover(dsm_participant *participant);
/* Handles PREPARE, COMMIT and ABORT. Returns DSM_CORRUPT, without changing state, for a COMMIT of
 * an unprepared transaction. */
dsm_status dsm_participant_receive(dsm_participant *participant,
                                   const dsm_two_phase_message *message,
                                   dsm_two_phase_outputs *outputs);
dsm_status dsm_participant_vote(dsm_participant *participant, dsm_two_phase_vote vote,
                                dsm_two_phase_outputs *outputs);

#endif
