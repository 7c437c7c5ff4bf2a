/* Handles terms, dispatches inputs to roles, and collects outputs.
 *
 * The term only increases, and a node votes once per term. Both changes are output through
 * vote_changed, so no reply that depends on them can overtake them.
 */
#include "raft_state.h"

#include <string.h>

const char *ref_raft_message_name(uint8_t kind) {
  static const char *const names[] = {
#define REF_RAFT_MESSAGE_TEXT(name, text) text,
      REF_RAFT_MESSAGE_LIST(REF_RAFT_MESSAGE_TEXT)
#undef REF_RAFT_MESSAGE_TEXT
  };
  return kind < REF_RAFT_MESSAGE_KINDS ? names[kind] : "unknown";
}

/* splitmix64: every seed, also 0, gives a full-period sequence. */
static uint64_t draw(ref_raft *raft) {
  uint64_t z = raft->random += UINT64_C(0x9e3779b97f4a7c15);
  z = (z ^ (z >> 30)) * UINT64_C(0xbf58476d1ce4e5b9);
  z = (z ^ (z >> 27)) * UINT64_C(0x94d049bb133111eb);
  return z ^ (z >> 31);
}

void ref__raft_input_begin(ref_raft *raft, uint64_t now) {
  DSM_ASSERT(raft->started);
  if (now > raft->now) raft->now = now;
  raft->now_box.count = 0;
  raft->after_box.count = 0;
  raft->persist_first = 0;
  raft->self_acknowledge = 0;
  raft->apply_first = raft->applied + 1;
  raft->apply_last = raft->applied;
  raft->reads_done_count = 0;
  raft->dropped_count = 0;
  raft->vote_changed = raft->vote_unsaved;
  raft->vote_unsaved = false;
  raft->commit_changed = false;
  raft->snapshot_changed = false;
  raft->snapshot_restored = false;
}

static bool put(ref_raft *raft, ref__raft_outbox *box, const ref_raft_message *message) {
  if (box->count == raft->config.message_capacity) {
    raft->dropped_count++;
    return false;
  }
  ref_raft_message *slot = &box->messages[box->count++];
  *slot = *message;
  slot->source = raft->config.node;
  return true;
}

bool ref__raft_send(ref_raft *raft, const ref_raft_message *message) {
  return put(raft, &raft->now_box, message);
}

bool ref__raft_send_durable(ref_raft *raft, const ref_raft_message *message) {
  return put(raft, &raft->after_box, message);
}

void ref__raft_reset_election_timer(ref_raft *raft) {
  uint64_t timeout = raft->config.election_timeout_us;
  raft->election_at = raft->now + timeout + draw(raft) % timeout;
}

void ref__raft_set_vote(ref_raft *raft, uint64_t term, uint8_t vote) {
  DSM_DEBUG(term >= raft->term);
  if (term == raft->term && vote == raft->vote) return;
  raft->term = term;
  raft->vote = vote;
  raft->vote_changed = true;
}

/* Resets the state that no role inherits. */
void ref__raft_reset_role(ref_raft *raft, uint64_t term) {
  if (term != raft->term) ref__raft_set_vote(raft, term, REF_RAFT_NONE);
  raft->leader = REF_RAFT_NONE;
  raft->transfer_target = REF_RAFT_NONE;
  raft->votes_granted = 0;
  raft->votes_refused = 0;
  raft->read_count = 0;
  raft->self_acknowledge = 0;
  ref__raft_reset_election_timer(raft);
}

void ref__raft_become_follower(ref_raft *raft, uint64_t term, uint8_t leader) {
  ref__raft_reset_role(raft, term);
  raft->role = REF_RAFT_FOLLOWER;
  raft->leader = leader;
}

bool ref__raft_promised(const ref_raft *raft) {
  return raft->config.check_quorum && raft->now < raft->promised_until;
}

bool ref__raft_promotable(const ref_raft *raft) {
  return (ref__raft_voters(&raft->membership) & ref__raft_bit(raft->config.node)) != 0;
}

/* A node that recently heard from a leader ignores vote requests (end of section 6). Leases depend
 * on this. The rule ignores the term, which a stale reply may have raised since the promise. */
static bool promise_forbids(const ref_raft *raft, const ref_raft_message *m) {
  bool vote = m->kind == REF_RAFT_VOTE || m->kind == REF_RAFT_PRE_VOTE;
  return vote && !m->force && m->term >= raft->term && ref__raft_promised(raft);
}

static bool only_leaders_send(uint8_t kind) {
  return kind == REF_RAFT_APPEND || kind == REF_RAFT_HEARTBEAT || kind == REF_RAFT_SNAPSHOT;
}

static void adopt_newer_term(ref_raft *raft, const ref_raft_message *m) {
  /* Neither a pre-vote nor its grant proves that the term exists. */
  if (m->kind == REF_RAFT_PRE_VOTE) return;
  if (m->kind == REF_RAFT_PRE_VOTE_REPLY && !m->reject) return;
  ref__raft_become_follower(raft, m->term, only_leaders_send(m->kind) ? m->source : REF_RAFT_NONE);
}

