/* Two-phase commit for a member, built on proto/two_phase_commit.h.
 *
 * Each transaction decides one step (steps.h). The coordinator prepares the members that respond.
 * When all have voted yes, it swaps the step into the shared record (decision_record.h), if that
 * still holds the previous step. The swap is the decision, and no member is awaited after it.
 *
 *   I  the record defines the only order, even with two coordinators. A coordinator that finds its
 *      step number taken aborts, and learns the decided step
 *   I  a member reads the record only after it has heard from a majority. The record bypasses the
 *      emulated links, so this keeps a minority from deciding or learning
 *   I  a member that votes too late is left out until it responds again, if a majority remains
 *
 * A read asks a majority and then reads the record.
 *
 * The prepared data are the requests, which are in their logs already, and a vote binds no member.
 * Members therefore save no state. After a kill before the swap, the cuts are proposed again.
 */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "../proto/two_phase_commit.h"
#include "decision_record.h"

#define VOTE_US 60000u /* doubled while no majority votes in time, as links may be slow */
#define DOUBLINGS_MAX 4u
#define RESEND_US 25000u
#define REPEAT_US 100000u /* the leader repeats its decision and learns which members respond */
#define OWN_MAX 8u

/* Every message carries the latest decision that its sender knows. */
typedef struct wire_message {
  dsm_two_phase_message message;
  dsm_decision latest;
} wire_message;

typedef struct two_phase_state {
  dsm_steps steps;
  uint64_t transaction; /* the transaction that decided the latest step */
  dsm_coordinator coordinator;
  dsm_step proposed; /* the step that the coordinator proposed */
  dsm_participant participant;
  uint64_t missed; /* members that did not vote in time */
  uint64_t repeat_us;
  uint16_t serial;
  unsigned doublings;
  unsigned leader;
  unsigned own_count;
  dsm_two_phase_message own[OWN_MAX]; /* messages to this member itself */
} two_phase_state;

static bool is_preparing(const two_phase_state *self) {
  return self->coordinator.state == DSM_COORDINATOR_PREPARING;
}

/* The leader is the member that decided last, or else the first member. */
static unsigned leader_of(const dsm_member *member) {
  const two_phase_state *self = member->state;
  unsigned last = self->transaction & 7;
  bool is_alive =
      self->transaction && last < member->group.replica_count && dsm_member_is_driven(member, last);
  return is_alive ? last : dsm_member_first(member, DSM_GROUP_SIZE_MAX);
}

static void learn(dsm_member *member, const dsm_decision *decided) {
  two_phase_state *self = member->state;
  if (decided->step.number <= self->steps.latest.number) return;
  self->transaction = decided->transaction;
  /* Observations made as the coordinator will be stale when this member leads again. */
  if ((self->transaction & 7) != member->replica) self->missed = self->doublings = 0;
  dsm_steps_learn(member, &self->steps, &decided->step);
}

static void send_messages(dsm_member *member, const dsm_two_phase_message *messages,
                          uint32_t count) {
  two_phase_state *self = member->state;
  for (uint32_t i = 0; i < count; i++) {
    wire_message wire = {messages[i], {self->steps.latest, self->transaction}};
    if (messages[i].to != member->replica)
      dsm_member_send(member, messages[i].to, (uint8_t)messages[i].kind, &wire, sizeof wire);
    else if (self->own_count < OWN_MAX)
      self->own[self->own_count++] = messages[i];
  }
}

/* ---- the record --------------------------------------------------------------------------------
 */

/* Learns the latest decision and returns the record's version. A majority has just responded. If
 * the record is corrupt, the published cuts stand in for it until the next decision replaces it. */
static uint64_t read_record(dsm_member *member) {
  dsm_decision held;
  uint64_t version;
  if (dsm_decision_read(member, &held, &version)) {
    learn(member, &held);
    return version;
  }
  for (uint8_t replica = 0; replica < member->group.replica_count; replica++)
    dsm_member_decide(
        member, (dsm_cut){dsm_requests_decided(member->space, &member->group, replica), replica});
  return version;
}

/* All have voted yes. Records the step, unless another transaction has taken its number. */
static dsm_two_phase_outcome decide(dsm_member *member) {
  two_phase_state *self = member->state;
  dsm_decision ours = {self->proposed, self->coordinator.transaction};
  for (;;) {
    uint64_t version = read_record(member);
    if (self->steps.latest.number >= ours.step.number) return DSM_OUTCOME_ABORTED;
    if (dsm_decision_replace(member, &ours, version)) break;
  }
  learn(member, &ours);
  return DSM_OUTCOME_COMMITTED;
}

/* ---- coordinator and participant ---- */

