/* Handles terms, dispatches inputs to roles, and collects outputs.
 *
 * Each input discards the previous outputs, updates the state, and leaves the new outputs complete.
 * The term only increases, and a node votes once per term. Both changes are output through
 * vote_changed, so no reply that depends on them can overtake them.
 */
#include "raft_state.h"

#include <string.h>

const char *dsm_raft_message_name(uint8_t kind) {
  static const char *const names[] = {
#define DSM_RAFT_MESSAGE_TEXT(name, text) text,
      DSM_RAFT_MESSAGE_LIST(DSM_RAFT_MESSAGE_TEXT)
#undef DSM_RAFT_MESSAGE_TEXT
  };
  return kind < DSM_RAFT_MESSAGE_KINDS ? names[kind] : "unknown";
}

/* splitmix64: every seed, also 0, gives a full-period sequence. */
static uint64_t draw(dsm_raft *raft) {
  uint64_t z = raft->random += UINT64_C(0x9e3779b97f4a7c15);
  z = (z ^ (z >> 30)) * UINT64_C(0xbf58476d1ce4e5b9);
  z = (z ^ (z >> 27)) * UINT64_C(0x94d049bb133111eb);
  return z ^ (z >> 31);
}

void dsm__raft_input_begin(dsm_raft *raft, uint64_t now) {
  DSM_ASSERT(raft->started);
  if (now > raft->now) raft->now = now;
  raft->now_box.count = 0;
  raft->after_box.count = 0;
  raft->persist_first = 0;
  raft->self_acknowledge = 0;
  raft->apply_first = raft->commit + 1;
  raft->apply_last = raft->commit;
  raft->reads_done_count = 0;
  raft->vote_changed = raft->vote_unsaved;
  raft->vote_unsaved = false;
  raft->snapshot_changed = false;
  raft->snapshot_restored = false;
}

static bool put(dsm_raft *raft, dsm__raft_outbox *box, const dsm_raft_message *message) {
  if (box->count == raft->config.message_capacity) return false;
  dsm_raft_message *slot = &box->messages[box->count++];
  *slot = *message;
  slot->source = raft->config.node;
  return true;
}

bool dsm__raft_send(dsm_raft *raft, const dsm_raft_message *message) {
  return put(raft, &raft->now_box, message);
}

bool dsm__raft_send_durable(dsm_raft *raft, const dsm_raft_message *message) {
  return put(raft, &raft->after_box, message);
}

void dsm__raft_reset_election_timer(dsm_raft *raft) {
  uint64_t timeout = raft->config.election_timeout_us;
  raft->election_at =
      raft->now + timeout + raft->stagger_us + draw(raft) % (timeout - raft->extra_us);
}

static void move_timer(uint64_t *at, uint64_t before, uint64_t after) {
  *at = *at + after > before ? *at + after - before : 0;
}

void dsm_raft_extend_timeouts(dsm_raft *raft, uint64_t extra_us, uint64_t stagger_us) {
  move_timer(&raft->quorum_check_at, raft->extra_us, extra_us);
  move_timer(&raft->promised_until, raft->extra_us, extra_us);
  move_timer(&raft->election_at, raft->extra_us + raft->stagger_us, extra_us + stagger_us);
  raft->config.election_timeout_us += extra_us - raft->extra_us;
  raft->extra_us = extra_us;
  raft->stagger_us = stagger_us;
}

void dsm__raft_set_vote(dsm_raft *raft, uint64_t term, uint8_t vote) {
  DSM_DEBUG(term >= raft->term);
  if (term == raft->term && vote == raft->vote) return;
  raft->term = term;
  raft->vote = vote;
  raft->vote_changed = true;
}

