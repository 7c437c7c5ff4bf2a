/* The proposer of a CASPaxos register: prepare, accept, retries and backoff. */
#include "caspaxos.h"

#include <string.h>

static bool no_ballot(dsm_ballot ballot) {
  return ballot.counter == 0;
}

static void finish(dsm_register *reg, dsm_change_outcome outcome, dsm_paxos_outputs *outputs) {
  if (outcome != DSM_CHANGE_DONE) {
    reg->round.phase = DSM_ROUND_IDLE;
    reg->stable = false;
  }
  reg->busy = reg->waiting = false;
  outputs->outcome = outcome;
}

static void prepare(dsm_register *reg, dsm_proposer_identity *identity, uint64_t now_us,
                    dsm_paxos_outputs *outputs) {
  reg->stable = reg->waiting = false;
  reg->wake_us = now_us + reg->options.resend_us;
  dsm__round_prepare(&reg->round, identity, outputs);
}

static void want_change(dsm_register *reg, dsm_paxos_outputs *outputs) {
  reg->waiting = true;
  outputs->change_wanted = true;
}

static void accept(dsm_register *reg, dsm_proposer_identity *identity, uint64_t now_us,
                   dsm_paxos_outputs *outputs) {
  if (no_ballot(reg->first_tried)) reg->first_tried = reg->round.ballot;
  reg->last_tried = reg->round.ballot;
  reg->wake_us = now_us + reg->options.resend_us;
  dsm__round_accept(&reg->round, identity, true, outputs);
}

dsm_status dsm_register_init(dsm_register *reg, uint64_t key, const dsm_paxos_config *config,
                             const dsm_paxos_options *options) {
  if (!dsm_paxos_config_compatible(config, config)) return DSM_USAGE;
  memset(reg, 0, sizeof *reg);
  reg->options = *options;
  reg->round.config = *config;
  reg->round.key = key;
  return DSM_OK;
}

dsm_status dsm_register_configure(dsm_register *reg, const dsm_paxos_config *config) {
  if (!dsm_paxos_config_compatible(config, config)) return DSM_USAGE;
  if (reg->busy) return DSM_RETRY;
  reg->round.config = *config;
  reg->stable = false;
  return DSM_OK;
}

dsm_status dsm_register_begin(dsm_register *reg, dsm_proposer_identity *identity, bool repeatable,
                              uint64_t now_us, uint64_t deadline_us, dsm_paxos_outputs *outputs) {
  if (reg->busy) return DSM_RETRY;
  reg->busy = true;
  reg->repeatable = repeatable;
  reg->first_tried = (dsm_ballot){0};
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
  reg->round.phase = DSM_ROUND_PROMISED;
  want_change(reg, outputs);
  return DSM_OK;
}

dsm_status dsm_register_change(dsm_register *reg, dsm_proposer_identity *identity,
                               const dsm_paxos_value *value, uint64_t now_us,
                               dsm_paxos_outputs *outputs) {
  if (!reg->waiting) return DSM_RETRY;
  if (value->size > DSM_PAXOS_VALUE_BYTES_MAX) return DSM_USAGE;
  reg->waiting = false;
  reg->round.value = *value;
  accept(reg, identity, now_us, outputs);
  return DSM_OK;
}

/* A quorum has promised, which decides the outcome of an earlier ACCEPT of this change. If the
 * highest ballot is that ACCEPT's, the change continues. If it is lower, this quorum never accepted
 * the change and never will, so the change restarts. Any other value may or may not include it. */
static void promised(dsm_register *reg, dsm_proposer_identity *identity, uint64_t now_us,
                     dsm_paxos_outputs *outputs) {
  dsm_ballot highest = reg->round.highest;
  if (no_ballot(reg->first_tried) || dsm_ballot_compare(highest, reg->first_tried) < 0)
    want_change(reg, outputs);
  else if (dsm_ballot_compare(highest, reg->first_tried) == 0 ||
           dsm_ballot_compare(highest, reg->last_tried) == 0)
    accept(reg, identity, now_us, outputs);
  else if (reg->repeatable)
    want_change(reg, outputs);
  else
    finish(reg, DSM_CHANGE_UNKNOWN, outputs);
}

dsm_status dsm_register_receive(dsm_register *reg, dsm_proposer_identity *identity,
                                const dsm_paxos_message *message, uint64_t now_us,
                                dsm_paxos_outputs *outputs) {
  dsm_round *round = &reg->round;
  if (message->key != round->key) return DSM_USAGE;
  if (!dsm__round_receive(round, identity, message)) return DSM_OK;
  if (round->phase == DSM_ROUND_PROMISED) {
    promised(reg, identity, now_us, outputs);
  } else if (round->phase == DSM_ROUND_ACCEPTED) {
    uint32_t carried = (uint32_t)__builtin_popcountll(round->carried);
    reg->stable = carried >= round->config.prepare_quorum;
    finish(reg, DSM_CHANGE_DONE, outputs);
  } else if (round->phase == DSM_ROUND_REFUSED) {
    reg->wake_us =
        now_us + dsm__paxos_backoff_us(reg->options.backoff_us, reg->options.seed, reg->attempt);
    reg->attempt++;
  }
  return DSM_OK;
}

void dsm_register_tick(dsm_register *reg, dsm_proposer_identity *identity, uint64_t now_us,
                       dsm_paxos_outputs *outputs) {
  if (!reg->busy) return;
  if (now_us >= reg->deadline_us) {
    finish(reg, no_ballot(reg->first_tried) ? DSM_CHANGE_REFUSED : DSM_CHANGE_UNKNOWN, outputs);
    return;
  }
  /* If the proposer's age has increased, acceptors reject this round's messages. */
  bool aged = reg->round.age != identity->age;
  if (aged || (reg->round.phase == DSM_ROUND_REFUSED && now_us >= reg->wake_us)) {
    prepare(reg, identity, now_us, outputs);
  } else if (now_us >= reg->wake_us && !reg->waiting) {
    reg->wake_us = now_us + reg->options.resend_us;
    dsm__round_resend(&reg->round, identity->node, outputs);
  }
}
