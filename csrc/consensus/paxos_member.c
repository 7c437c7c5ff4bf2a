/* Multi-Paxos for a member, built on the register and the acceptor of proto/caspaxos.h.
 *
 * Instance n decides step n (steps.h). Only the latest step matters, so all instances share one
 * register and an acceptor saves one record.
 *
 *   I  a value that a prepare finds, and that is not known to be chosen, is proposed unchanged. Any
 *      value accepted above the ballot of a chosen step is therefore that step or a later one
 *   I  an acceptor saves its record, with the incarnation that its ballots name, before it answers
 *
 * Every majority has an acceptor that accepted the latest chosen step or a later one. For a read
 * the member asks a majority for their step numbers, and answers once it knows the highest step.
 *
 * The member that prepared last is the leader. Each accept carries the promise for the next one, so
 * a step takes one round. After a kill, the next prepare finds what a majority has accepted.
 */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "../base/check.h"
#include "../base/hash.h"
#include "../proto/caspaxos.h"
#include "steps.h"

#define RESEND_US 30000u
#define BACKOFF_US 2000u
#define REPEAT_US 100000u /* the leader repeats the chosen step for members that missed it */
#define OWN_MAX 8u
#define REGISTER_KEY 0u

enum { SAVED_ACCEPTOR = 1 };

typedef struct saved_acceptor {
  uint64_t incarnation;
  dsm_acceptor acceptor;
} saved_acceptor;

typedef struct paxos_state {
  dsm_steps steps;
  dsm_proposer_identity identity;
  dsm_acceptor acceptor;
  dsm_register latest;
  uint64_t repeat_us;
  unsigned leader;
  unsigned own_count;
  dsm_paxos_message own[OWN_MAX]; /* messages to this member itself */
} paxos_state;

static dsm_step step_of(const dsm_paxos_value *value) {
  dsm_step out = {0};
  if (value->present && value->size == sizeof out) memcpy(&out, value->bytes, sizeof out);
  return out;
}

static uint64_t accepted_number(const paxos_state *self) {
  return step_of(&self->acceptor.value).number;
}

/* The presumed leader: the member that this acceptor has promised, or else the first member. */
static unsigned leader_of(const dsm_member *member) {
  const paxos_state *self = member->state;
  dsm_ballot promised = self->acceptor.promised;
  bool is_alive = promised.counter && promised.node < member->group.replica_count &&
                  dsm_member_is_driven(member, promised.node);
  return is_alive ? promised.node : dsm_member_first(member, DSM_GROUP_SIZE_MAX);
}

/* A region has one register, and every member is an acceptor. */
static void reset_register(dsm_member *member, dsm_paxos_options options) {
  paxos_state *self = member->state;
  dsm_paxos_config config = dsm_paxos_config_majority(dsm_all_members(member));
  dsm_status status = dsm_register_init(&self->latest, REGISTER_KEY, &config, &options);
  DSM_ASSERT(status == DSM_OK);
}

/* ---- sending and saving ---- */

static void save_acceptor(dsm_member *member) {
  const paxos_state *self = member->state;
  saved_acceptor saved = {self->identity.incarnation, self->acceptor};
  dsm_member_save(member, SAVED_ACCEPTOR, &saved, sizeof saved);
}

static void send_messages(dsm_member *member, const dsm_paxos_message *messages, uint32_t count) {
  paxos_state *self = member->state;
  for (uint32_t i = 0; i < count; i++) {
    const dsm_paxos_message *message = &messages[i];
    for (unsigned replica = 0; replica < member->group.replica_count; replica++)
      if (message->to & dsm_replica_bit(replica) && replica != member->replica)
        dsm_member_send(member, replica, (uint8_t)message->kind, message, sizeof *message);
    bool own = message->to & dsm_replica_bit(member->replica) && !dsm_member_is_stopping(member);
    if (own && self->own_count < OWN_MAX) self->own[self->own_count++] = *message;
  }
}

/* Sends the latest chosen step to all other members. */
static void repeat_decision(dsm_member *member, uint64_t now_us) {
  paxos_state *self = member->state;
  dsm_paxos_message chosen = {.kind = DSM_PAXOS_CHOSEN,
                              .from = member->replica,
                              .to = dsm_all_members(member) & ~dsm_replica_bit(member->replica)};
  dsm_paxos_value_set(&chosen.value, &self->steps.latest, sizeof self->steps.latest);
  if (self->steps.latest.number) send_messages(member, &chosen, 1);
  self->repeat_us = now_us + REPEAT_US;
}

/* ---- handling the core's outputs ---- */

/* Computes the register's next value from the value that the prepare found. */
static dsm_paxos_value next_value(const dsm_member *member) {
  const paxos_state *self = member->state;
  dsm_paxos_value value = self->latest.round.value;
  if (step_of(&value).number > self->steps.latest.number) return value;
  dsm_step next = dsm_steps_next(member, &self->steps);
  dsm_paxos_value_set(&value, &next, sizeof next);
  return value;
}