static void coordinate(dsm_member *member, dsm_two_phase_outputs *out) {
  two_phase_state *self = member->state;
  if (out->decide) {
    dsm_two_phase_outputs_clear(out);
    dsm_coordinator_decided(&self->coordinator, decide(member), out);
  }
  send_messages(member, out->messages, out->message_count);
  if (out->outcome == DSM_OUTCOME_COMMITTED) {
    self->missed &= ~self->coordinator.participants;
    if (self->doublings) self->doublings--;
  }
  bool taken =
      out->outcome == DSM_OUTCOME_ABORTED && self->steps.latest.number >= self->proposed.number;
  if (taken && leader_of(member) != member->replica) dsm_steps_yield(member, &self->steps);
}

static void participate(dsm_member *member, const dsm_two_phase_message *message) {
  two_phase_state *self = member->state;
  dsm_participant *side = &self->participant;
  uint64_t transaction = message->transaction;
  dsm_two_phase_outputs out;
  dsm_two_phase_outputs_clear(&out);
  if (side->transaction != transaction) {
    dsm_participant_init(side, transaction, member->replica, message->from);
    if (message->kind == DSM_TWO_PHASE_COMMIT) dsm_participant_recover(side);
  }
  dsm_participant_receive(side, message, &out);
  if (out.vote_wanted) {
    bool is_next = transaction >> 19 > self->steps.latest.number;
    dsm_participant_vote(side, is_next ? DSM_VOTE_YES : DSM_VOTE_NO, &out);
  }
  send_messages(member, out.messages, out.message_count);
}

static void handle_message(dsm_member *member, const dsm_two_phase_message *message,
                           uint64_t now_us) {
  two_phase_state *self = member->state;
  dsm_two_phase_outputs out;
  if (message->kind == DSM_TWO_PHASE_ACKNOWLEDGE) {
    bool in_time = now_us + REPEAT_US - self->repeat_us < VOTE_US;
    if (in_time) self->missed &= ~dsm_replica_bit(message->from);
  } else if (message->kind == DSM_TWO_PHASE_VOTE) {
    dsm_two_phase_outputs_clear(&out);
    dsm_coordinator_receive(&self->coordinator, message, &out);
    coordinate(member, &out);
  } else {
    participate(member, message);
  }
}

static void begin(dsm_member *member, uint64_t now_us) {
  two_phase_state *self = member->state;
  uint64_t replicas = 0;
  dsm_two_phase_outputs out;
  for (unsigned replica = 0; replica < member->group.replica_count; replica++)
    if (dsm_member_is_driven(member, replica)) replicas |= dsm_replica_bit(replica);
  replicas &= ~self->missed | dsm_replica_bit(member->replica);
  if (!dsm_is_majority(member, replicas)) replicas = dsm_all_members(member);
  self->steps.lead = false;
  self->proposed = dsm_steps_next(member, &self->steps);
  uint64_t transaction =
      self->proposed.number << 19 | (uint64_t)++self->serial << 3 | member->replica;
  dsm_two_phase_outputs_clear(&out);
  /* At first only the nearest majority is awaited. */
  uint64_t trip_us = self->doublings ? member->round_trip_us : member->majority_trip_us;
  dsm_two_phase_options options = {(VOTE_US << self->doublings) + trip_us + trip_us / 4,
                                   RESEND_US + trip_us / 4};
  dsm_coordinator_init(&self->coordinator, transaction, member->replica, replicas, &options);
  dsm_coordinator_begin(&self->coordinator, now_us, &out);
  coordinate(member, &out);
}

static void repeat_decision(dsm_member *member, uint64_t now_us) {
  two_phase_state *self = member->state;
  self->repeat_us = now_us + REPEAT_US;
  for (unsigned replica = 0; self->transaction && replica < member->group.replica_count;
       replica++) {
    dsm_two_phase_message commit = {.transaction = self->transaction,
                                    .kind = DSM_TWO_PHASE_COMMIT,
                                    .from = member->replica,
                                    .to = replica};
    if (replica != member->replica) send_messages(member, &commit, 1);
  }
}

/* Processes pending work after any input. */
static void process_pending(dsm_member *member, uint64_t now_us) {
  two_phase_state *self = member->state;
  while (self->own_count || (!is_preparing(self) && dsm_steps_wanted(member, &self->steps))) {
    dsm_two_phase_message first = self->own[0];
    if (self->own_count) {
      memmove(self->own, self->own + 1, --self->own_count * sizeof first);
      handle_message(member, &first, now_us);
    } else {
      begin(member, now_us);
    }
  }
  if (dsm_steps_has_quorum(member, &self->steps)) {
    read_record(member);
    dsm_steps_answer(member, &self->steps);
  }
  unsigned leader = leader_of(member);
  dsm_member_publish_leader(member, self->steps.latest.number, leader);
  self->leader = leader;
  member->wake_us = leader == member->replica ? self->repeat_us : now_us + REPEAT_US;
  if (is_preparing(self) && self->coordinator.resend_at_us < member->wake_us)
    member->wake_us = self->coordinator.resend_at_us;
}

