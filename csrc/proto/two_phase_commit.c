/* The coordinator and the participant. two_phase_commit.h shows their state machines. */
#include "two_phase_commit.h"

#include <string.h>

#include "../base/check.h"

void dsm_two_phase_outputs_clear(dsm_two_phase_outputs *outputs) {
  /* The messages are read up to their count only, so they need no clearing. */
  outputs->message_count = 0;
  outputs->outcome = DSM_OUTCOME_NONE;
  outputs->decide = outputs->vote_wanted = false;
}

static void send(dsm_two_phase_outputs *outputs, dsm_two_phase_message message) {
  DSM_ASSERT(outputs->message_count < DSM_TWO_PHASE_NODES_MAX);
  outputs->messages[outputs->message_count++] = message;
}

/* ---- the coordinator ---------------------------------------------------------------------------
 */

static void send_to_all(const dsm_coordinator *coordinator, uint64_t nodes, uint32_t kind,
                        dsm_two_phase_outputs *outputs) {
  for (uint64_t left = nodes; left != 0; left &= left - 1)
    send(outputs, (dsm_two_phase_message){.transaction = coordinator->transaction,
                                          .kind = kind,
                                          .from = coordinator->node,
                                          .to = (uint32_t)__builtin_ctzll(left)});
}

static void finish(dsm_coordinator *coordinator, dsm_two_phase_outcome outcome,
                   dsm_two_phase_outputs *outputs) {
  bool committed = outcome == DSM_OUTCOME_COMMITTED;
  coordinator->state = DSM_COORDINATOR_DONE;
  coordinator->outcome = outputs->outcome = outcome;
  send_to_all(coordinator, coordinator->participants & ~coordinator->refused,
              committed ? DSM_TWO_PHASE_COMMIT : DSM_TWO_PHASE_ABORT, outputs);
}

dsm_status dsm_coordinator_init(dsm_coordinator *coordinator, uint64_t transaction, uint32_t node,
                                uint64_t participants, const dsm_two_phase_options *options) {
  if (node >= DSM_TWO_PHASE_NODES_MAX || participants == 0) return DSM_USAGE;
  memset(coordinator, 0, sizeof *coordinator);
  coordinator->options = *options;
  coordinator->transaction = transaction;
  coordinator->node = node;
  coordinator->participants = participants;
  return DSM_OK;
}

dsm_status dsm_coordinator_begin(dsm_coordinator *coordinator, uint64_t now_us,
                                 dsm_two_phase_outputs *outputs) {
  if (coordinator->state != DSM_COORDINATOR_IDLE) return DSM_USAGE;
  coordinator->state = DSM_COORDINATOR_PREPARING;
  coordinator->deadline_us = now_us + coordinator->options.vote_timeout_us;
  coordinator->resend_at_us = now_us + coordinator->options.resend_us;
  send_to_all(coordinator, coordinator->participants, DSM_TWO_PHASE_PREPARE, outputs);
  return DSM_OK;
}

/* Only the coordinator can commit, so an abort needs no write. */
dsm_status dsm_coordinator_abort(dsm_coordinator *coordinator, dsm_two_phase_outputs *outputs) {
  if (coordinator->state != DSM_COORDINATOR_PREPARING) return DSM_RETRY;
  finish(coordinator, DSM_OUTCOME_ABORTED, outputs);
  return DSM_OK;
}

dsm_status dsm_coordinator_receive(dsm_coordinator *coordinator,
                                   const dsm_two_phase_message *message,
                                   dsm_two_phase_outputs *outputs) {
  if (message->from >= DSM_TWO_PHASE_NODES_MAX || message->kind != DSM_TWO_PHASE_VOTE ||
      message->transaction != coordinator->transaction)
    return DSM_USAGE;
  uint64_t voter = UINT64_C(1) << message->from & coordinator->participants;
  bool yes = message->vote == DSM_VOTE_YES;
  if (coordinator->outcome == DSM_OUTCOME_ABORTED && yes)
    /* The vote crossed the ABORT, or arrived after the ABORT was lost. */
    send_to_all(coordinator, voter, DSM_TWO_PHASE_ABORT, outputs);
  if (coordinator->state != DSM_COORDINATOR_PREPARING || voter == 0) return DSM_OK;
  if (!yes) {
    coordinator->refused |= voter;
    return dsm_coordinator_abort(coordinator, outputs);
  }
  coordinator->yes |= voter;
  if (coordinator->yes != coordinator->participants) return DSM_OK;
  coordinator->state = DSM_COORDINATOR_DECIDING;
  outputs->decide = true;
  return DSM_OK;
}

