/* A participant of one transaction.
 *
 *   WORKING --PREPARE--> ASKED --yes--> PREPARED --COMMIT--> COMMITTED
 *      |                   |  \--read-only--> READ_ONLY   \--ABORT--> ABORTED
 *      \--timeout, ABORT---+--no, timeout, ABORT--> ABORTED
 *
 * A participant may abort on its own until it votes yes. After that it can only ask the coordinator
 * for the outcome. In non-blocking mode it reads the decision word instead, and may also set an
 * undecided word to "abort".
 */
#include "logged_commit.h"
#include "../base/check.h"

#include <string.h>

static void send_now(const dsm_logged_participant *participant, uint32_t kind, uint32_t vote,
                     dsm_logged_outputs *outputs) {
  dsm__logged_send(outputs->now, &outputs->now_count, participant->transaction, kind,
                   participant->node, participant->coordinator, vote);
}

static void send_once_durable(const dsm_logged_participant *participant, uint32_t kind,
                              uint32_t vote, dsm_logged_outputs *outputs) {
  dsm__logged_send(outputs->once_durable, &outputs->once_durable_count, participant->transaction,
                   kind, participant->node, participant->coordinator, vote);
}

static void finish(dsm_logged_participant *participant, dsm_logged_participant_state state,
                   dsm_logged_outputs *outputs) {
  bool committed = state == DSM_LOGGED_PARTICIPANT_COMMITTED;
  /* A participant that never prepared has no record, and presumed abort needs none. */
  if (participant->state == DSM_LOGGED_PARTICIPANT_PREPARED)
    dsm__logged_log(outputs, participant->transaction,
                    committed ? DSM_RECORD_COMMITTED : DSM_RECORD_ABORTED, participant->coordinator,
                    0, committed);
  participant->state = state;
  outputs->outcome = committed ? DSM_LOGGED_OUTCOME_COMMITTED : DSM_LOGGED_OUTCOME_ABORTED;
}

dsm_status dsm_logged_participant_init(dsm_logged_participant *participant, uint64_t transaction,
                                       uint32_t node, uint32_t coordinator,
                                       const dsm_logged_options *options, uint64_t now_us) {
  if (node >= DSM_LOGGED_NODES_MAX || coordinator >= DSM_LOGGED_NODES_MAX) return DSM_USAGE;
  memset(participant, 0, sizeof *participant);
  participant->options = *options;
  participant->transaction = transaction;
  participant->node = node;
  participant->coordinator = coordinator;
  participant->deadline_us = now_us + options->work_timeout_us;
  return DSM_OK;
}

static void receive_prepare(dsm_logged_participant *participant, dsm_logged_outputs *outputs) {
  switch (participant->state) {
  case DSM_LOGGED_PARTICIPANT_WORKING:
    participant->state = DSM_LOGGED_PARTICIPANT_ASKED;
    outputs->vote_wanted = true;
    break;
  case DSM_LOGGED_PARTICIPANT_ASKED:
    break;
  case DSM_LOGGED_PARTICIPANT_PREPARED:
    send_once_durable(participant, DSM_LOGGED_VOTE, DSM_LOGGED_VOTE_YES, outputs);
    break;
  case DSM_LOGGED_PARTICIPANT_COMMITTED:
    send_once_durable(participant, DSM_LOGGED_ACKNOWLEDGE, DSM_LOGGED_VOTE_NONE, outputs);
    break;
  case DSM_LOGGED_PARTICIPANT_ABORTED:
    send_now(participant, DSM_LOGGED_VOTE, DSM_LOGGED_VOTE_NO, outputs);
    break;
  case DSM_LOGGED_PARTICIPANT_READ_ONLY:
    send_now(participant, DSM_LOGGED_VOTE, DSM_LOGGED_VOTE_READ_ONLY, outputs);
    break;
  }
}

static dsm_status receive_commit(dsm_logged_participant *participant, dsm_logged_outputs *outputs) {
  if (participant->state != DSM_LOGGED_PARTICIPANT_PREPARED &&
      participant->state != DSM_LOGGED_PARTICIPANT_COMMITTED)
    return DSM_CORRUPT;
  if (participant->state == DSM_LOGGED_PARTICIPANT_PREPARED)
    finish(participant, DSM_LOGGED_PARTICIPANT_COMMITTED, outputs);
  send_once_durable(participant, DSM_LOGGED_ACKNOWLEDGE, DSM_LOGGED_VOTE_NONE, outputs);
  return DSM_OK;
}

/* An ABORT that reaches a committed participant answers a stale inquiry. The coordinator has
 * forgotten the transaction because this participant acknowledged it. */
