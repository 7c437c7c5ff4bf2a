/* The member table: merges updates, refutes, tracks suspicion, and selects each message's gossip.
 */
#include "membership.h"
#include "../base/check.h"

#include <math.h>
#include <string.h>

void dsm_membership_outputs_clear(dsm_membership_outputs *outputs) {
  outputs->message_count = outputs->change_count = 0;
}

uint64_t dsm_suspicion_timeout_us(uint32_t confirmations, uint32_t expected, uint64_t min_us,
                                  uint64_t max_us) {
  if (expected == 0 || confirmations >= expected || max_us <= min_us) return min_us;
  double fraction = log(confirmations + 1.0) / log(expected + 1.0);
  double timeout_ms = ((double)max_us - fraction * (double)(max_us - min_us)) / 1000.0;
  uint64_t timeout_us = (uint64_t)floor(timeout_ms) * 1000;
  return timeout_us < min_us ? min_us : timeout_us;
}

dsm_status dsm_membership_init(dsm_membership *membership, dsm_member_record *members,
                               uint32_t capacity, uint32_t node, uint64_t incarnation,
                               const dsm_membership_options *options, uint64_t now_us) {
  if (node >= capacity || options->probe_timeout_us >= options->probe_interval_us ||
      options->suspicion_min_us > options->suspicion_max_us ||
      options->indirect > DSM_MEMBERSHIP_MESSAGES_MAX - 2 ||
      options->confirmations >= DSM_MEMBERSHIP_CONFIRMERS_MAX || options->retell == 0)
    return DSM_USAGE;
  memset(membership, 0, sizeof *membership);
  memset(members, 0, capacity * sizeof *members);
  membership->options = *options;
  membership->members = members;
  membership->capacity = capacity;
  membership->node = node;
  membership->random = options->seed;
  membership->probed = capacity;
  membership->probe_end_us = now_us;
  membership->order_done = capacity;
  dsm_local_health_init(&membership->health, options->health_max);
  members[node].state = DSM_MEMBER_ALIVE;
  members[node].incarnation = incarnation;
  return DSM_OK;
}

static bool greater(const dsm_member_update *update, const dsm_member_record *member) {
  if (update->incarnation != member->incarnation) return update->incarnation > member->incarnation;
  return update->state > (uint32_t)member->state;
}

static void report_change(const dsm_member_record *member, uint32_t node, uint32_t accuser,
                          dsm_membership_outputs *outputs) {
  DSM_ASSERT(outputs->change_count < DSM_MEMBERSHIP_CHANGES_MAX);
  outputs->changes[outputs->change_count++] =
      (dsm_member_update){member->incarnation, node, accuser, member->state};
}

static void count_member(dsm_membership *membership, dsm_member_state state, uint32_t by) {
  if (state == DSM_MEMBER_ALIVE) membership->alive_count += by;
  if (state == DSM_MEMBER_SUSPECT) membership->suspect_count += by;
}

static void put(dsm_membership *membership, const dsm_member_update *update, uint64_t now_us,
                dsm_membership_outputs *outputs) {
  dsm_member_record *member = &membership->members[update->node];
  if (update->node != membership->node) {
    count_member(membership, member->state, UINT32_MAX);
    count_member(membership, (dsm_member_state)update->state, 1);
  }
  member->state = (dsm_member_state)update->state;
  member->incarnation = update->incarnation;
  member->transmits = 0;
  member->confirmer_count = 0;
  if (member->state == DSM_MEMBER_SUSPECT) {
    member->suspect_since_us = now_us;
    member->confirmers[member->confirmer_count++] = update->accuser;
  }
  report_change(member, update->node, update->accuser, outputs);
}

/* An additional accuser shortens a suspicion, so the update is gossiped again. */
static void confirm(dsm_membership *membership, const dsm_member_update *update) {
  dsm_member_record *member = &membership->members[update->node];
  if (member->confirmer_count > membership->options.confirmations) return;
  for (uint32_t i = 0; i < member->confirmer_count; i++)
    if (member->confirmers[i] == update->accuser) return;
  member->confirmers[member->confirmer_count++] = update->accuser;
  member->transmits = 0;
}

/* An accused member refutes with a higher incarnation (SWIM section 4.2). An accusation also
 * suggests that this node is slow (Lifeguard). A member that has left cannot return with the same
 * incarnation. */
static void refute(dsm_membership *membership, const dsm_member_update *update, uint64_t now_us,
                   dsm_membership_outputs *outputs) {
  const dsm_member_record *self = &membership->members[membership->node];
  bool older = update->incarnation < self->incarnation;
  bool harmless = update->state == DSM_MEMBER_ALIVE && update->incarnation == self->incarnation;
  if (self->state == DSM_MEMBER_LEFT || older || harmless) return;
  dsm_local_health_note(&membership->health, 1);
  dsm_member_update alive = {update->incarnation + 1, membership->node, membership->node,
                             DSM_MEMBER_ALIVE};
  put(membership, &alive, now_us, outputs);
}

