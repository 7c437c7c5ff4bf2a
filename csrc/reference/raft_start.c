/* Lays out a node's memory, and restores the durable state of an earlier run.
 *
 * The loaded state may be any prefix of the writes, in the order of ref_raft_outputs. The commit
 * index may therefore lag, and entries may be missing at the end or precede the snapshot. These
 * cases are harmless. A gap between entries is an error.
 */
#include "raft_state.h"

#include <string.h>

typedef struct layout {
  size_t inflight;
  size_t slots;
  size_t payloads;
  size_t sessions;
  size_t snapshot_sessions;
  size_t reads;
  size_t reads_done;
  size_t now_box;
  size_t after_box;
  size_t total;
} layout;

static size_t place(size_t *at, size_t count, size_t size) {
  size_t here = *at;
  *at = (here + count * size + 15) & ~(size_t)15;
  return here;
}

static layout compute_layout(const ref_raft_config *c) {
  size_t at = 0;
  layout l;
  place(&at, 1, sizeof(ref_raft));
  l.inflight = place(&at, (size_t)REF_RAFT_NODES_MAX * c->inflight_max, sizeof(uint64_t));
  l.slots = place(&at, c->log_capacity, sizeof(ref__raft_slot));
  l.payloads = place(&at, c->payload_capacity_bytes, 1);
  l.sessions = place(&at, c->session_capacity, sizeof(ref_raft_session));
  l.snapshot_sessions = place(&at, c->session_capacity, sizeof(ref_raft_session));
  l.reads = place(&at, c->read_capacity, sizeof(ref__raft_pending_read));
  l.reads_done = place(&at, c->read_capacity, sizeof(ref_raft_read));
  l.now_box = place(&at, c->message_capacity, sizeof(ref_raft_message));
  l.after_box = place(&at, c->message_capacity, sizeof(ref_raft_message));
  l.total = at;
  return l;
}

size_t ref_raft_bytes(const ref_raft_config *config) {
  return compute_layout(config).total;
}

static bool usable(const ref_raft_config *c) {
  uint32_t slots = c->log_capacity;
  if (slots < 4 * REF__RAFT_SLOTS_RESERVED || (slots & (slots - 1)) != 0) return false;
  if (c->payload_capacity_bytes == 0 || c->entries_per_message_max == 0) return false;
  if (c->inflight_max == 0 || c->message_capacity < 2 * REF_RAFT_NODES_MAX) return false;
  if (c->read_capacity == 0 || c->node >= REF_RAFT_NODES_MAX) return false;
  if (c->election_timeout_us == 0 || c->heartbeat_us == 0) return false;
  if (c->heartbeat_us >= c->election_timeout_us) return false;
  if (c->lease_reads && !c->check_quorum) return false;
  /* A node that joins later also starts from the initial membership. */
  return ref__raft_membership_valid(&c->membership);
}

dsm_status ref_raft_init(void *memory, size_t bytes, const ref_raft_config *config,
                         ref_raft **out) {
  if (!usable(config)) return DSM_USAGE;
  layout l = compute_layout(config);
  if (bytes < l.total) return DSM_USAGE;
  uint8_t *base = memory;
  ref_raft *raft = memory;
  memset(raft, 0, sizeof *raft);
  raft->config = *config;
  /* Nodes may share a seed, and equal timeouts would split every vote. */
  raft->random = config->seed ^ ((uint64_t)config->node << 56);
  raft->vote = REF_RAFT_NONE;
  raft->leader = REF_RAFT_NONE;
  raft->transfer_target = REF_RAFT_NONE;
  raft->membership = config->membership;
  raft->snapshot.membership = config->membership;
  raft->log.slots = (ref__raft_slot *)(base + l.slots);
  raft->log.slot_capacity = config->log_capacity;
  raft->log.payloads = base + l.payloads;
  raft->log.payload_capacity_bytes = config->payload_capacity_bytes;
  ref__raft_log_reset(&raft->log, 0, 0);
  raft->sessions.table = (ref_raft_session *)(base + l.sessions);
  raft->sessions.capacity = config->session_capacity;
  raft->snapshot_sessions = (ref_raft_session *)(base + l.snapshot_sessions);
  raft->snapshot.sessions = raft->snapshot_sessions;
  raft->reads = (ref__raft_pending_read *)(base + l.reads);
  raft->reads_done = (ref_raft_read *)(base + l.reads_done);
  raft->now_box.messages = (ref_raft_message *)(base + l.now_box);
  raft->after_box.messages = (ref_raft_message *)(base + l.after_box);
  uint64_t *inflight = (uint64_t *)(base + l.inflight);
  for (size_t i = 0; i < REF_RAFT_NODES_MAX; i++) {
    raft->progress[i].inflight = inflight + i * config->inflight_max;
    dsm__raft_progress_reset(&raft->progress[i], 0, 1);
  }
  *out = raft;
  return DSM_OK;
}

dsm_status ref_raft_load_vote(ref_raft *raft, uint64_t term, uint8_t vote) {
  if (raft->started || (vote >= REF_RAFT_NODES_MAX && vote != REF_RAFT_NONE)) return DSM_USAGE;
  if (term > REF_RAFT_TERM_MAX) return DSM_USAGE;
  raft->term = term;
  raft->vote = vote;
  return DSM_OK;
}

dsm_status ref_raft_load_snapshot(ref_raft *raft, const ref_raft_snapshot *snapshot) {
  if (raft->started || raft->log.last != 0) return DSM_USAGE;
  if (!ref__raft_snapshot_acceptable(raft, snapshot)) return DSM_CORRUPT;
  ref__raft_log_reset(&raft->log, snapshot->index, snapshot->term);
  ref__raft_snapshot_install(raft, snapshot);
  return DSM_OK;
}

dsm_status ref_raft_load_entry(ref_raft *raft, const ref_raft_entry *entry) {
  if (raft->started) return DSM_USAGE;
  if (entry->index < raft->log.first) return DSM_OK;
  if (entry->index != raft->log.last + 1) return DSM_CORRUPT;
  if (entry->term < ref__raft_log_last_term(&raft->log)) return DSM_CORRUPT;
  if (!ref__raft_log_append(&raft->log, entry)) return DSM_STORE_FULL;
  if (entry->kind == REF_RAFT_CONFIG) {
    /* A change is proposed only after the previous one is committed. A node that lost its commit
     * index must infer this, or it would ask the wrong majority. */
    if (raft->loaded_commit < raft->change_index) raft->loaded_commit = raft->change_index;
    raft->change_index = entry->index;
  }
  return DSM_OK;
}

dsm_status ref_raft_load_commit(ref_raft *raft, uint64_t commit) {
  if (raft->started) return DSM_USAGE;
  if (commit > raft->loaded_commit) raft->loaded_commit = commit;
  return DSM_OK;
}

dsm_status ref_raft_start(ref_raft *raft, uint64_t now) {
  if (raft->started) return DSM_USAGE;
  raft->started = true;
  ref__raft_input_begin(raft, now);
  uint64_t last_term = ref__raft_log_last_term(&raft->log);
  if (last_term > raft->term) ref__raft_set_vote(raft, last_term, REF_RAFT_NONE);
  ref__raft_become_follower(raft, raft->term, REF_RAFT_NONE);
  /* The previous run may have made a promise just before it crashed. */
  raft->promised_until = raft->now + raft->config.election_timeout_us;
  uint64_t commit = raft->loaded_commit < raft->log.last ? raft->loaded_commit : raft->log.last;
  ref__raft_commit_to(raft, commit);
  raft->commit_changed = false;
  return DSM_OK;
}
