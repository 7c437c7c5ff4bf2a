/* Opens groups and locates their replicas. */
#include "group.h"

#include "../mem/nodes.h"
#include "../mem/region_record.h"
#include "consensus_state.h"

/* A replica's synchronization record is named by the region number and the replica index. The
 * ordered log's record has the index after the replicas'. */
static dsm_status open_replica(dsm_call *call, uint16_t region, unsigned number, uint64_t records,
                               dsm_sync *out) {
  char name[] = {'s', 'e', 'a', 't', (char)(region >> 8), (char)region, (char)number};
  dsm_sync_request request = {.kind = DSM_SYNC_REPLICA, .name = name, .name_bytes = sizeof name};
  request.settings[DSM_SYNC_REPLICA_RECORDS] = records;
  request.heap_bytes = sizeof(dsm_replica_state_shm) + records * sizeof(dsm_op_shm);
  return dsm_sync_open(call, &request, out);
}

static void place_log(dsm_group *group, unsigned log, const dsm_sync *sync) {
  group->logs[log] = (dsm_oplog){*sync, dsm_sync_replica_log(sync)};
}

/* The anti-entropy state uses the log area of one additional record. */
static dsm_status open_repair_state(dsm_call *call, dsm_group *group) {
  uint64_t digest_bytes = sizeof(dsm_digest_shm) + dsm_digest_cell_bytes(group->replica_count);
  uint64_t bytes = sizeof(dsm_rounds_shm) + group->replica_count * digest_bytes;
  dsm_sync sync;
  DSM_TRY(open_replica(call, group->region, DSM_GROUP_SIZE_MAX + 1, bytes / sizeof(dsm_op_shm) + 1,
                       &sync));
  group->rounds = dsm_sync_replica_log(&sync);
  for (unsigned replica = 0; replica < group->replica_count; replica++)
    group->replicas[replica].digest =
        (void *)((uint8_t *)(group->rounds + 1) + replica * digest_bytes);
  return DSM_OK;
}

dsm_status dsm_group_open(dsm_call *call, uint16_t region, dsm_group *out) {
  const dsm_region_shm *record = dsm_region_record(call->space, region);
  if (!record || record->level == DSM_LEVEL_STRONG || record->replica_count > DSM_GROUP_SIZE_MAX)
    return dsm_fail(call, DSM_USAGE, "region number {left} is not a valid replicated region", -1,
                    -1, region, 0);
  *out = (dsm_group){.region = region,
                     .payloads = (uint16_t)(region + 1),
                     .level = record->level,
                     .replica_count = record->replica_count,
                     .conflict = record->conflict,
                     .protocol = record->protocol,
                     .learners = record->learners,
                     .replication_factor = record->replicas};
  bool ordered = dsm_group_ordered(out), uses_consensus = dsm_group_uses_consensus(out);
  uint64_t records = ordered && !uses_consensus ? 0 : DSM_OPLOG_SLOTS;
  if (uses_consensus) records += dsm_consensus_slots(out->protocol);
  out->log_count = ordered ? 1 : out->replica_count;
  memcpy(out->nodes, record->replica_nodes, sizeof out->nodes);
  for (unsigned replica = 0; replica < out->replica_count; replica++) {
    dsm_replica *self = &out->replicas[replica];
    DSM_TRY(open_replica(call, region, replica, records, &self->sync));
    self->state = dsm_sync_replica(&self->sync);
    self->copy = (uint16_t)(region + DSM_FIRST_COPY + replica);
    if (records) place_log(out, ordered ? DSM_REQUESTS(replica) : replica, &self->sync);
  }
  DSM_TRY(open_repair_state(call, out));
  if (!ordered) return DSM_OK;
  dsm_sync log;
  DSM_TRY(open_replica(call, region, out->replica_count, DSM_OPLOG_SLOTS, &log));
  place_log(out, 0, &log);
  return DSM_OK;
}

static bool is_up(const dsm_space *space, unsigned node, bool living) {
  dsm_call call = dsm_call_make((dsm_space *)(uintptr_t)space, 0);
  dsm_node_entry entry;
  uint32_t kind = dsm_load_relaxed_u32(&dsm_space_participant(space, 1 + node)->kind);
  return dsm_nodes_read(&call, node, &entry) == DSM_OK && entry.state == DSM_NODE_UP &&
         !(living && kind == DSM_PARTICIPANT_DEAD);
}

/* Returns the next node that is up and has no replica, or else the next node that is up. */
static unsigned next_node(const dsm_space *space, unsigned first, uint64_t taken, bool living) {
  unsigned found = first;
  for (unsigned step = DSM_NODES_MAX; step-- > 1;) {
    unsigned node = (first + step) % DSM_NODES_MAX;
    if (is_up(space, node, living) &&
        (!(taken >> node & 1) || taken >> found & 1 || found == first))
      found = node;
  }
  return found;
}

/* Every process derives the same placement from the tables, so a node's removal needs no store.
 * Replicas on live nodes stay. The others move to nodes without a replica, if possible. */
static unsigned place(const dsm_space *space, const dsm_group *group, unsigned replica,
                      bool living) {
  uint64_t taken = 0;
  unsigned node = group->nodes[replica] % DSM_NODES_MAX;
  if (DSM_LIKELY(is_up(space, node, living))) return node;
  for (unsigned other = 0; other < group->replica_count; other++)
    if (is_up(space, group->nodes[other] % DSM_NODES_MAX, living))
      taken |= 1ull << group->nodes[other] % DSM_NODES_MAX;
  for (unsigned other = 0; other <= replica; other++) {
    unsigned first = group->nodes[other] % DSM_NODES_MAX;
    if (is_up(space, first, living)) continue;
    node = next_node(space, first, taken, living);
    taken |= 1ull << node;
  }
  return node;
}

unsigned dsm_group_node(const dsm_space *space, const dsm_group *group, unsigned replica) {
  return place(space, group, replica, false);
}

unsigned dsm_group_driver(const dsm_space *space, const dsm_group *group, unsigned replica) {
  return place(space, group, replica, true);
}

unsigned dsm_group_home(const dsm_space *space, const dsm_group *group, unsigned node) {
  for (unsigned replica = 0; replica < group->replica_count; replica++)
    if (dsm_group_node(space, group, replica) == node) return replica;
  return node % group->replica_count;
}
