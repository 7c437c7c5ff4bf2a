/* Implements ballots, the Paxos acceptor, and the proposer's side of one round. */
#include "paxos.h"
#include "../base/check.h"
#include "quorum.h"

#include <string.h>

int dsm_ballot_compare(dsm_ballot left, dsm_ballot right) {
  if (left.counter != right.counter) return left.counter < right.counter ? -1 : 1;
  if (left.node != right.node) return left.node < right.node ? -1 : 1;
  if (left.incarnation != right.incarnation) return left.incarnation < right.incarnation ? -1 : 1;
  return 0;
}

static bool no_ballot(dsm_ballot ballot) {
  return ballot.counter == 0;
}

dsm_status dsm_paxos_value_set(dsm_paxos_value *value, const void *bytes, uint32_t size) {
  if (size > DSM_PAXOS_VALUE_BYTES_MAX) return DSM_USAGE;
  memset(value, 0, sizeof *value);
  value->present = true;
  value->size = size;
  if (size != 0) memcpy(value->bytes, bytes, size);
  return DSM_OK;
}

void dsm_paxos_outputs_clear(dsm_paxos_outputs *outputs) {
  outputs->now_count = outputs->once_durable_count = 0;
  outputs->persist = outputs->change_wanted = false;
  outputs->outcome = DSM_CHANGE_NONE;
}

static dsm_paxos_message *say(dsm_paxos_message *list, uint32_t *count, uint32_t kind,
                              uint32_t from, uint64_t to) {
  DSM_ASSERT(*count < DSM_PAXOS_MESSAGES_MAX);
  dsm_paxos_message *message = &list[(*count)++];
  memset(message, 0, sizeof *message);
  message->kind = kind;
  message->from = from;
  message->to = to;
  return message;
}

/* A refusal promises nothing, so it is sent without waiting for durability. */
static void refuse(const dsm_acceptor *acceptor, uint32_t node, const dsm_paxos_message *message,
                   dsm_paxos_outputs *outputs) {
  dsm_paxos_message *answer =
      say(outputs->now, &outputs->now_count, DSM_PAXOS_REFUSE, node, UINT64_C(1) << message->from);
  answer->ballot = message->ballot;
  answer->accepted = acceptor->promised;
}

static dsm_paxos_message *answer_once_durable(uint32_t kind, uint32_t node,
                                              const dsm_paxos_message *message,
                                              dsm_paxos_outputs *outputs) {
  dsm_paxos_message *answer = say(outputs->once_durable, &outputs->once_durable_count, kind, node,
                                  UINT64_C(1) << message->from);
  answer->ballot = message->ballot;
  return answer;
}

static void receive_prepare(dsm_acceptor *acceptor, uint32_t node, const dsm_paxos_message *message,
                            dsm_paxos_outputs *outputs) {
  int order = dsm_ballot_compare(message->ballot, acceptor->promised);
  if (order < 0) {
    refuse(acceptor, node, message, outputs);
    return;
  }
  acceptor->promised = message->ballot;
  outputs->persist = order > 0;
  dsm_paxos_message *answer = answer_once_durable(DSM_PAXOS_PROMISE, node, message, outputs);
  answer->accepted = acceptor->accepted;
  answer->value = acceptor->value;
}

static void receive_accept(dsm_acceptor *acceptor, uint32_t node, const dsm_paxos_message *message,
                           dsm_paxos_outputs *outputs) {
  /* A repeated ACCEPT is answered even after a later promise, because it was in fact accepted. */
  bool repeated = dsm_ballot_compare(message->ballot, acceptor->accepted) == 0;
  if (!repeated) {
    if (dsm_ballot_compare(message->ballot, acceptor->promised) < 0) {
      refuse(acceptor, node, message, outputs);
      return;
    }
    acceptor->accepted = message->ballot;
    acceptor->value = message->value;
    acceptor->promised = message->next;
    outputs->persist = true;
  }
  dsm_paxos_message *answer = answer_once_durable(DSM_PAXOS_ACCEPTED, node, message, outputs);
  if (dsm_ballot_compare(acceptor->promised, message->next) == 0) answer->next = message->next;
}

dsm_status dsm_acceptor_receive(dsm_acceptor *acceptor, uint32_t node,
                                const dsm_paxos_message *message, dsm_paxos_outputs *outputs) {
  if (message->from >= DSM_PAXOS_NODES_MAX || no_ballot(message->ballot) ||
      message->value.size > DSM_PAXOS_VALUE_BYTES_MAX)
    return DSM_USAGE;
  switch (message->kind) {
  case DSM_PAXOS_PREPARE:
    receive_prepare(acceptor, node, message, outputs);
    return DSM_OK;
  case DSM_PAXOS_ACCEPT:
    if (dsm_ballot_compare(message->next, message->ballot) <= 0) return DSM_USAGE;
    receive_accept(acceptor, node, message, outputs);
    return DSM_OK;
  default:
    return DSM_USAGE;
  }
}