static void answer_older_term(ref_raft *raft, const ref_raft_message *m) {
  ref_raft_message reply = {.target = m->source, .term = raft->term};
  if (only_leaders_send(m->kind) && (raft->config.check_quorum || raft->config.pre_vote)) {
    /* This node's term grew during a partition. A live leader ignores its vote requests, so only a
     * reply with the newer term lets it rejoin. */
    reply.kind = REF_RAFT_APPEND_REPLY;
    ref__raft_send_durable(raft, &reply);
  } else if (m->kind == REF_RAFT_PRE_VOTE) {
    reply.kind = REF_RAFT_PRE_VOTE_REPLY;
    reply.reject = true;
    ref__raft_send_durable(raft, &reply);
  }
}

static bool message_well_formed(const ref_raft *raft, const ref_raft_message *m) {
  if (m->kind >= REF_RAFT_MESSAGE_KINDS || m->source >= REF_RAFT_NODES_MAX) return false;
  if (m->target != raft->config.node) return false;
  if (m->term == 0 || m->term > REF_RAFT_TERM_MAX) return false;
  if (m->entry_count > 0 && m->entries == NULL) return false;
  if (m->kind == REF_RAFT_SNAPSHOT && (m->snapshot == NULL || m->snapshot->term > m->term))
    return false;
  uint64_t term = m->log_term;
  for (uint32_t i = 0; i < m->entry_count; i++) {
    const ref_raft_entry *entry = &m->entries[i];
    if (entry->index != m->index + 1 + i || entry->term < term || entry->term > m->term)
      return false;
    if (entry->kind >= REF_RAFT_ENTRY_KINDS) return false;
    term = entry->term;
  }
  return true;
}

static dsm_status dispatch(ref_raft *raft, const ref_raft_message *m) {
  if (m->kind == REF_RAFT_VOTE || m->kind == REF_RAFT_PRE_VOTE) {
    ref__raft_answer_vote(raft, m);
    return DSM_OK;
  }
  bool from_leader = only_leaders_send(m->kind);
  if (from_leader && raft->role == REF_RAFT_LEADER) return DSM_CORRUPT; /* two leaders, one term */
  if (from_leader && raft->role != REF_RAFT_FOLLOWER)
    ref__raft_become_follower(raft, m->term, m->source);
  if (raft->role == REF_RAFT_LEADER)
    ref__raft_leader_step(raft, m);
  else if (raft->role == REF_RAFT_FOLLOWER)
    return ref__raft_follower_step(raft, m);
  else
    ref__raft_candidate_step(raft, m);
  return DSM_OK;
}

dsm_status ref_raft_step(ref_raft *raft, const ref_raft_message *message, uint64_t now) {
  ref__raft_input_begin(raft, now);
  if (!message_well_formed(raft, message)) return DSM_CORRUPT;
  if (promise_forbids(raft, message)) return DSM_OK;
  ref__raft_learn_commit(raft, message);
  if (message->term > raft->term) adopt_newer_term(raft, message);
  if (message->term < raft->term) {
    answer_older_term(raft, message);
    return DSM_OK;
  }
  dsm_status status = dispatch(raft, message);
  /* The outputs of a rejected message are discarded, but its term must still be persisted. */
  raft->vote_unsaved = status != DSM_OK && raft->vote_changed;
  return status;
}

dsm_status ref_raft_tick(ref_raft *raft, uint64_t now) {
  ref__raft_input_begin(raft, now);
  if (raft->role == REF_RAFT_LEADER)
    ref__raft_leader_tick(raft);
  else if (raft->now >= raft->election_at) {
    if (ref__raft_promotable(raft))
      ref__raft_campaign(raft, raft->config.pre_vote, false);
    else
      ref__raft_reset_election_timer(raft);
  }
  return DSM_OK;
}

dsm_status ref_raft_campaign(ref_raft *raft, uint64_t now) {
  ref__raft_input_begin(raft, now);
  if (!ref__raft_promotable(raft)) return DSM_USAGE;
  /* Its own vote would break its promise to the leader it hears from. */
  if (raft->role == REF_RAFT_FOLLOWER && ref__raft_promised(raft)) return DSM_RETRY;
  if (raft->role != REF_RAFT_LEADER) ref__raft_campaign(raft, raft->config.pre_vote, false);
  return DSM_OK;
}

/* A leader counts itself only once its entries are durable. */
static void acknowledge_self(ref_raft *raft) {
  if (raft->self_acknowledge == 0 || raft->role != REF_RAFT_LEADER) return;
  ref__raft_send_durable(raft, &(ref_raft_message){.kind = REF_RAFT_APPEND_REPLY,
                                                   .target = raft->config.node,
                                                   .term = raft->term,
                                                   .index = raft->self_acknowledge});
  raft->self_acknowledge = 0;
}

const ref_raft_outputs *ref_raft_outputs_get(ref_raft *raft) {
  acknowledge_self(raft);
  raft->outputs = (ref_raft_outputs){
      .send_now = raft->now_box.messages,
      .send_now_count = raft->now_box.count,
      .send_after_persist = raft->after_box.messages,
      .send_after_persist_count = raft->after_box.count,
      .reads = raft->reads_done,
      .read_count = raft->reads_done_count,
      .dropped_count = raft->dropped_count,
      .persist_first = raft->persist_first,
      .persist_last = raft->log.last,
      .persist_entries = raft->persist_first != 0,
      .persist_vote = raft->vote_changed,
      .persist_commit = raft->commit_changed,
      .persist_snapshot = raft->snapshot_changed,
      .apply_first = raft->apply_first,
      .apply_last = raft->apply_last,
      .apply_snapshot = raft->snapshot_restored,
  };
  return &raft->outputs;
}
