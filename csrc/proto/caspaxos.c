/* Implements the proposer of a CASPaxos register: prepare, accept, retries and backoff. */
#include "caspaxos.h"

#include <string.h>

/* The delay before retry number `attempt`. It is drawn from the seed, and its range doubles up to
 * 64 times the base. */
static uint64_t backoff_us(uint64_t base_us, uint64_t seed, uint32_t attempt) {
  /* One step of Vigna's splitmix64, so that dueling proposers desynchronize. */
  uint64_t mixed = seed + (attempt + UINT64_C(1)) * UINT64_C(0x9e3779b97f4a7c15);
  mixed = (mixed ^ mixed >> 30) * UINT64_C(0xbf58476d1ce4e5b9);
  mixed = (mixed ^ mixed >> 27) * UINT64_C(0x94d049bb133111eb);
  mixed ^= mixed >> 31;
  uint64_t span_us = base_us << (attempt < 6 ? attempt : 6);
  return base_us + (span_us == 0 ? 0 : mixed % span_us);
}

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
  dsm__round_accept(&reg->round, identity, outputs);
}

void dsm_register_init(dsm_register *reg, uint64_t nodes, const dsm_paxos_options *options) {
  memset(reg, 0, sizeof *reg);
  reg->options = *options;
  reg->round.nodes = nodes;
}

dsm_status dsm_register_begin(dsm_register *reg, dsm_proposer_identity *identity, bool repeatable,
                              uint64_t now_us, uint64_t deadline_us, dsm_paxos_outputs *outputs) {
  if (reg->busy) return DSM_RETRY;
  reg->busy = true;
  reg->repeatable = repeatable;
  reg->first_tried = (dsm_ballot){0};
  reg->attempt = 0;
  reg->deadline_us = deadline_us;
  if (!reg->stable) {
    prepare(reg, identity, now_us, outputs);
    return DSM_OK;
  }
  /* The acceptors promised `next` when they accepted the last value, so that value is the
   * highest. */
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

/* A quorum has promised. If this change was sent before, the highest accepted ballot shows its
 * outcome. If that ballot is one of this change's, the change continues. If it is lower, no
 * acceptor of this quorum accepted the change or ever will, so it restarts. Any other ballot may or
 * may not build on the change. */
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

void dsm_register_receive(dsm_register *reg, dsm_proposer_identity *identity,
                          const dsm_paxos_message *message, uint64_t now_us,
                          dsm_paxos_outputs *outputs) {
  dsm_round *round = &reg->round;
  if (!dsm__round_receive(round, identity, message)) return;
  if (round->phase == DSM_ROUND_PROMISED) {
    promised(reg, identity, now_us, outputs);
  } else if (round->phase == DSM_ROUND_ACCEPTED) {
    reg->stable = round->is_carried;
    finish(reg, DSM_CHANGE_DONE, outputs);
  } else if (round->phase == DSM_ROUND_REFUSED) {
    reg->wake_us = now_us + backoff_us(reg->options.backoff_us, reg->options.seed, reg->attempt);
    reg->attempt++;
  }
}

void dsm_register_tick(dsm_register *reg, dsm_proposer_identity *identity, uint64_t now_us,
                       dsm_paxos_outputs *outputs) {
  if (!reg->busy) return;
  if (now_us >= reg->deadline_us) {
    finish(reg, no_ballot(reg->first_tried) ? DSM_CHANGE_REFUSED : DSM_CHANGE_UNKNOWN, outputs);
    return;
  }
  if (now_us < reg->wake_us || reg->waiting) return;
  if (reg->round.phase == DSM_ROUND_REFUSED) {
    prepare(reg, identity, now_us, outputs);
  } else {
    reg->wake_us = now_us + reg->options.resend_us;
    dsm__round_resend(&reg->round, identity->node, outputs);
  }
}