static void receive_abort(dsm_logged_participant *participant, dsm_logged_outputs *outputs) {
  if (participant->state == DSM_LOGGED_PARTICIPANT_WORKING ||
      participant->state == DSM_LOGGED_PARTICIPANT_ASKED ||
      participant->state == DSM_LOGGED_PARTICIPANT_PREPARED)
    finish(participant, DSM_LOGGED_PARTICIPANT_ABORTED, outputs);
}

dsm_status dsm_logged_participant_receive(dsm_logged_participant *participant,
                                          const dsm_logged_message *message, uint64_t now_us,
                                          dsm_logged_outputs *outputs) {
  (void)now_us;
  if (message->transaction != participant->transaction || message->from != participant->coordinator)
    return DSM_USAGE;
  switch (message->kind) {
  case DSM_LOGGED_PREPARE:
    receive_prepare(participant, outputs);
    return DSM_OK;
  case DSM_LOGGED_COMMIT:
    return receive_commit(participant, outputs);
  case DSM_LOGGED_ABORT:
    receive_abort(participant, outputs);
    return DSM_OK;
  default:
    return DSM_USAGE;
  }
}

dsm_status dsm_logged_participant_vote(dsm_logged_participant *participant, dsm_logged_vote vote,
                                       uint64_t now_us, dsm_logged_outputs *outputs) {
  if (participant->state != DSM_LOGGED_PARTICIPANT_ASKED) return DSM_RETRY;
  switch (vote) {
  case DSM_LOGGED_VOTE_YES:
    participant->state = DSM_LOGGED_PARTICIPANT_PREPARED;
    participant->deadline_us = now_us + participant->options.inquire_timeout_us;
    dsm__logged_log(outputs, participant->transaction, DSM_RECORD_PREPARED,
                    participant->coordinator, 0, true);
    send_once_durable(participant, DSM_LOGGED_VOTE, DSM_LOGGED_VOTE_YES, outputs);
    return DSM_OK;
  case DSM_LOGGED_VOTE_NO:
    finish(participant, DSM_LOGGED_PARTICIPANT_ABORTED, outputs);
    send_now(participant, DSM_LOGGED_VOTE, DSM_LOGGED_VOTE_NO, outputs);
    return DSM_OK;
  case DSM_LOGGED_VOTE_READ_ONLY:
    participant->state = DSM_LOGGED_PARTICIPANT_READ_ONLY;
    send_now(participant, DSM_LOGGED_VOTE, DSM_LOGGED_VOTE_READ_ONLY, outputs);
    return DSM_OK;
  default:
    return DSM_USAGE;
  }
}

void dsm_logged_participant_tick(dsm_logged_participant *participant, uint64_t now_us,
                                 dsm_logged_outputs *outputs) {
  if (now_us < participant->deadline_us) return;
  if (participant->state == DSM_LOGGED_PARTICIPANT_WORKING ||
      participant->state == DSM_LOGGED_PARTICIPANT_ASKED) {
    finish(participant, DSM_LOGGED_PARTICIPANT_ABORTED, outputs);
  } else if (participant->state == DSM_LOGGED_PARTICIPANT_PREPARED) {
    participant->deadline_us = now_us + participant->options.inquire_timeout_us;
    if (participant->options.non_blocking)
      outputs->decide = DSM_LOGGED_OUTCOME_ABORTED;
    else
      send_now(participant, DSM_LOGGED_INQUIRE, DSM_LOGGED_VOTE_NONE, outputs);
  }
}

dsm_status dsm_logged_participant_decided(dsm_logged_participant *participant,
                                          dsm_logged_outcome held, dsm_logged_outputs *outputs) {
  /* A COMMIT or ABORT may have come while the word was being swapped. */
  if (participant->state != DSM_LOGGED_PARTICIPANT_PREPARED) return DSM_OK;
  if (held == DSM_LOGGED_OUTCOME_COMMITTED) return receive_commit(participant, outputs);
  if (held == DSM_LOGGED_OUTCOME_ABORTED) receive_abort(participant, outputs);
  return DSM_OK;
}

dsm_status dsm_logged_participant_recover(dsm_logged_participant *participant,
                                          const dsm_logged_record *record) {
  if (record->transaction != participant->transaction) return DSM_USAGE;
  switch (record->kind) {
  case DSM_RECORD_PREPARED:
    if (record->coordinator >= DSM_LOGGED_NODES_MAX) return DSM_CORRUPT;
    participant->coordinator = record->coordinator;
    participant->state = DSM_LOGGED_PARTICIPANT_PREPARED;
    participant->deadline_us = 0;
    return DSM_OK;
  case DSM_RECORD_COMMITTED:
    participant->state = DSM_LOGGED_PARTICIPANT_COMMITTED;
    return DSM_OK;
  case DSM_RECORD_ABORTED:
    participant->state = DSM_LOGGED_PARTICIPANT_ABORTED;
    return DSM_OK;
  default:
    return DSM_CORRUPT;
  }
}
