/* Learning, proposing and asking. */
#include "steps.h"

#include <stdio.h>

#define PATIENCE_US 100000u /* with who leads; doubled each time that leading oneself was in vain */
#define TRIES_MAX 3u

typedef struct question {
  uint64_t ticket, number;
} question;

void dsm_steps_learn(dsm_member *member, dsm_steps *self, const dsm_step *decided) {
  uint64_t before = member->walk[member->seat];
  if (decided->number <= self->latest.number) return;
  self->latest = *decided;
  for (unsigned seat = 0; seat < member->group.seat_count; seat++)
    dsm_member_decide(member, (dsm_cut){self->latest.walk[seat], (uint8_t)seat});
  dsm_member_publish(member);
  if (member->walk[member->seat] > before) self->since_us = self->tries = 0;
}

bool dsm_steps_wanted(const dsm_member *member, const dsm_steps *self) {
  for (unsigned seat = 0; seat < member->group.seat_count; seat++)
    if (self->wanted[seat] > self->latest.walk[seat]) return true;
  return self->lead;
}

dsm_step dsm_steps_next(const dsm_member *member, const dsm_steps *self) {
  dsm_step next = self->latest;
  next.number++;
  for (unsigned seat = 0; seat < member->group.seat_count; seat++)
    if (self->wanted[seat] > next.walk[seat]) next.walk[seat] = self->wanted[seat];
  return next;
}

void dsm_steps_yield(dsm_member *member, dsm_steps *self) {
  memset(self->wanted, 0, sizeof self->wanted);
  dsm_member_ask_anew(member);
}

bool dsm_steps_late(dsm_steps *self, uint64_t *since_us, uint64_t now_us) {
  if (*since_us == 0) *since_us = now_us;
  if (now_us - *since_us < (uint64_t)PATIENCE_US << self->tries) return false;
  *since_us = now_us;
  if (self->tries < TRIES_MAX) self->tries++;
  return true;
}

static void want(const dsm_member *member, dsm_steps *self, dsm_cut cut) {
  if (dsm_member_has(member, cut) && cut.upto > self->wanted[cut.seat])
    self->wanted[cut.seat] = cut.upto;
}

void dsm_steps_propose(dsm_member *member, dsm_steps *self, dsm_cut cut, unsigned leader,
                       uint64_t now_us) {
  uint64_t packed = dsm_cut_pack(cut);
  if (leader == member->seat || dsm_steps_late(self, &self->since_us, now_us))
    want(member, self, cut);
  else
    dsm_member_send(member, leader, DSM_LETTER_PROPOSE, &packed, sizeof packed);
}

/* A cut is passed on once at most, so that it cannot go round for ever. */
static void receive_cut(dsm_member *member, dsm_steps *self, const dsm_letter *letter,
                        unsigned leader) {
  uint64_t packed;
  memcpy(&packed, letter->body, sizeof packed);
  dsm_cut cut = dsm_cut_unpack(packed);
  if (leader == member->seat || letter->from != cut.seat)
    want(member, self, cut);
  else
    dsm_member_send(member, leader, DSM_LETTER_PROPOSE, &packed, sizeof packed);
}

void dsm_steps_ask(dsm_member *member, dsm_steps *self, uint64_t upto, uint64_t number,
                   uint64_t now_us) {
  dsm_asking *asking = &self->asking;
  if (asking->upto == 0)
    *asking = (dsm_asking){.ticket = asking->ticket + 1,
                           .upto = upto,
                           .told = dsm_seat_bit(member->seat),
                           .number = number,
                           .since_us = now_us};
  question asked = {.ticket = asking->ticket};
  for (unsigned seat = 0; seat < member->group.seat_count; seat++)
    if (!(asking->told & dsm_seat_bit(seat)))
      dsm_member_send(member, seat, DSM_LETTER_ASK, &asked, sizeof asked);
}

bool dsm_steps_told(const dsm_member *member, const dsm_steps *self) {
  return self->asking.upto && dsm_is_majority(member, self->asking.told);
}

void dsm_steps_answer(dsm_member *member, dsm_steps *self) {
  uint64_t upto = self->asking.upto;
  self->asking.upto = 0;
  self->tries = 0;
  dsm_member_answer(member, upto);
}

bool dsm_steps_receive(dsm_member *member, dsm_steps *self, const dsm_letter *letter,
                       unsigned leader, uint64_t number) {
  question said;
  uint32_t bytes = letter->bytes - (uint32_t)DSM_LETTER_HEAD_BYTES;
  if (letter->kind < DSM_LETTER_ASK) return false;
  if (letter->kind == DSM_LETTER_PROPOSE) {
    if (bytes == sizeof(uint64_t)) receive_cut(member, self, letter, leader);
    return true;
  }
  if (bytes != sizeof said) return true;
  memcpy(&said, letter->body, sizeof said);
  if (letter->kind == DSM_LETTER_ASK) {
    said.number = number;
    dsm_member_send(member, letter->from, DSM_LETTER_TELL, &said, sizeof said);
  } else if (said.ticket == self->asking.ticket) {
    self->asking.told |= dsm_seat_bit(letter->from);
    if (said.number > self->asking.number) self->asking.number = said.number;
  }
  return true;
}

int dsm_steps_describe(const dsm_letter *letter, char *text, size_t room) {
  return snprintf(text, room, letter->kind == DSM_LETTER_ASK ? "what was decided?" : "told");
}