void dsm_coordinator_tick(dsm_coordinator *coordinator, uint64_t now_us,
                          dsm_two_phase_outputs *outputs) {
  if (coordinator->state != DSM_COORDINATOR_PREPARING) return;
  if (now_us >= coordinator->deadline_us) {
    finish(coordinator, DSM_OUTCOME_ABORTED, outputs);
  } else if (now_us >= coordinator->resend_at_us) {
    coordinator->resend_at_us = now_us + coordinator->options.resend_us;
    send_to_all(coordinator, coordinator->participants & ~coordinator->yes, DSM_TWO_PHASE_PREPARE,
                outputs);
  }
}

dsm_status dsm_coordinator_decided(dsm_coordinator *coordinator, dsm_two_phase_outcome held,
                                   dsm_two_phase_outputs *outputs) {
  if (coordinator->state != DSM_COORDINATOR_DECIDING || held == DSM_OUTCOME_NONE) return DSM_USAGE;
  finish(coordinator, held, outputs);
  return DSM_OK;
}

/* ---- the participant ---------------------------------------------------------------------------
 */

static void answer(const dsm_participant *participant, uint32_t kind, uint32_t vote,
                   dsm_two_phase_outputs *outputs) {
  send(outputs, (dsm_two_phase_message){participant->transaction, kind, vote, participant->node,
                                        participant->coordinator});
}

dsm_status dsm_participant_init(dsm_participant *participant, uint64_t transaction, uint32_t node,
                                uint32_t coordinator) {
  if (node >= DSM_TWO_PHASE_NODES_MAX || coordinator >= DSM_TWO_PHASE_NODES_MAX) return DSM_USAGE;
  *participant = (dsm_participant){transaction, node, coordinator, DSM_PARTICIPANT_WORKING};
  return DSM_OK;
}

void dsm_participant_recover(dsm_participant *participant) {
  participant->state = DSM_PARTICIPANT_PREPARED;
}

static void receive_prepare(dsm_participant *participant, dsm_two_phase_outputs *outputs) {
  switch (participant->state) {
  case DSM_PARTICIPANT_WORKING:
    participant->state = DSM_PARTICIPANT_ASKED;
    outputs->vote_wanted = true;
    break;
  case DSM_PARTICIPANT_ASKED:
    break;
  case DSM_PARTICIPANT_PREPARED:
    answer(participant, DSM_TWO_PHASE_VOTE, DSM_VOTE_YES, outputs);
    break;
  case DSM_PARTICIPANT_COMMITTED:
    answer(participant, DSM_TWO_PHASE_ACKNOWLEDGE, DSM_VOTE_NONE, outputs);
    break;
  case DSM_PARTICIPANT_ABORTED:
    answer(participant, DSM_TWO_PHASE_VOTE, DSM_VOTE_NO, outputs);
    break;
  }
}

dsm_status dsm_participant_receive(dsm_participant *participant,
                                   const dsm_two_phase_message *message,
                                   dsm_two_phase_outputs *outputs) {
  if (message->transaction != participant->transaction || message->from != participant->coordinator)
    return DSM_USAGE;
  bool prepared = participant->state == DSM_PARTICIPANT_PREPARED;
  bool committed = participant->state == DSM_PARTICIPANT_COMMITTED;
  switch (message->kind) {
  case DSM_TWO_PHASE_PREPARE:
    receive_prepare(participant, outputs);
    return DSM_OK;
  case DSM_TWO_PHASE_COMMIT:
    if (!prepared && !committed) return DSM_CORRUPT;
    participant->state = DSM_PARTICIPANT_COMMITTED;
    answer(participant, DSM_TWO_PHASE_ACKNOWLEDGE, DSM_VOTE_NONE, outputs);
    return DSM_OK;
  case DSM_TWO_PHASE_ABORT:
    if (committed) return DSM_CORRUPT;
    participant->state = DSM_PARTICIPANT_ABORTED;
    return DSM_OK;
  default:
    return DSM_USAGE;
  }
}

dsm_status dsm_participant_vote(dsm_participant *participant, dsm_two_phase_vote vote,
                                dsm_two_phase_outputs *outputs) {
  if (participant->state != DSM_PARTICIPANT_ASKED) return DSM_RETRY;
  if (vote != DSM_VOTE_YES && vote != DSM_VOTE_NO) return DSM_USAGE;
  participant->state = vote == DSM_VOTE_YES ? DSM_PARTICIPANT_PREPARED : DSM_PARTICIPANT_ABORTED;
  answer(participant, DSM_TWO_PHASE_VOTE, vote, outputs);
  return DSM_OK;
}
