/* The deletion of a register that holds the empty value (section 3.1 of the paper).
 *
 *   TOMBSTONE --all acceptors took it--> FORGETTING --AGED--> FENCING --all FENCED--+
 *       |                                     ^                                     |
 *       \--value present, refused: ended      \-----------another proposer----------+
 *                                                          no other: ERASING --all ERASED--> ended
 */
#include "caspaxos.h"

#include <string.h>

static uint32_t current_proposer(const ref_collector *collector) {
  return (uint32_t)__builtin_ctzll(collector->proposers_left);
}

static void end(ref_collector *collector, ref_change_outcome outcome, ref_paxos_outputs *outputs) {
  collector->phase = REF_COLLECTOR_ENDED;
  outputs->outcome = outcome;
}

static void send_phase(const ref_collector *collector, uint32_t node, ref_paxos_outputs *outputs) {
  uint64_t targets = collector->acceptors & ~collector->answered;
  uint32_t kind = REF_PAXOS_ERASE;
  if (collector->phase == REF_COLLECTOR_FENCING) kind = REF_PAXOS_FENCE;
  if (collector->phase == REF_COLLECTOR_FORGETTING) {
    kind = REF_PAXOS_FORGET;
    targets = UINT64_C(1) << current_proposer(collector);
  }
  ref_paxos_message *message =
      ref__paxos_emit(outputs->now, &outputs->now_count, kind, collector->round.key, node, targets);
  message->ballot = collector->round.ballot;
  message->age = collector->age;
  if (kind == REF_PAXOS_FENCE) message->about = current_proposer(collector);
}

static void enter(ref_collector *collector, ref_collector_phase phase, uint32_t node,
                  uint64_t now_us, ref_paxos_outputs *outputs) {
  collector->phase = phase;
  collector->answered = 0;
  collector->wake_us = now_us + collector->options.resend_us;
  send_phase(collector, node, outputs);
}

dsm_status ref_collector_init(ref_collector *collector, uint64_t key,
                              const ref_paxos_config *config, uint64_t proposers,
                              const ref_paxos_options *options) {
  if (!ref_paxos_config_compatible(config, config) || proposers == 0) return DSM_USAGE;
  memset(collector, 0, sizeof *collector);
  collector->options = *options;
  collector->round.key = key;
  collector->round.config = *config;
  collector->acceptors = config->prepare_nodes | config->accept_nodes;
  collector->round.config.accept_nodes = collector->acceptors;
  collector->round.config.accept_quorum = (uint32_t)__builtin_popcountll(collector->acceptors);
  collector->proposers_left = proposers;
  return DSM_OK;
}

void ref_collector_begin(ref_collector *collector, ref_proposer_identity *identity, uint64_t now_us,
                         ref_paxos_outputs *outputs) {
  collector->wake_us = now_us + collector->options.resend_us;
  ref__round_prepare(&collector->round, identity, outputs);
}

static void receive_in_round(ref_collector *collector, ref_proposer_identity *identity,
                             const ref_paxos_message *message, uint64_t now_us,
                             ref_paxos_outputs *outputs) {
  ref_round *round = &collector->round;
  if (!ref__round_receive(round, identity, message)) return;
  if (round->phase == REF_ROUND_PROMISED && !round->value.present) {
    collector->wake_us = now_us + collector->options.resend_us;
    /* Request no further promise. The tombstone's ballot must remain the highest. */
    ref__round_accept(round, identity, false, outputs);
  } else if (round->phase == REF_ROUND_ACCEPTED) {
    enter(collector, REF_COLLECTOR_FORGETTING, identity->node, now_us, outputs);
  } else if (round->phase == REF_ROUND_REFUSED &&
             ++collector->attempt < REF_COLLECTOR_ATTEMPTS_MAX) {
    collector->wake_us =
        now_us + ref__paxos_backoff_us(collector->options.backoff_us, collector->options.seed,
                                       collector->attempt);
  } else {
    end(collector, REF_CHANGE_REFUSED, outputs);
  }
}

dsm_status ref_collector_receive(ref_collector *collector, ref_proposer_identity *identity,
                                 const ref_paxos_message *message, uint64_t now_us,
                                 ref_paxos_outputs *outputs) {
  if (message->key != collector->round.key || message->from >= REF_PAXOS_NODES_MAX)
    return DSM_USAGE;
  if (collector->phase == REF_COLLECTOR_TOMBSTONE) {
    receive_in_round(collector, identity, message, now_us, outputs);
    return DSM_OK;
  }
  if (collector->phase == REF_COLLECTOR_ENDED ||
      ref_ballot_compare(message->ballot, collector->round.ballot) != 0)
    return DSM_OK;
  uint64_t sender = UINT64_C(1) << message->from;
  if (collector->phase == REF_COLLECTOR_FORGETTING) {
    if (message->kind != REF_PAXOS_AGED || message->from != current_proposer(collector))
      return DSM_OK;
    collector->age = message->age;
    enter(collector, REF_COLLECTOR_FENCING, identity->node, now_us, outputs);
    return DSM_OK;
  }
  bool fenced = collector->phase == REF_COLLECTOR_FENCING && message->kind == REF_PAXOS_FENCED &&
                message->about == current_proposer(collector);
  bool erased = collector->phase == REF_COLLECTOR_ERASING && message->kind == REF_PAXOS_ERASED;
  if (!fenced && !erased) return DSM_OK;
  collector->answered |= sender & collector->acceptors;
  if (collector->answered != collector->acceptors) return DSM_OK;
  if (erased) {
    end(collector, REF_CHANGE_DONE, outputs);
    return DSM_OK;
  }
  collector->proposers_left &= collector->proposers_left - 1;
  enter(collector,
        collector->proposers_left != 0 ? REF_COLLECTOR_FORGETTING : REF_COLLECTOR_ERASING,
        identity->node, now_us, outputs);
  return DSM_OK;
}

void ref_collector_tick(ref_collector *collector, ref_proposer_identity *identity, uint64_t now_us,
                        ref_paxos_outputs *outputs) {
  if (collector->phase == REF_COLLECTOR_ENDED || now_us < collector->wake_us) return;
  collector->wake_us = now_us + collector->options.resend_us;
  if (collector->round.phase == REF_ROUND_REFUSED)
    ref__round_prepare(&collector->round, identity, outputs);
  else if (collector->phase == REF_COLLECTOR_TOMBSTONE)
    ref__round_resend(&collector->round, identity->node, outputs);
  else
    send_phase(collector, identity->node, outputs);
}