static void process_outputs(dsm_member *member, const dsm_paxos_outputs *out, uint64_t now_us) {
  paxos_state *self = member->state;
  if (out->persist) save_acceptor(member);
  send_messages(member, out->now, out->now_count);
  send_messages(member, out->once_durable, out->once_durable_count);
  if (out->change_wanted) {
    dsm_paxos_outputs more;
    dsm_paxos_value value = next_value(member);
    dsm_paxos_outputs_clear(&more);
    dsm_register_change(&self->latest, &self->identity, &value, now_us, &more);
    send_messages(member, more.now, more.now_count);
  }
  if (out->outcome != DSM_CHANGE_DONE) return;
  dsm_step chosen = step_of(&self->latest.round.value);
  dsm_steps_learn(member, &self->steps, &chosen);
  repeat_decision(member, now_us);
}

/* The acceptor has promised another proposer, which must complete any change started here. */
static void step_down(dsm_member *member) {
  paxos_state *self = member->state;
  if (!self->latest.busy && !self->latest.stable) return;
  reset_register(member, self->latest.options);
  dsm_steps_yield(member, &self->steps);
}

static void handle_message(dsm_member *member, const dsm_paxos_message *message, uint64_t now_us) {
  paxos_state *self = member->state;
  dsm_paxos_outputs out;
  dsm_paxos_outputs_clear(&out);
  if (message->kind == DSM_PAXOS_CHOSEN) {
    dsm_step chosen = step_of(&message->value);
    dsm_steps_learn(member, &self->steps, &chosen);
  } else if (message->kind == DSM_PAXOS_PREPARE || message->kind == DSM_PAXOS_ACCEPT) {
    dsm_acceptor_receive(&self->acceptor, member->replica, message, &out);
    if (self->acceptor.promised.node != member->replica) step_down(member);
  } else {
    dsm_register_receive(&self->latest, &self->identity, message, now_us, &out);
  }
  process_outputs(member, &out, now_us);
}

static void begin(dsm_member *member, uint64_t now_us) {
  paxos_state *self = member->state;
  dsm_paxos_outputs out;
  dsm_paxos_outputs_clear(&out);
  self->steps.lead = false;
  self->latest.options.resend_us = RESEND_US + member->round_trip_us / 4;
  self->latest.options.backoff_us = BACKOFF_US + member->round_trip_us / 4;
  if (self->identity.counter < self->acceptor.promised.counter)
    self->identity.counter = self->acceptor.promised.counter;
  dsm_register_begin(&self->latest, &self->identity, true, now_us, UINT64_MAX, &out);
  process_outputs(member, &out, now_us);
}

/* Processes pending work after any input. */
static void process_pending(dsm_member *member, uint64_t now_us) {
  paxos_state *self = member->state;
  while (self->own_count || (!self->latest.busy && dsm_steps_wanted(member, &self->steps))) {
    dsm_paxos_message first = self->own[0];
    if (self->own_count) {
      memmove(self->own, self->own + 1, --self->own_count * sizeof first);
      handle_message(member, &first, now_us);
    } else {
      begin(member, now_us);
    }
  }
  if (dsm_steps_has_quorum(member, &self->steps) &&
      self->steps.latest.number >= self->steps.query.number)
    dsm_steps_answer(member, &self->steps);
  unsigned leader = leader_of(member);
  dsm_member_publish_leader(member, self->acceptor.promised.counter, leader);
  self->leader = leader;
  member->wake_us = leader == member->replica ? self->repeat_us : now_us + REPEAT_US;
  if (self->latest.busy && self->latest.wake_us < member->wake_us)
    member->wake_us = self->latest.wake_us;
}

/* ---- the protocol ------------------------------------------------------------------------------
 */

static void paxos_close(dsm_member *member) {
  free(member->state);
  member->state = NULL;
}

static dsm_status load(dsm_member *member, paxos_state *self) {
  saved_acceptor saved = {0};
  uint32_t length;
  dsm_status status = DSM_OK;
  if (dsm_member_has_saved_state(member))
    status = dsm_member_load(member, SAVED_ACCEPTOR, &saved, sizeof saved, &length);
  if (status == DSM_NOT_FOUND) status = DSM_NO_REPLICAS;
  self->acceptor = saved.acceptor;
  self->identity = (dsm_proposer_identity){.node = member->replica,
                                           .incarnation = (uint32_t)saved.incarnation + 1};
  self->steps.query.ticket = (saved.incarnation + 1) << 32;
  return status;
}

static dsm_status paxos_open(dsm_member *member, uint64_t now_us) {
  dsm_paxos_options options = {RESEND_US, BACKOFF_US, dsm_os_random_u64()};
  paxos_state *self = calloc(1, sizeof *self);
  if (!self) return DSM_OS;
  member->state = self;
  self->leader = DSM_GROUP_SIZE_MAX;
  dsm_status status = load(member, self);
  reset_register(member, options);
  if (status != DSM_OK) {
    paxos_close(member);
    return status;
  }
  save_acceptor(member);
  self->steps.lead = leader_of(member) == member->replica; /* discovers the latest chosen step */
  process_pending(member, now_us);
  return DSM_OK;
}