/* The steps that all role changes share. */
void dsm__raft_reset_role(dsm_raft *raft, uint64_t term) {
  if (term != raft->term) dsm__raft_set_vote(raft, term, DSM_RAFT_NONE);
  raft->leader = DSM_RAFT_NONE;
  raft->transfer_target = DSM_RAFT_NONE;
  raft->votes_granted = 0;
  raft->votes_refused = 0;
  raft->read_count = 0;
  raft->self_acknowledge = 0;
  dsm__raft_reset_election_timer(raft);
}

void dsm__raft_become_follower(dsm_raft *raft, uint64_t term, uint8_t leader) {
  dsm__raft_reset_role(raft, term);
  raft->role = DSM_RAFT_FOLLOWER;
  raft->leader = leader;
}

/* Committed entries are output for applying immediately. */
void dsm__raft_commit_to(dsm_raft *raft, uint64_t index) {
  if (index <= raft->commit) return;
  DSM_ASSERT(index <= raft->log.last);
  raft->commit = raft->apply_last = index;
}

/* A node that recently heard from a leader ignores vote requests (end of section 6). The term is
 * irrelevant, because an old reply may have raised it since the promise. */
static bool promise_forbids(const dsm_raft *raft, const dsm_raft_message *m) {
  bool vote = m->kind == DSM_RAFT_VOTE || m->kind == DSM_RAFT_PRE_VOTE;
  bool promised = raft->config.check_quorum && raft->now < raft->promised_until;
  return vote && !m->force && m->term >= raft->term && promised;
}

static bool only_leaders_send(uint8_t kind) {
  return kind == DSM_RAFT_APPEND || kind == DSM_RAFT_HEARTBEAT || kind == DSM_RAFT_SNAPSHOT;
}

static void meet_newer_term(dsm_raft *raft, const dsm_raft_message *m) {
  /* Neither a pre-vote request nor a granted pre-vote means that the term exists. */
  if (m->kind == DSM_RAFT_PRE_VOTE) return;
  if (m->kind == DSM_RAFT_PRE_VOTE_REPLY && !m->reject) return;
  dsm__raft_become_follower(raft, m->term, only_leaders_send(m->kind) ? m->source : DSM_RAFT_NONE);
}

static void answer_older_term(dsm_raft *raft, const dsm_raft_message *m) {
  dsm_raft_message reply = {.target = m->source, .term = raft->term};
  if (only_leaders_send(m->kind) && (raft->config.check_quorum || raft->config.pre_vote)) {
    /* This node's term grew while it was partitioned. Its vote requests cannot displace a live
     * leader, so only a reply with the newer term lets it rejoin. */
    reply.kind = DSM_RAFT_APPEND_REPLY;
    dsm__raft_send_durable(raft, &reply);
  } else if (m->kind == DSM_RAFT_PRE_VOTE) {
    reply.kind = DSM_RAFT_PRE_VOTE_REPLY;
    reply.reject = true;
    dsm__raft_send_durable(raft, &reply);
  }
}

static bool message_well_formed(const dsm_raft *raft, const dsm_raft_message *m) {
  if (m->kind >= DSM_RAFT_MESSAGE_KINDS || m->source >= DSM_RAFT_NODES_MAX) return false;
  if (m->target != raft->config.node) return false;
  if (m->term == 0 || m->term > DSM_RAFT_TERM_MAX) return false;
  if (m->entry_count > 0 && m->entries == NULL) return false;
  if (m->kind == DSM_RAFT_SNAPSHOT && (m->log_term > m->term || m->index >= UINT64_MAX / 2))
    return false; /* later log indexes would overflow */
  uint64_t term = m->log_term;
  for (uint32_t i = 0; i < m->entry_count; i++) {
    const dsm_raft_entry *entry = &m->entries[i];
    if (entry->index != m->index + 1 + i || entry->term < term || entry->term > m->term)
      return false;
    if (entry->kind >= DSM_RAFT_ENTRY_KINDS) return false;
    term = entry->term;
  }
  return true;
}

