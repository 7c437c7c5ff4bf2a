/* ReadIndex: reads that append nothing to the log (dissertation, section 6.4).
 *
 * A read at index i is correct if, at some moment after the request, this node was the leader and
 * knew every committed entry up to i. A heartbeat round proves this if it started after the request
 * and a majority answered it.
 */
#include "raft_state.h"

void dsm__raft_read_done(dsm_raft *raft, uint8_t source, uint64_t context, uint64_t index) {
  if (source != raft->config.node) {
    dsm__raft_send(raft, &(dsm_raft_message){.kind = DSM_RAFT_READ_INDEX_REPLY,
                                             .target = source,
                                             .term = raft->term,
                                             .context = context,
                                             .index = index});
    return;
  }
  if (raft->reads_done_count < raft->config.read_capacity)
    raft->reads_done[raft->reads_done_count++] = (dsm_raft_read){context, index};
}

void dsm__raft_read_request(dsm_raft *raft, uint8_t source, uint64_t context) {
  bool owns = dsm__raft_leader_owns_commit(raft);
  bool alone = raft->config.voters == dsm__raft_bit(raft->config.node);
  if (owns && alone) {
    dsm__raft_read_done(raft, source, context, raft->commit);
    return;
  }
  if (raft->read_count == raft->config.read_capacity) return;
  dsm__raft_pending_read *read = &raft->reads[raft->read_count++];
  *read = (dsm__raft_pending_read){.context = context, .source = source};
  if (!owns) return;
  dsm__raft_leader_broadcast_heartbeat(raft);
  read->index = raft->commit;
  read->round = raft->round;
}

/* Reads that arrived before this term's first commit are treated as requested now. */
void dsm__raft_read_first_commit(dsm_raft *raft) {
  if (raft->read_count == 0) return;
  dsm__raft_leader_broadcast_heartbeat(raft);
  for (uint32_t i = 0; i < raft->read_count; i++) {
    if (raft->reads[i].index != 0) continue;
    raft->reads[i].index = raft->commit;
    raft->reads[i].round = raft->round;
  }
  dsm__raft_read_round_confirmed(raft);
}

void dsm__raft_read_round_confirmed(dsm_raft *raft) {
  uint64_t round = dsm_quorum_committed(raft->config.voters, raft->round_confirmed);
  uint32_t remaining = 0;
  for (uint32_t i = 0; i < raft->read_count; i++) {
    dsm__raft_pending_read read = raft->reads[i];
    if (read.index != 0 && read.round <= round)
      dsm__raft_read_done(raft, read.source, read.context, read.index);
    else
      raft->reads[remaining++] = read;
  }
  raft->read_count = remaining;
}

dsm_status dsm_raft_read_index(dsm_raft *raft, uint64_t context, uint64_t now) {
  dsm__raft_input_begin(raft, now);
  if (raft->role == DSM_RAFT_LEADER) {
    if (raft->read_count == raft->config.read_capacity) return DSM_TOO_MANY;
    dsm__raft_read_request(raft, raft->config.node, context);
    return DSM_OK;
  }
  if (raft->leader == DSM_RAFT_NONE) return DSM_RETRY;
  dsm__raft_send(raft, &(dsm_raft_message){.kind = DSM_RAFT_READ_INDEX,
                                           .target = raft->leader,
                                           .term = raft->term,
                                           .context = context});
  return DSM_OK;
}
