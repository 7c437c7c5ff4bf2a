/* The leader role: replicates, commits and transfers leadership (sections 5.3, 5.4; dissertation
 * 3.10, 6.2).
 *
 * A leader never truncates its log. It commits by counting replicas only for entries of its own
 * term. It counts itself like a follower, by acknowledging entries once they are durable.
 */
#include "raft_state.h"

static uint64_t peers(const dsm_raft *raft) {
  return dsm__raft_members(&raft->membership) & ~dsm__raft_bit(raft->config.node);
}

/* A leader knows the true commit index only once an entry of its term is committed (section 8). */
bool dsm__raft_leader_owns_commit(const dsm_raft *raft) {
  uint64_t term;
  return dsm__raft_log_term(&raft->log, raft->commit, &term) && term == raft->term;
}

void dsm__raft_become_leader(dsm_raft *raft) {
  dsm_raft_entry empty = {.kind = DSM_RAFT_EMPTY};
  if (!dsm__raft_log_fits(&raft->log, &empty, 1, 0)) {
    /* A leader cannot commit without its empty entry. Another node may have more space. */
    dsm__raft_become_follower(raft, raft->term, DSM_RAFT_NONE);
    return;
  }
  dsm__raft_reset_role(raft, raft->term);
  raft->role = DSM_RAFT_LEADER;
  raft->leader = raft->config.node;
  raft->lease_fenced = false;
  raft->round = 0;
  for (uint32_t i = 0; i < DSM_RAFT_NODES_MAX; i++) {
    raft->round_confirmed[i] = 0;
    dsm__raft_progress_reset(&raft->progress[i], 0, raft->log.last + 1);
  }
  /* The log was durable before the node's own vote counted, and has not changed since. */
  dsm__raft_progress *own = &raft->progress[raft->config.node];
  dsm__raft_progress_reset(own, raft->log.last, raft->log.last + 1);
  own->recently_active = true;
  raft->heartbeat_at = raft->now + raft->config.heartbeat_us;
  raft->quorum_check_at = raft->now + dsm__raft_timeout(raft);
  raft->promised_until = raft->quorum_check_at;
  /* The uncommitted entries may include a membership change. */
  raft->change_index = raft->log.last;
  dsm__raft_leader_append(raft, &empty, 1);
  dsm__raft_leader_broadcast_append(raft);
}

bool dsm__raft_leader_append(dsm_raft *raft, dsm_raft_entry *entries, uint32_t count) {
  if (!dsm__raft_log_fits(&raft->log, entries, count, 0)) return false;
  for (uint32_t i = 0; i < count; i++) {
    entries[i].index = raft->log.last + 1;
    entries[i].term = raft->term;
    bool appended = dsm__raft_log_append(&raft->log, &entries[i]);
    DSM_ASSERT(appended);
    if (raft->persist_first == 0) raft->persist_first = raft->log.last;
  }
  raft->self_acknowledge = raft->log.last;
  return true;
}

static uint32_t entries_to_send(const dsm_raft *raft, const dsm__raft_progress *p) {
  const dsm_raft_config *config = &raft->config;
  if (p->mode == DSM_RAFT_REPLICATE && p->inflight_count >= config->inflight_max) return 0;
  uint32_t count = 0;
  uint64_t bytes = 0;
  for (uint64_t index = p->next; index <= raft->log.last; index++) {
    bytes += dsm__raft_log_slot(&raft->log, index)->payload_bytes;
    /* The first entry is sent regardless of its size. */
    if (count > 0 && bytes > config->payload_bytes_per_message_max) break;
    if (++count == config->entries_per_message_max) break;
  }
  return count;
}

bool dsm__raft_leader_send_append(dsm_raft *raft, uint8_t node, bool even_if_empty) {
  dsm__raft_progress *p = &raft->progress[node];
  if (dsm__raft_progress_is_paused(p)) return false;
  uint64_t previous = p->next - 1;
  uint64_t previous_term;
  if (!dsm__raft_log_term(&raft->log, previous, &previous_term))
    return dsm__raft_snapshot_send(raft, node);
  uint32_t count = entries_to_send(raft, p);
  uint64_t sent_commit = raft->commit < previous + count ? raft->commit : previous + count;
  if (count == 0 && !even_if_empty && sent_commit <= p->sent_commit) return false;
  dsm_raft_message append = {
      .kind = DSM_RAFT_APPEND,
      .target = node,
      .term = raft->term,
      .index = previous,
      .log_term = previous_term,
      .commit = raft->commit,
      .entry_count = count,
  };
  if (!dsm__raft_send(raft, &append)) return false;
  dsm__raft_progress_sent(p, previous + count, count, raft->config.inflight_max);
  p->sent_commit = sent_commit;
  return true;
}