static dsm_ballot next_ballot(dsm_proposer_identity *identity) {
  identity->counter++;
  return (dsm_ballot){identity->counter, identity->node, identity->incarnation};
}

static void send_phase(const dsm_round *round, uint64_t to, uint32_t node,
                       dsm_paxos_outputs *outputs) {
  bool preparing = round->phase == DSM_ROUND_PREPARING;
  if (to == 0) return;
  dsm_paxos_message *message =
      preparing
          ? say(outputs->once_durable, &outputs->once_durable_count, DSM_PAXOS_PREPARE, node, to)
          : say(outputs->now, &outputs->now_count, DSM_PAXOS_ACCEPT, node, to);
  message->ballot = round->ballot;
  if (preparing) return;
  message->next = round->next;
  message->value = round->value;
}

void dsm__round_prepare(dsm_round *round, dsm_proposer_identity *identity,
                        dsm_paxos_outputs *outputs) {
  round->ballot = next_ballot(identity);
  round->replied = round->refused = round->carried = 0;
  round->next = round->highest = (dsm_ballot){0};
  memset(&round->value, 0, sizeof round->value);
  round->phase = DSM_ROUND_PREPARING;
  send_phase(round, round->nodes, identity->node, outputs);
}

void dsm__round_accept(dsm_round *round, dsm_proposer_identity *identity,
                       dsm_paxos_outputs *outputs) {
  DSM_ASSERT(round->phase == DSM_ROUND_PROMISED);
  round->replied = round->refused = round->carried = 0;
  round->next = next_ballot(identity);
  round->phase = DSM_ROUND_ACCEPTING;
  send_phase(round, round->nodes, identity->node, outputs);
}

void dsm__round_resend(const dsm_round *round, uint32_t node, dsm_paxos_outputs *outputs) {
  if (round->phase == DSM_ROUND_PREPARING || round->phase == DSM_ROUND_ACCEPTING)
    send_phase(round, round->nodes & ~round->replied, node, outputs);
}

static bool receive_promise(dsm_round *round, uint64_t sender, const dsm_paxos_message *message) {
  round->replied |= sender;
  if (dsm_ballot_compare(message->accepted, round->highest) > 0) {
    round->highest = message->accepted;
    round->value = message->value;
  }
  if (!dsm_quorum_reached(round->nodes, round->replied)) return false;
  round->phase = DSM_ROUND_PROMISED;
  return true;
}

static bool receive_accepted(dsm_round *round, uint64_t sender, const dsm_paxos_message *message) {
  round->replied |= sender;
  if (dsm_ballot_compare(message->next, round->next) == 0) round->carried |= sender;
  if (!dsm_quorum_reached(round->nodes, round->replied)) return false;
  round->is_carried = dsm_quorum_reached(round->nodes, round->carried);
  round->phase = DSM_ROUND_ACCEPTED;
  return true;
}

static bool receive_refuse(dsm_round *round, uint64_t sender) {
  round->refused |= sender & ~round->replied;
  if (dsm_quorum_reached(round->nodes, round->nodes & ~round->refused)) return false;
  round->phase = DSM_ROUND_REFUSED;
  return true;
}

bool dsm__round_receive(dsm_round *round, dsm_proposer_identity *identity,
                        const dsm_paxos_message *message) {
  if (message->from >= DSM_PAXOS_NODES_MAX || message->value.size > DSM_PAXOS_VALUE_BYTES_MAX)
    return false;
  uint64_t sender = UINT64_C(1) << message->from;
  /* The next ballot must exceed the promise that caused any refusal. */
  if (message->kind == DSM_PAXOS_REFUSE && message->accepted.counter > identity->counter)
    identity->counter = message->accepted.counter;
  if (dsm_ballot_compare(message->ballot, round->ballot) != 0 || !(sender & round->nodes))
    return false;
  bool preparing = round->phase == DSM_ROUND_PREPARING;
  bool accepting = round->phase == DSM_ROUND_ACCEPTING;
  if (message->kind == DSM_PAXOS_PROMISE && preparing)
    return receive_promise(round, sender, message);
  if (message->kind == DSM_PAXOS_ACCEPTED && accepting)
    return receive_accepted(round, sender, message);
  if (message->kind == DSM_PAXOS_REFUSE && (preparing || accepting))
    return receive_refuse(round, sender);
  return false;
}
