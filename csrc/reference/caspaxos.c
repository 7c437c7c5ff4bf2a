/* The proposer's side of a CASPaxos register, the fence of its acceptors, and membership steps. */
#include "caspaxos.h"

#include <string.h>

static bool no_ballot(ref_ballot ballot) {
  return ballot.counter == 0;
}

static void finish(ref_register *reg, ref_change_outcome outcome, ref_paxos_outputs *outputs) {
  if (outcome != REF_CHANGE_DONE) {
    reg->round.phase = REF_ROUND_IDLE;
    reg->stable = false;
  }
  reg->busy = reg->waiting = false;
  outputs->outcome = outcome;
}

static void prepare(ref_register *reg, ref_proposer_identity *identity, uint64_t now_us,
                    ref_paxos_outputs *outputs) {
  reg->stable = reg->waiting = false;
  reg->wake_us = now_us + reg->options.resend_us;
  ref__round_prepare(&reg->round, identity, outputs);
}

static void want_change(ref_register *reg, ref_paxos_outputs *outputs) {
  reg->waiting = true;
  outputs->change_wanted = true;
}

static void accept(ref_register *reg, ref_proposer_identity *identity, uint64_t now_us,
                   ref_paxos_outputs *outputs) {
  if (no_ballot(reg->first_tried)) reg->first_tried = reg->round.ballot;
  reg->last_tried = reg->round.ballot;
  reg->wake_us = now_us + reg->options.resend_us;
  ref__round_accept(&reg->round, identity, true, outputs);
}

dsm_status ref_register_init(ref_register *reg, uint64_t key, const ref_paxos_config *config,
                             const ref_paxos_options *options) {
  if (!ref_paxos_config_compatible(config, config)) return DSM_USAGE;
  memset(reg, 0, sizeof *reg);
  reg->options = *options;
  reg->round.config = *config;
  reg->round.key = key;
  return DSM_OK;
}

dsm_status ref_register_configure(ref_register *reg, const ref_paxos_config *config) {
  if (!ref_paxos_config_compatible(config, config)) return DSM_USAGE;
  if (reg->busy) return DSM_RETRY;
  reg->round.config = *config;
  reg->stable = false;
  return DSM_OK;
}

dsm_status ref_register_begin(ref_register *reg, ref_proposer_identity *identity, bool repeatable,
                              uint64_t now_us, uint64_t deadline_us, ref_paxos_outputs *outputs) {
  if (reg->busy) return DSM_RETRY;
  reg->busy = true;
  reg->repeatable = repeatable;
  reg->first_tried = (ref_ballot){0};
  reg->attempt = 0;
  reg->deadline_us = deadline_us;
  if (!reg->stable || reg->round.age != identity->age) {
    prepare(reg, identity, now_us, outputs);
    return DSM_OK;
  }
  /* The acceptors promised `next` when they accepted the last value, so that value is current. */
  reg->stable = false;
  reg->round.highest = reg->round.ballot;
  reg->round.ballot = reg->round.next;
  reg->round.phase = REF_ROUND_PROMISED;
  want_change(reg, outputs);
  return DSM_OK;
}

dsm_status ref_register_change(ref_register *reg, ref_proposer_identity *identity,
                               const ref_paxos_value *value, uint64_t now_us,
                               ref_paxos_outputs *outputs) {
  if (!reg->waiting) return DSM_RETRY;
  if (value->size > REF_PAXOS_VALUE_BYTES_MAX) return DSM_USAGE;
  reg->waiting = false;
  reg->round.value = *value;
  accept(reg, identity, now_us, outputs);
  return DSM_OK;
}

/* A quorum has promised, which decides the outcome of an earlier ACCEPT of this change. If the
 * highest ballot is that ACCEPT's, the change continues. If it is lower, this quorum never accepted
 * the change and never will, so the change restarts. Any other value may or may not include it. */
static void promised(ref_register *reg, ref_proposer_identity *identity, uint64_t now_us,
                     ref_paxos_outputs *outputs) {
  ref_ballot highest = reg->round.highest;
  if (no_ballot(reg->first_tried) || ref_ballot_compare(highest, reg->first_tried) < 0)
    want_change(reg, outputs);
  else if (ref_ballot_compare(highest, reg->first_tried) == 0 ||
           ref_ballot_compare(highest, reg->last_tried) == 0)
    accept(reg, identity, now_us, outputs);
  else if (reg->repeatable)
    want_change(reg, outputs);
  else
    finish(reg, REF_CHANGE_UNKNOWN, outputs);
}

dsm_status ref_register_receive(ref_register *reg, ref_proposer_identity *identity,
                                const ref_paxos_message *message, uint64_t now_us,
                                ref_paxos_outputs *outputs) {
  ref_round *round = &reg->round;
  if (message->key != round->key) return DSM_USAGE;
  if (!ref__round_receive(round, identity, message)) return DSM_OK;
  if (round->phase == REF_ROUND_PROMISED) {
    promised(reg, identity, now_us, outputs);
  } else if (round->phase == REF_ROUND_ACCEPTED) {
    uint32_t carried = (uint32_t)__builtin_popcountll(round->carried);
    reg->stable = carried >= round->config.prepare_quorum;
    finish(reg, REF_CHANGE_DONE, outputs);
  } else if (round->phase == REF_ROUND_REFUSED) {
    reg->wake_us =
        now_us + ref__paxos_backoff_us(reg->options.backoff_us, reg->options.seed, reg->attempt);
    reg->attempt++;
  }
  return DSM_OK;
}