void dsm__raft_leader_broadcast_append(dsm_raft *raft) {
  for (uint64_t rest = peers(raft); rest != 0; rest &= rest - 1)
    dsm__raft_leader_send_append(raft, (uint8_t)__builtin_ctzll(rest), false);
}

void dsm__raft_leader_broadcast_heartbeat(dsm_raft *raft) {
  raft->round++;
  raft->round_sent_at[raft->round % DSM__RAFT_ROUND_HISTORY] = raft->now;
  raft->round_confirmed[raft->config.node] = raft->round;
  for (uint64_t rest = peers(raft); rest != 0; rest &= rest - 1) {
    uint8_t node = (uint8_t)__builtin_ctzll(rest);
    dsm__raft_progress *p = &raft->progress[node];
    uint64_t commit = p->match < raft->commit ? p->match : raft->commit;
    dsm__raft_send(raft, &(dsm_raft_message){.kind = DSM_RAFT_HEARTBEAT,
                                             .target = node,
                                             .term = raft->term,
                                             .commit = commit,
                                             .context = raft->round});
  }
}

static bool may_commit(const dsm_raft *raft, uint64_t *index) {
  uint64_t match[DSM_RAFT_NODES_MAX];
  uint64_t voters = dsm__raft_voters(&raft->membership);
  for (uint64_t rest = voters; rest != 0; rest &= rest - 1) {
    uint32_t node = (uint32_t)__builtin_ctzll(rest);
    match[node] = raft->progress[node].match;
  }
  *index = dsm__raft_quorum_committed(&raft->membership, match);
  uint64_t term;
  if (*index <= raft->commit) return false;
  /* An older term's entry on a majority can still be lost: section 5.4.2, figure 8. */
  return dsm__raft_log_term(&raft->log, *index, &term) && term == raft->term;
}

void dsm__raft_leader_maybe_commit(dsm_raft *raft) {
  bool first = !dsm__raft_leader_owns_commit(raft);
  uint64_t index;
  bool advanced = false;
  /* A membership change alters the quorum, which may commit further entries. */
  while (raft->role == DSM_RAFT_LEADER && may_commit(raft, &index)) {
    dsm__raft_commit_to(raft, index);
    advanced = true;
  }
  if (!advanced || raft->role != DSM_RAFT_LEADER) return;
  dsm__raft_leader_broadcast_append(raft);
  if (first) dsm__raft_read_first_commit(raft);
}

static void transfer_if_ready(dsm_raft *raft, uint8_t node) {
  if (raft->transfer_target != node || raft->progress[node].match != raft->log.last) return;
  /* The target may now win despite the promises, so this term has no more leases. */
  raft->lease_fenced = true;
  dsm__raft_send(
      raft, &(dsm_raft_message){.kind = DSM_RAFT_TIMEOUT_NOW, .target = node, .term = raft->term});
}

static void handle_rejection(dsm_raft *raft, const dsm_raft_message *m) {
  dsm__raft_progress *p = &raft->progress[m->source];
  uint64_t hint = m->hint;
  if (m->log_term > 0) {
    /* No entry with a greater term than the follower's can match. */
    uint64_t from = hint < raft->log.last ? hint : raft->log.last;
    uint64_t term;
    hint = dsm__raft_log_match_index(&raft->log, from, m->log_term, &term);
  }
  if (dsm__raft_progress_refused(p, m->index, hint))
    dsm__raft_leader_send_append(raft, m->source, true);
}

static void handle_acknowledgment(dsm_raft *raft, const dsm_raft_message *m) {
  dsm__raft_progress *p = &raft->progress[m->source];
  bool known = m->index == p->match && p->mode == DSM_RAFT_PROBE;
  if (m->index > raft->log.last) return; /* this leader never wrote that index */
  if (!dsm__raft_progress_matched(p, m->index, raft->config.inflight_max) && !known) return;
  bool snapshot_done = p->mode == DSM_RAFT_SENDING_SNAPSHOT && p->match + 1 >= raft->log.first;
  if (p->mode == DSM_RAFT_PROBE || snapshot_done) dsm__raft_progress_replicate(p);
  dsm__raft_leader_maybe_commit(raft);
  if (raft->role != DSM_RAFT_LEADER || !(peers(raft) & dsm__raft_bit(m->source))) return;
  /* The window may have opened for more than one message. */
  while (dsm__raft_leader_send_append(raft, m->source, false)) {
  }
  transfer_if_ready(raft, m->source);
}

static void handle_heartbeat_reply(dsm_raft *raft, const dsm_raft_message *m) {
  dsm__raft_progress *p = &raft->progress[m->source];
  if (p->mode == DSM_RAFT_SENDING_SNAPSHOT) {
    /* The follower is alive but has not acknowledged, so assume that the snapshot was lost. */
    if (raft->now - p->snapshot_sent_at >= dsm__raft_timeout(raft)) dsm__raft_progress_probe(p);
  } else {
    p->paused = false;
  }
  if (p->match < raft->log.last || p->mode == DSM_RAFT_PROBE)
    dsm__raft_leader_send_append(raft, m->source, true);
  if (m->context > raft->round || m->context <= raft->round_confirmed[m->source]) return;
  raft->round_confirmed[m->source] = m->context;
  dsm__raft_read_round_confirmed(raft);
}

