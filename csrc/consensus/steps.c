/* Learning steps, forwarding cuts to the leader, and asking a majority for a read. */
#include "steps.h"

#include <stdio.h>

#define TIMEOUT_US 100000u /* wait for the leader; doubled after each failed attempt to lead */
/* A leader may need this many round trips: for the cut and its result, for the current step, and
 * for both phases of the next one. A shorter timeout lets proposers preempt each other. */
#define TIMEOUT_TRIPS 4u
#define TRIES_MAX 3u

typedef struct query_body {
  uint64_t ticket, number;
} query_body;

void dsm_steps_learn(dsm_member *member, dsm_steps *self, const dsm_step *decided) {
  if (decided->number <= self->latest.number) return;
  self->latest = *decided;
  for (unsigned replica = 0; replica < member->group.replica_count; replica++) {
    if (self->latest.positions[replica] <= member->positions[replica]) continue;
    dsm_member_decide(member, (dsm_cut){self->latest.positions[replica], (uint8_t)replica});
    if (self->since_us[replica]) self->tries = 0;
    self->since_us[replica] = 0;
  }
}

bool dsm_steps_wanted(const dsm_member *member, const dsm_steps *self) {
  for (unsigned replica = 0; replica < member->group.replica_count; replica++)
    if (self->wanted[replica] > self->latest.positions[replica]) return true;
  return self->lead;
}

dsm_step dsm_steps_next(const dsm_member *member, const dsm_steps *self) {
  dsm_step next = self->latest;
  next.number++;
  for (unsigned replica = 0; replica < member->group.replica_count; replica++)
    if (self->wanted[replica] > next.positions[replica])
      next.positions[replica] = self->wanted[replica];
  return next;
}

void dsm_steps_yield(dsm_member *member, dsm_steps *self) {
  memset(self->wanted, 0, sizeof self->wanted);
  dsm_member_retry_proposals(member);
}

bool dsm_steps_timed_out(const dsm_member *member, dsm_steps *self, uint64_t *since_us,
                         uint64_t now_us) {
  if (*since_us == 0) *since_us = now_us;
  uint64_t timeout_us =
      ((uint64_t)TIMEOUT_US << self->tries) + (TIMEOUT_TRIPS + self->tries) * member->round_trip_us;
  if (now_us - *since_us < timeout_us) return false;
  *since_us = now_us;
  if (self->tries < TRIES_MAX) self->tries++;
  return true;
}

static void add_cut(const dsm_member *member, dsm_steps *self, dsm_cut cut) {
  if (dsm_member_has_requests(member, cut) && cut.upto > self->wanted[cut.replica])
    self->wanted[cut.replica] = cut.upto;
}

void dsm_steps_propose(dsm_member *member, dsm_steps *self, dsm_cut cut, unsigned leader,
                       uint64_t now_us) {
  uint64_t packed = dsm_cut_pack(cut);
  if (leader == member->replica ||
      dsm_steps_timed_out(member, self, &self->since_us[cut.replica], now_us))
    add_cut(member, self, cut);
  else
    dsm_member_send(member, leader, DSM_MESSAGE_PROPOSE, &packed, sizeof packed);
}

/* A cut is forwarded at most once, so that it cannot circulate forever. */
static void receive_cut(dsm_member *member, dsm_steps *self, const dsm_message *message,
                        unsigned leader) {
  uint64_t packed;
  memcpy(&packed, message->body, sizeof packed);
  dsm_cut cut = dsm_cut_unpack(packed);
  if (leader == member->replica || message->from != cut.replica)
    add_cut(member, self, cut);
  else
    dsm_member_send(member, leader, DSM_MESSAGE_PROPOSE, &packed, sizeof packed);
}

void dsm_steps_query(dsm_member *member, dsm_steps *self, uint64_t upto, uint64_t number,
                     uint64_t now_us) {
  dsm_read_query *query = &self->query;
  if (query->upto == 0)
    *query = (dsm_read_query){.ticket = query->ticket + 1,
                              .upto = upto,
                              .replied = dsm_replica_bit(member->replica),
                              .number = number,
                              .since_us = now_us};
  query_body request = {.ticket = query->ticket};
  for (unsigned replica = 0; replica < member->group.replica_count; replica++)
    if (!(query->replied & dsm_replica_bit(replica)))
      dsm_member_send(member, replica, DSM_MESSAGE_QUERY, &request, sizeof request);
}

bool dsm_steps_has_quorum(const dsm_member *member, const dsm_steps *self) {
  return self->query.upto && dsm_is_majority(member, self->query.replied);
}

void dsm_steps_answer(dsm_member *member, dsm_steps *self) {
  uint64_t upto = self->query.upto;
  self->query.upto = 0;
  self->tries = 0;
  dsm_member_answer(member, upto);
}

bool dsm_steps_receive(dsm_member *member, dsm_steps *self, const dsm_message *message,
                       unsigned leader, uint64_t number) {
  query_body content;
  uint32_t bytes = message->bytes - (uint32_t)DSM_MESSAGE_HEAD_BYTES;
  if (message->kind < DSM_MESSAGE_QUERY) return false;
  if (message->kind == DSM_MESSAGE_PROPOSE) {
    if (bytes == sizeof(uint64_t)) receive_cut(member, self, message, leader);
    return true;
  }
  if (bytes != sizeof content) return true;
  memcpy(&content, message->body, sizeof content);
  if (message->kind == DSM_MESSAGE_QUERY) {
    content.number = number;
    dsm_member_send(member, message->from, DSM_MESSAGE_REPLY, &content, sizeof content);
  } else if (content.ticket == self->query.ticket) {
    self->query.replied |= dsm_replica_bit(message->from);
    if (content.number > self->query.number) self->query.number = content.number;
  }
  return true;
}

int dsm_steps_describe(const dsm_message *message, char *text, size_t capacity) {
  return snprintf(text, capacity,
                  message->kind == DSM_MESSAGE_QUERY ? "query the last decided step"
                                                     : "report the last decided step");
}
