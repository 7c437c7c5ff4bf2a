/* Takes, sends and receives snapshots, and compacts the log behind them (section 7).
 *
 * Here a snapshot is only an index and a term. The driver owns the application state at that index,
 * and sends and stores it with the snapshot.
 *
 *   I  snapshot.index <= commit and log.first - 1 <= snapshot.index, so the snapshot covers every
 *      compacted entry
 */
#include "raft_state.h"

const dsm_raft_snapshot *dsm_raft_last_snapshot(const dsm_raft *raft) {
  return &raft->snapshot;
}

dsm_status dsm_raft_take_snapshot(dsm_raft *raft, uint64_t now) {
  dsm__raft_input_begin(raft, now);
  if (raft->commit <= raft->snapshot.index) return DSM_OK;
  raft->snapshot.index = raft->commit;
  bool there = dsm__raft_log_term(&raft->log, raft->commit, &raft->snapshot.term);
  DSM_ASSERT(there);
  raft->snapshot_changed = true;
  return DSM_OK;
}

dsm_status dsm_raft_compact(dsm_raft *raft, uint64_t index) {
  if (index > raft->snapshot.index) return DSM_USAGE;
  dsm__raft_log_compact(&raft->log, index);
  return DSM_OK;
}

bool dsm__raft_snapshot_send(dsm_raft *raft, uint8_t node) {
  dsm__raft_progress *p = &raft->progress[node];
  if (!p->recently_active || raft->snapshot.index == 0) return false;
  dsm_raft_message message = {
      .kind = DSM_RAFT_SNAPSHOT,
      .target = node,
      .term = raft->term,
      .index = raft->snapshot.index,
      .log_term = raft->snapshot.term,
  };
  /* Other nodes may install the snapshot, so it must be durable here first. */
  if (!dsm__raft_send_durable(raft, &message)) return false;
  dsm__raft_progress_snapshot(p, raft->snapshot.index, raft->now);
  return true;
}

void dsm__raft_snapshot_receive(dsm_raft *raft, const dsm_raft_message *m) {
  uint64_t term;
  if (dsm__raft_log_term(&raft->log, m->index, &term) && term == m->log_term) {
    /* The log already has every entry that the snapshot covers. */
    dsm__raft_commit_to(raft, m->index);
  } else if (m->index > raft->commit) {
    dsm__raft_log_reset(&raft->log, m->index, m->log_term);
    raft->snapshot = (dsm_raft_snapshot){m->index, m->log_term};
    raft->commit = raft->apply_last = m->index;
    raft->apply_first = raft->persist_first = m->index + 1;
    raft->snapshot_changed = true;
    raft->snapshot_restored = true;
  }
  dsm__raft_send_durable(raft, &(dsm_raft_message){.kind = DSM_RAFT_APPEND_REPLY,
                                                   .target = m->source,
                                                   .term = raft->term,
                                                   .index = raft->commit});
}
