/* Read-only access to a node's state, and the check of its invariants. */
#include "raft_state.h"

void ref_raft_state_get(const ref_raft *raft, ref_raft_state *out) {
  *out = (ref_raft_state){
      .term = raft->term,
      .commit = raft->commit,
      .applied = raft->applied,
      .first_index = raft->log.first,
      .last_index = raft->log.last,
      .last_term = ref__raft_log_last_term(&raft->log),
      .election_at = raft->election_at,
      .membership = raft->membership,
      .vote = raft->vote,
      .leader = raft->leader,
      .role = raft->role,
      .transfer_target = raft->transfer_target,
  };
}

bool ref_raft_entry_at(const ref_raft *raft, uint64_t index, ref_raft_entry *out) {
  return ref__raft_log_entry(&raft->log, index, out);
}

bool ref_raft_term_at(const ref_raft *raft, uint64_t index, uint64_t *out) {
  return ref__raft_log_term(&raft->log, index, out);
}

bool ref_raft_peer_get(const ref_raft *raft, uint8_t node, ref_raft_peer *out) {
  if (raft->role != REF_RAFT_LEADER || node >= REF_RAFT_NODES_MAX) return false;
  if (!(ref__raft_members(&raft->membership) & ref__raft_bit(node))) return false;
  const dsm__raft_progress *p = &raft->progress[node];
  *out = (ref_raft_peer){
      .match = p->match,
      .next = p->next,
      .inflight_count = p->inflight_count,
      .mode = p->mode,
      .recently_active = p->recently_active,
      .paused = dsm__raft_progress_is_paused(p),
  };
  return true;
}

static bool leader_valid(const ref_raft *raft) {
  if (raft->leader != raft->config.node || raft->vote != raft->config.node) return false;
  for (uint32_t i = 0; i < REF_RAFT_NODES_MAX; i++) {
    const dsm__raft_progress *p = &raft->progress[i];
    if (p->match >= p->next || p->match > raft->log.last) return false;
    if (p->inflight_count > raft->config.inflight_max) return false;
  }
  return ref__raft_log_last_term(&raft->log) == raft->term;
}

bool ref_raft_valid(const ref_raft *raft) {
  if (!ref__raft_log_valid(&raft->log) || !ref__raft_sessions_valid(&raft->sessions)) return false;
  if (!ref__raft_membership_valid(&raft->membership)) return false;
  if (raft->applied != raft->commit || raft->commit > raft->log.last) return false;
  if (raft->snapshot.index > raft->commit) return false;
  if (raft->log.first - 1 > raft->snapshot.index) return false;
  if (ref__raft_log_last_term(&raft->log) > raft->term) return false;
  if (raft->role != REF_RAFT_LEADER)
    return raft->read_count == 0 && raft->transfer_target == REF_RAFT_NONE;
  return leader_valid(raft);
}