void ref_register_tick(ref_register *reg, ref_proposer_identity *identity, uint64_t now_us,
                       ref_paxos_outputs *outputs) {
  if (!reg->busy) return;
  if (now_us >= reg->deadline_us) {
    finish(reg, no_ballot(reg->first_tried) ? REF_CHANGE_REFUSED : REF_CHANGE_UNKNOWN, outputs);
    return;
  }
  /* If the proposer's age has increased, acceptors reject this round's messages. */
  bool aged = reg->round.age != identity->age;
  if (aged || (reg->round.phase == REF_ROUND_REFUSED && now_us >= reg->wake_us)) {
    prepare(reg, identity, now_us, outputs);
  } else if (now_us >= reg->wake_us && !reg->waiting) {
    reg->wake_us = now_us + reg->options.resend_us;
    ref__round_resend(&reg->round, identity->node, outputs);
  }
}

void ref_fence_init(ref_fence *fence) {
  memset(fence, 0, sizeof *fence);
}

bool ref_fence_admits(const ref_fence *fence, const ref_paxos_message *message) {
  if (message->kind != REF_PAXOS_PREPARE && message->kind != REF_PAXOS_ACCEPT) return true;
  return message->from < REF_PAXOS_NODES_MAX && message->age >= fence->age[message->from];
}

dsm_status ref_fence_receive(ref_fence *fence, uint32_t node, const ref_paxos_message *message,
                             ref_paxos_outputs *outputs) {
  if (message->kind != REF_PAXOS_FENCE || message->about >= REF_PAXOS_NODES_MAX ||
      message->from >= REF_PAXOS_NODES_MAX)
    return DSM_USAGE;
  if (message->age > fence->age[message->about]) {
    fence->age[message->about] = message->age;
    outputs->persist_fence = true;
  }
  ref_paxos_message *answer =
      ref__paxos_emit(outputs->once_durable, &outputs->once_durable_count, REF_PAXOS_FENCED,
                      message->key, node, UINT64_C(1) << message->from);
  answer->ballot = message->ballot;
  answer->about = message->about;
  answer->age = message->age;
  return DSM_OK;
}

dsm_status ref_proposer_identity_forget(ref_proposer_identity *identity,
                                        const ref_paxos_message *message,
                                        ref_paxos_outputs *outputs) {
  if (message->kind != REF_PAXOS_FORGET || message->from >= REF_PAXOS_NODES_MAX) return DSM_USAGE;
  if (message->ballot.counter > identity->counter) identity->counter = message->ballot.counter;
  identity->age++;
  outputs->persist_identity = true;
  ref_paxos_message *answer =
      ref__paxos_emit(outputs->once_durable, &outputs->once_durable_count, REF_PAXOS_AGED,
                      message->key, identity->node, UINT64_C(1) << message->from);
  answer->ballot = message->ballot;
  answer->age = identity->age;
  return DSM_OK;
}

static uint32_t majority_of(uint64_t nodes) {
  return (uint32_t)__builtin_popcountll(nodes) / 2 + 1;
}

/* From an odd set to an even one (section 2.3.1), the accept quorum grows first. After a rescan,
 * the prepare quorum may count the new acceptor. An even set acts like the next odd one with a
 * member down (section 2.3.2), so it needs one step. */
uint32_t ref_members_expand(uint64_t nodes, uint32_t node,
                            ref_member_step steps[REF_MEMBER_STEPS_MAX]) {
  if (node >= REF_PAXOS_NODES_MAX || nodes == 0 || (nodes >> node & 1)) return 0;
  uint64_t all = nodes | UINT64_C(1) << node;
  uint32_t count = 0;
  if (__builtin_popcountll(nodes) % 2 == 1)
    steps[count++] = (ref_member_step){{nodes, all, majority_of(nodes), majority_of(all)}, true};
  steps[count++] = (ref_member_step){ref_paxos_config_majority(all), false};
  return count;
}

/* The reverse of expansion. A value that an odd set accepted may have too few replicas in the even
 * remainder for a further removal, so a rescan follows. From an even set, the intermediate accept
 * quorums leave enough replicas on the remaining nodes. */
uint32_t ref_members_shrink(uint64_t nodes, uint32_t node,
                            ref_member_step steps[REF_MEMBER_STEPS_MAX]) {
  if (node >= REF_PAXOS_NODES_MAX || !(nodes >> node & 1)) return 0;
  uint64_t rest = nodes & ~(UINT64_C(1) << node);
  if (rest == 0) return 0;
  bool odd = __builtin_popcountll(rest) % 2 == 1;
  uint32_t count = 0;
  if (odd)
    steps[count++] = (ref_member_step){{rest, nodes, majority_of(rest), majority_of(nodes)}, false};
  steps[count++] = (ref_member_step){ref_paxos_config_majority(rest), !odd};
  return count;
}
