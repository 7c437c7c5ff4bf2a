/* Test-only access to a Raft node: check the invariants that must hold between two inputs, and
 * force an election or the knowledge of a commit at a chosen moment.
 */
#ifndef DSM_PROTO_RAFT_INSIDE_H
#define DSM_PROTO_RAFT_INSIDE_H

#include "raft_state.h"

static inline bool raft_log_valid(const dsm__raft_log *log) {
  if (log->last + 1 < log->first || log->last + 1 - log->first > log->slot_capacity) return false;
  uint64_t term = log->base_term;
  uint64_t end = log->payload_head;
  for (uint64_t index = log->first; index <= log->last; index++) {
    const dsm__raft_slot *slot = dsm__raft_log_slot(log, index);
    if (slot->term < term || slot->payload_at < end) return false;
    term = slot->term;
    end = slot->payload_at + slot->payload_bytes;
  }
  return end <= log->payload_tail &&
         log->payload_tail - log->payload_head <= log->payload_capacity_bytes;
}

static inline bool raft_leader_valid(const dsm_raft *raft) {
  if (raft->leader != raft->config.node || raft->vote != raft->config.node) return false;
  for (uint32_t i = 0; i < DSM_RAFT_NODES_MAX; i++) {
    const dsm__raft_progress *p = &raft->progress[i];
    if (p->match >= p->next || p->match > raft->log.last) return false;
    if (p->inflight_count > raft->config.inflight_max) return false;
  }
  return dsm__raft_log_last_term(&raft->log) == raft->term;
}

static inline bool raft_valid(const dsm_raft *raft) {
  if (!raft_log_valid(&raft->log) || raft->commit > raft->log.last) return false;
  if (raft->snapshot.index > raft->commit) return false;
  if (raft->log.first - 1 > raft->snapshot.index) return false;
  if (dsm__raft_log_last_term(&raft->log) > raft->term) return false;
  if (raft->role != DSM_RAFT_LEADER)
    return raft->read_count == 0 && raft->transfer_target == DSM_RAFT_NONE;
  return raft_leader_valid(raft);
}

static inline void raft_campaign(dsm_raft *raft, uint64_t now) {
  dsm__raft_input_begin(raft, now);
  if (raft->role != DSM_RAFT_LEADER) dsm__raft_campaign(raft, raft->config.pre_vote, false);
}

static inline void raft_learn_commit(dsm_raft *raft, uint64_t index) {
  dsm__raft_input_begin(raft, raft->now);
  dsm__raft_commit_to(raft, index);
}

#endif
