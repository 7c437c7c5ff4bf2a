/* Applies committed entries, in log order, to the membership and the sessions (section 6).
 *
 * The effects depend only on the log. A membership change takes effect when it is committed, and is
 * proposed only after the previous one took effect. A log with two changes therefore proves that
 * the earlier one is committed, which ref_raft_load_entry relies on. No two majorities in use can
 * be disjoint.
 */
#include "raft_state.h"

static void leave_joint(ref_raft *raft) {
  ref_raft_change leave = {.transition = REF_RAFT_LEAVE_JOINT};
  if (raft->role != REF_RAFT_LEADER || !raft->membership.auto_leave) return;
  if (raft->applied < raft->change_index) return;
  /* If the log is full, the next commit retries. */
  (void)ref__raft_propose_change_now(raft, &leave);
}

static void membership_switched(ref_raft *raft) {
  if (raft->role == REF_RAFT_FOLLOWER) return;
  if (!ref__raft_promotable(raft)) {
    /* The leader steps down after committing and announcing its own removal (section 6). */
    ref__raft_become_follower(raft, raft->term, REF_RAFT_NONE);
    return;
  }
  uint8_t target = raft->transfer_target;
  if (target != REF_RAFT_NONE && !(ref__raft_voters(&raft->membership) & ref__raft_bit(target)))
    raft->transfer_target = REF_RAFT_NONE;
}

static void forget_unless_member(ref_raft *raft, uint64_t before) {
  uint64_t after = ref__raft_members(&raft->membership);
  for (uint64_t rest = before ^ after; rest != 0; rest &= rest - 1) {
    uint32_t node = (uint32_t)__builtin_ctzll(rest);
    dsm__raft_progress_reset(&raft->progress[node], 0, raft->log.last + 1);
    raft->round_confirmed[node] = 0;
    /* A new member has had no time to respond yet. */
    raft->progress[node].recently_active = true;
  }
}

static ref_raft_verdict apply_change(ref_raft *raft, const ref_raft_entry *entry) {
  ref_raft_change change;
  if (ref_raft_change_decode(entry->payload, entry->payload_bytes, &change) != DSM_OK)
    return REF_RAFT_REFUSED;
  uint64_t before = ref__raft_members(&raft->membership);
  if (ref_raft_membership_apply(&raft->membership, &change) != DSM_OK) return REF_RAFT_REFUSED;
  if (raft->role == REF_RAFT_LEADER) forget_unless_member(raft, before);
  return REF_RAFT_APPLY;
}

static bool apply_next(ref_raft *raft) {
  ref_raft_entry entry;
  bool found = ref__raft_log_entry(&raft->log, raft->applied + 1, &entry);
  DSM_ASSERT(found);
  raft->applied = entry.index;
  raft->apply_last = entry.index;
  bool is_change = entry.kind == REF_RAFT_CONFIG;
  ref_raft_verdict verdict =
      is_change ? apply_change(raft, &entry) : ref__raft_sessions_apply(&raft->sessions, &entry);
  ref__raft_log_slot(&raft->log, entry.index)->verdict = (uint8_t)verdict;
  return is_change && verdict == REF_RAFT_APPLY;
}

static bool commits_change(const ref_raft *raft) {
  for (uint64_t at = raft->applied + 1; at <= raft->commit; at++)
    if (ref__raft_log_slot(&raft->log, at)->kind == REF_RAFT_CONFIG) return true;
  return false;
}

void ref__raft_commit_to(ref_raft *raft, uint64_t index) {
  if (index <= raft->commit) return;
  DSM_ASSERT(index <= raft->log.last);
  raft->commit = index;
  raft->commit_changed = true;
  /* Nodes that a change removes must also learn that it is committed. */
  if (raft->role == REF_RAFT_LEADER && commits_change(raft))
    ref__raft_leader_broadcast_append(raft);
  bool switched = false;
  while (raft->applied < raft->commit) switched |= apply_next(raft);
  if (switched) membership_switched(raft);
  leave_joint(raft);
}

dsm_status ref__raft_propose_change_now(ref_raft *raft, const ref_raft_change *change) {
  uint8_t bytes[REF__RAFT_CHANGE_BYTES_MAX];
  ref_raft_entry entry = {.kind = REF_RAFT_CONFIG, .payload = bytes};
  entry.payload_bytes = ref_raft_change_encode(change, bytes);
  if (!ref__raft_leader_append(raft, &entry, 1)) return DSM_STORE_FULL;
  raft->change_index = raft->log.last;
  ref__raft_leader_broadcast_append(raft);
  return DSM_OK;
}

dsm_status ref_raft_propose_change(ref_raft *raft, const ref_raft_change *change, uint64_t now) {
  ref__raft_input_begin(raft, now);
  if (raft->role != REF_RAFT_LEADER || raft->transfer_target != REF_RAFT_NONE) return DSM_RETRY;
  if (change->count > REF_RAFT_CHANGES_MAX || change->transition > REF_RAFT_LEAVE_JOINT)
    return DSM_USAGE;
  for (uint32_t i = 0; i < change->count; i++)
    if (change->steps[i].op > REF_RAFT_REMOVE || change->steps[i].node >= REF_RAFT_NODES_MAX)
      return DSM_USAGE;
  if (raft->applied < raft->change_index) return DSM_RETRY;
  ref_raft_membership next = raft->membership;
  DSM_TRY(ref_raft_membership_apply(&next, change));
  return ref__raft_propose_change_now(raft, change);
}