void dsm__raft_leader_step(dsm_raft *raft, const dsm_raft_message *m) {
  if (m->kind == DSM_RAFT_READ_INDEX) {
    dsm__raft_read_request(raft, m->source, m->context);
    return;
  }
  /* A node that is no longer a member has no progress to record. */
  if (!(dsm__raft_members(&raft->membership) & dsm__raft_bit(m->source))) return;
  raft->progress[m->source].recently_active = true;
  if (m->kind == DSM_RAFT_APPEND_REPLY && m->reject)
    handle_rejection(raft, m);
  else if (m->kind == DSM_RAFT_APPEND_REPLY)
    handle_acknowledgment(raft, m);
  else if (m->kind == DSM_RAFT_HEARTBEAT_REPLY)
    handle_heartbeat_reply(raft, m);
}

/* A leader steps down if no majority has responded for an election timeout (6.2). */
static bool still_has_quorum(dsm_raft *raft) {
  uint64_t active = dsm__raft_bit(raft->config.node);
  for (uint32_t i = 0; i < DSM_RAFT_NODES_MAX; i++) {
    if (raft->progress[i].recently_active) active |= UINT64_C(1) << i;
    if (i != raft->config.node) raft->progress[i].recently_active = false;
  }
  return dsm__raft_quorum_reached(&raft->membership, active);
}

void dsm__raft_leader_tick(dsm_raft *raft) {
  if (raft->transfer_target != DSM_RAFT_NONE && raft->now >= raft->transfer_until)
    raft->transfer_target = DSM_RAFT_NONE;
  if (raft->now >= raft->quorum_check_at) {
    if (raft->config.check_quorum && !still_has_quorum(raft)) {
      dsm__raft_become_follower(raft, raft->term, DSM_RAFT_NONE);
      return;
    }
    raft->quorum_check_at = raft->now + dsm__raft_timeout(raft);
    raft->promised_until = raft->quorum_check_at;
  }
  if (raft->now < raft->heartbeat_at) return;
  raft->heartbeat_at = raft->now + raft->config.heartbeat_us;
  dsm__raft_leader_broadcast_heartbeat(raft);
}

dsm_status dsm_raft_propose(dsm_raft *raft, dsm_raft_entry *entries, uint32_t count, uint64_t now) {
  dsm__raft_input_begin(raft, now);
  if (raft->role != DSM_RAFT_LEADER || raft->transfer_target != DSM_RAFT_NONE) return DSM_RETRY;
  /* A removed leader leaves new entries to its successor. */
  if (!(dsm__raft_members(&raft->membership) & dsm__raft_bit(raft->config.node))) return DSM_RETRY;
  for (uint32_t i = 0; i < count; i++)
    if (entries[i].kind == DSM_RAFT_CONFIG || entries[i].kind >= DSM_RAFT_ENTRY_KINDS)
      return DSM_USAGE;
  if (!dsm__raft_log_fits(&raft->log, entries, count, DSM__RAFT_SLOTS_RESERVED))
    return DSM_STORE_FULL;
  dsm__raft_leader_append(raft, entries, count);
  dsm__raft_leader_broadcast_append(raft);
  return DSM_OK;
}

dsm_status dsm_raft_transfer(dsm_raft *raft, uint8_t target, uint64_t now) {
  dsm__raft_input_begin(raft, now);
  if (raft->role != DSM_RAFT_LEADER) return DSM_RETRY;
  uint64_t others = dsm__raft_voters(&raft->membership) & ~dsm__raft_bit(raft->config.node);
  if (target >= DSM_RAFT_NODES_MAX || !(others & dsm__raft_bit(target))) return DSM_USAGE;
  raft->transfer_target = target;
  raft->transfer_until = raft->now + dsm__raft_timeout(raft);
  if (raft->progress[target].match == raft->log.last)
    transfer_if_ready(raft, target);
  else
    dsm__raft_leader_send_append(raft, target, false);
  return DSM_OK;
}

dsm_status dsm_raft_report_unreachable(dsm_raft *raft, uint8_t node, uint64_t now) {
  dsm__raft_input_begin(raft, now);
  if (node >= DSM_RAFT_NODES_MAX) return DSM_USAGE;
  if (raft->role != DSM_RAFT_LEADER) return DSM_OK;
  if (raft->progress[node].mode == DSM_RAFT_REPLICATE)
    dsm__raft_progress_probe(&raft->progress[node]);
  return DSM_OK;
}