/* ---- the protocol ------------------------------------------------------------------------------
 */

static void two_phase_close(dsm_member *member) {
  free(member->state);
  member->state = NULL;
}

static dsm_status two_phase_open(dsm_member *member, uint64_t now_us) {
  two_phase_state *self = calloc(1, sizeof *self);
  if (!self) return DSM_OS;
  member->state = self;
  self->leader = DSM_GROUP_SIZE_MAX;
  self->serial = (uint16_t)dsm_os_random_u64();
  self->steps.query.ticket = dsm_os_random_u64();
  self->steps.lead = true; /* a member that knows a later step votes no and reports it */
  process_pending(member, now_us);
  return DSM_OK;
}

static void two_phase_tick(dsm_member *member, uint64_t now_us) {
  two_phase_state *self = member->state;
  dsm_two_phase_outputs out;
  dsm_two_phase_outputs_clear(&out);
  if (is_preparing(self)) {
    uint64_t queried = self->coordinator.participants,
             unresponsive = queried & ~self->coordinator.yes;
    dsm_coordinator_tick(&self->coordinator, now_us, &out);
    if (out.outcome) {
      self->missed = (self->missed & ~queried) | unresponsive;
      if (!dsm_is_majority(member, queried & ~unresponsive) && self->doublings < DOUBLINGS_MAX)
        self->doublings++;
    }
    coordinate(member, &out);
  }
  if (self->leader == member->replica && now_us >= self->repeat_us) repeat_decision(member, now_us);
  process_pending(member, now_us);
}

static void two_phase_propose(dsm_member *member, dsm_cut cut, uint64_t now_us) {
  two_phase_state *self = member->state;
  dsm_steps_propose(member, &self->steps, cut, leader_of(member), now_us);
  process_pending(member, now_us);
}

static void two_phase_receive(dsm_member *member, const dsm_message *message, uint64_t now_us) {
  two_phase_state *self = member->state;
  wire_message wire;
  if (!dsm_steps_receive(member, &self->steps, message, leader_of(member), 0)) {
    if (message->bytes != DSM_MESSAGE_HEAD_BYTES + sizeof wire) return;
    memcpy(&wire, message->body, sizeof wire);
    if (wire.message.from != message->from || wire.message.kind != message->kind) return;
    learn(member, &wire.latest);
    handle_message(member, &wire.message, now_us);
  }
  process_pending(member, now_us);
}

static void two_phase_read(dsm_member *member, uint64_t upto, uint64_t now_us) {
  two_phase_state *self = member->state;
  dsm_steps_query(member, &self->steps, upto, 0, now_us);
  process_pending(member, now_us);
}

/* A transaction that awaits the dead member's vote restarts without it. If that member was the
 * leader, the first live member takes over. */
static void two_phase_died(dsm_member *member, unsigned replica, uint64_t now_us) {
  two_phase_state *self = member->state;
  dsm_two_phase_outputs out;
  dsm_two_phase_outputs_clear(&out);
  self->missed |= dsm_replica_bit(replica);
  if (is_preparing(self) && self->coordinator.participants & dsm_replica_bit(replica)) {
    dsm_coordinator_abort(&self->coordinator, &out);
    coordinate(member, &out);
  }
  if (self->leader == replica) {
    dsm_member_retry_proposals(member);
    self->steps.lead = dsm_member_first(member, replica) == member->replica;
  }
  process_pending(member, now_us);
}

static int describe(const dsm_message *message, char *text, size_t capacity) {
  static const char *const names[] = {"?", "prepare", "vote", "commit", "abort", "acknowledge"};
  wire_message content;
  if (message->kind >= sizeof names / sizeof *names)
    return dsm_steps_describe(message, text, capacity);
  memcpy(&content, message->body, sizeof content);
  const char *no = content.message.vote == DSM_VOTE_NO ? ": no" : "";
  uint64_t transaction = content.message.transaction, step = transaction >> 19;
  return snprintf(text, capacity, "%s step %" PRIu64 "%s\tstep=%" PRIu64 " transaction=%" PRIu64,
                  names[message->kind], step, no, step, transaction);
}

const dsm_protocol dsm_two_phase_protocol = {.name = "two_phase_commit",
                                             .describe = describe,
                                             .open = two_phase_open,
                                             .close = two_phase_close,
                                             .receive = two_phase_receive,
                                             .tick = two_phase_tick,
                                             .propose = two_phase_propose,
                                             .read = two_phase_read,
                                             .died = two_phase_died};