static dsm_status dispatch(dsm_raft *raft, const dsm_raft_message *m) {
  if (m->kind == DSM_RAFT_VOTE || m->kind == DSM_RAFT_PRE_VOTE) {
    dsm__raft_answer_vote(raft, m);
    return DSM_OK;
  }
  bool from_leader = only_leaders_send(m->kind);
  if (from_leader && raft->role == DSM_RAFT_LEADER) return DSM_CORRUPT; /* two leaders, one term */
  if (from_leader && raft->role != DSM_RAFT_FOLLOWER)
    dsm__raft_become_follower(raft, m->term, m->source);
  if (raft->role == DSM_RAFT_LEADER)
    dsm__raft_leader_step(raft, m);
  else if (raft->role == DSM_RAFT_FOLLOWER)
    return dsm__raft_follower_step(raft, m);
  else
    dsm__raft_candidate_step(raft, m);
  return DSM_OK;
}

dsm_status dsm_raft_step(dsm_raft *raft, const dsm_raft_message *message, uint64_t now) {
  dsm__raft_input_begin(raft, now);
  if (!message_well_formed(raft, message)) return DSM_CORRUPT;
  if (promise_forbids(raft, message)) return DSM_OK;
  if (message->term > raft->term) meet_newer_term(raft, message);
  if (message->term < raft->term) {
    answer_older_term(raft, message);
    return DSM_OK;
  }
  dsm_status status = dispatch(raft, message);
  /* A term learned from a rejected message stays valid, but this call's outputs are ignored. */
  raft->vote_unsaved = status != DSM_OK && raft->vote_changed;
  return status;
}

dsm_status dsm_raft_tick(dsm_raft *raft, uint64_t now) {
  dsm__raft_input_begin(raft, now);
  if (raft->role == DSM_RAFT_LEADER)
    dsm__raft_leader_tick(raft);
  else if (raft->now >= raft->election_at)
    dsm__raft_campaign(raft, raft->config.pre_vote, false);
  return DSM_OK;
}

/* A leader's own acknowledgement: it counts itself only once its entries are durable. */
static void acknowledge_self(dsm_raft *raft) {
  if (raft->self_acknowledge == 0 || raft->role != DSM_RAFT_LEADER) return;
  dsm__raft_send_durable(raft, &(dsm_raft_message){.kind = DSM_RAFT_APPEND_REPLY,
                                                   .target = raft->config.node,
                                                   .term = raft->term,
                                                   .index = raft->self_acknowledge});
  raft->self_acknowledge = 0;
}

const dsm_raft_outputs *dsm_raft_outputs_get(dsm_raft *raft) {
  acknowledge_self(raft);
  raft->outputs = (dsm_raft_outputs){
      .send_now = raft->now_box.messages,
      .send_now_count = raft->now_box.count,
      .send_after_persist = raft->after_box.messages,
      .send_after_persist_count = raft->after_box.count,
      .reads = raft->reads_done,
      .read_count = raft->reads_done_count,
      .persist_first = raft->persist_first,
      .persist_last = raft->log.last,
      .persist_entries = raft->persist_first != 0,
      .persist_vote = raft->vote_changed,
      .persist_snapshot = raft->snapshot_changed,
      .apply_first = raft->apply_first,
      .apply_last = raft->apply_last,
      .apply_snapshot = raft->snapshot_restored,
  };
  return &raft->outputs;
}

void dsm_raft_state_get(const dsm_raft *raft, dsm_raft_state *out) {
  *out = (dsm_raft_state){
      .term = raft->term,
      .commit = raft->commit,
      .first_index = raft->log.first,
      .election_at = raft->election_at,
      .vote = raft->vote,
      .leader = raft->leader,
      .role = raft->role,
  };
}

bool dsm_raft_entry_at(const dsm_raft *raft, uint64_t index, dsm_raft_entry *out) {
  return dsm__raft_log_entry(&raft->log, index, out);
}

bool dsm_raft_term_at(const dsm_raft *raft, uint64_t index, uint64_t *out) {
  return dsm__raft_log_term(&raft->log, index, out);
}