/* The core resends as long as a quorum is still possible. After one refusal, an acceptor that has
 * not answered by the next resend counts as refusing, because it may be dead or cut off. */
static void stop_waiting(paxos_state *self, uint64_t now_us, dsm_paxos_outputs *out) {
  const dsm_round *round = &self->latest.round;
  if (!self->latest.busy || !round->refused || now_us < self->latest.wake_us) return;
  for (unsigned replica = 0; replica < DSM_GROUP_SIZE_MAX; replica++) {
    dsm_paxos_message refusal = {
        .key = REGISTER_KEY, .kind = DSM_PAXOS_REFUSE, .from = replica, .ballot = round->ballot};
    if (!(round->replied & dsm_replica_bit(replica)))
      dsm_register_receive(&self->latest, &self->identity, &refusal, now_us, out);
  }
}

static void paxos_tick(dsm_member *member, uint64_t now_us) {
  paxos_state *self = member->state;
  dsm_paxos_outputs out;
  dsm_paxos_outputs_clear(&out);
  stop_waiting(self, now_us, &out);
  dsm_register_tick(&self->latest, &self->identity, now_us, &out);
  process_outputs(member, &out, now_us);
  if (self->leader == member->replica && now_us >= self->repeat_us) repeat_decision(member, now_us);
  process_pending(member, now_us);
}

static void paxos_propose(dsm_member *member, dsm_cut cut, uint64_t now_us) {
  paxos_state *self = member->state;
  dsm_steps_propose(member, &self->steps, cut, leader_of(member), now_us);
  process_pending(member, now_us);
}

static void paxos_receive(dsm_member *member, const dsm_message *message, uint64_t now_us) {
  paxos_state *self = member->state;
  dsm_paxos_message decoded;
  if (!dsm_steps_receive(member, &self->steps, message, leader_of(member), accepted_number(self))) {
    if (message->bytes != DSM_MESSAGE_HEAD_BYTES + sizeof decoded) return;
    memcpy(&decoded, message->body, sizeof decoded);
    if (decoded.from != message->from || decoded.kind != message->kind ||
        decoded.key != REGISTER_KEY ||
        (decoded.value.present && decoded.value.size != sizeof(dsm_step)))
      return;
    handle_message(member, &decoded, now_us);
  }
  process_pending(member, now_us);
}

static void paxos_read(dsm_member *member, uint64_t upto, uint64_t now_us) {
  paxos_state *self = member->state;
  dsm_steps_query(member, &self->steps, upto, accepted_number(self), now_us);
  /* A reported step was started but never completed. */
  if (dsm_steps_has_quorum(member, &self->steps) &&
      dsm_steps_timed_out(member, &self->steps, &self->steps.query.since_us, now_us))
    self->steps.lead = true;
  process_pending(member, now_us);
}

/* The first live member replaces a leader that has exited. */
static void paxos_died(dsm_member *member, unsigned replica, uint64_t now_us) {
  paxos_state *self = member->state;
  if (self->leader != replica) return;
  dsm_member_retry_proposals(member);
  self->steps.lead = dsm_member_first(member, replica) == member->replica;
  process_pending(member, now_us);
}

/* Maps a ballot to one number with the same order. */
static uint64_t rank_of(dsm_ballot ballot) {
  return ballot.counter << 19 | ballot.node << 16 | (uint16_t)ballot.incarnation;
}

static int describe(const dsm_message *message, char *text, size_t capacity) {
  static const char *const names[] = {"?",        "prepare", "promise", "accept",
                                      "accepted", "refuse",  "chosen"};
  dsm_paxos_message content;
  if (message->kind >= sizeof names / sizeof *names)
    return dsm_steps_describe(message, text, capacity);
  memcpy(&content, message->body, sizeof content);
  dsm_step step = step_of(&content.value);
  char ballot[48] = "", number[32] = "";
  if (message->kind != DSM_PAXOS_CHOSEN)
    snprintf(ballot, sizeof ballot, " ballot %" PRIu64 ".%u%s", content.ballot.counter,
             content.ballot.node, step.number ? "," : "");
  if (step.number) snprintf(number, sizeof number, " step %" PRIu64, step.number);
  return snprintf(
      text, capacity, "%s%s%s\tballot=%" PRIu64 " accepted=%" PRIu64 " step=%" PRIu64 " value=%u",
      names[message->kind], ballot, number, rank_of(content.ballot), rank_of(content.accepted),
      step.number, (uint32_t)dsm_hash64(&step, sizeof step, 0));
}

const dsm_protocol dsm_paxos_protocol = {.name = "paxos",
                                         .describe = describe,
                                         .open = paxos_open,
                                         .close = paxos_close,
                                         .receive = paxos_receive,
                                         .tick = paxos_tick,
                                         .propose = paxos_propose,
                                         .read = paxos_read,
                                         .died = paxos_died};