dsm_status dsm_membership_apply(dsm_membership *membership, const dsm_member_update *update,
                                uint64_t now_us, dsm_membership_outputs *outputs) {
  if (update->node >= membership->capacity || update->accuser >= membership->capacity ||
      update->state < DSM_MEMBER_ALIVE || update->state > DSM_MEMBER_LEFT ||
      update->incarnation == UINT64_MAX)
    return DSM_USAGE;
  const dsm_member_record *member = &membership->members[update->node];
  if (update->node == membership->node)
    refute(membership, update, now_us, outputs);
  else if (member->state == DSM_MEMBER_UNKNOWN || greater(update, member))
    put(membership, update, now_us, outputs);
  else if (member->state == DSM_MEMBER_SUSPECT && update->state == DSM_MEMBER_SUSPECT &&
           update->incarnation == member->incarnation)
    confirm(membership, update);
  return DSM_OK;
}

dsm_status dsm_membership_know(dsm_membership *membership, uint32_t node, uint64_t incarnation) {
  if (node >= membership->capacity || node == membership->node || incarnation == UINT64_MAX)
    return DSM_USAGE;
  dsm_member_record *member = &membership->members[node];
  if (member->state != DSM_MEMBER_UNKNOWN) return DSM_USAGE;
  member->state = DSM_MEMBER_ALIVE;
  member->incarnation = incarnation;
  member->transmits = UINT32_MAX / 2; /* above every limit, with headroom for further increments */
  count_member(membership, DSM_MEMBER_ALIVE, 1);
  return DSM_OK;
}

void dsm__membership_accuse(dsm_membership *membership, uint32_t node, uint64_t now_us,
                            dsm_membership_outputs *outputs) {
  const dsm_member_record *member = &membership->members[node];
  dsm_member_update update = {member->incarnation, node, membership->node, DSM_MEMBER_SUSPECT};
  if (member->state == DSM_MEMBER_ALIVE)
    put(membership, &update, now_us, outputs);
  else if (member->state == DSM_MEMBER_SUSPECT)
    confirm(membership, &update);
}

static uint32_t transmit_limit(const dsm_membership *membership) {
  double members = membership->alive_count + membership->suspect_count + 1.0;
  return membership->options.retell * (uint32_t)ceil(log10(members + 1.0));
}

static bool is_piggybacked(const dsm_membership_message *message, uint32_t node) {
  for (uint32_t i = 0; i < message->update_count; i++)
    if (message->updates[i].node == node) return true;
  return false;
}

/* A suspicion is gossiped with its latest accuser, so that each confirmation spreads. */
static void piggyback(dsm_membership *membership, uint32_t node, dsm_membership_message *message) {
  const dsm_member_record *member = &membership->members[node];
  if (member->state == DSM_MEMBER_UNKNOWN || is_piggybacked(message, node)) return;
  uint32_t accuser =
      member->confirmer_count != 0 ? member->confirmers[member->confirmer_count - 1] : node;
  message->updates[message->update_count++] =
      (dsm_member_update){member->incarnation, node, accuser, member->state};
  membership->members[node].transmits++;
}

/* Selects the least transmitted updates in one pass, by insertion into a short list. */
static void piggyback_least_sent(dsm_membership *membership, dsm_membership_message *message) {
  uint32_t limit = transmit_limit(membership), count = 0;
  uint32_t capacity = DSM_MEMBERSHIP_UPDATES_MAX - message->update_count;
  uint32_t best[DSM_MEMBERSHIP_UPDATES_MAX];
  for (uint32_t node = 0; node < membership->capacity; node++) {
    const dsm_member_record *member = &membership->members[node];
    if (member->state == DSM_MEMBER_UNKNOWN || member->transmits >= limit) continue;
    if (count == capacity && member->transmits >= membership->members[best[count - 1]].transmits)
      continue;
    if (is_piggybacked(message, node)) continue;
    uint32_t place = count < capacity ? count++ : count - 1;
    for (; place > 0 && membership->members[best[place - 1]].transmits > member->transmits; place--)
      best[place] = best[place - 1];
    best[place] = node;
  }
  for (uint32_t i = 0; i < count; i++) piggyback(membership, best[i], message);
}

/* A message first carries what its target needs to refute a claim, and then the least transmitted
 * updates. The remaining space rotates through the whole table. That makes up for lost gossip, and
 * lets a new node learn of long-standing members. */
void dsm__membership_compose(dsm_membership *membership, uint32_t kind, uint32_t to,
                             uint64_t sequence, uint32_t about, dsm_membership_outputs *outputs) {
  DSM_ASSERT(outputs->message_count < DSM_MEMBERSHIP_MESSAGES_MAX);
  dsm_membership_message *message = &outputs->messages[outputs->message_count++];
  memset(message, 0, sizeof *message);
  message->kind = kind;
  message->sequence = sequence;
  message->from = membership->node;
  message->to = to;
  message->about = about;
  if (membership->members[to].state > DSM_MEMBER_ALIVE) piggyback(membership, to, message);
  piggyback_least_sent(membership, message);
  for (uint32_t i = 0;
       i < membership->capacity && message->update_count < DSM_MEMBERSHIP_UPDATES_MAX; i++) {
    piggyback(membership, membership->next_filler, message);
    membership->next_filler = (membership->next_filler + 1) % membership->capacity;
  }
}
