/* Replicated regions: a group of replicas that follow one log or several.
 *
 *   sequential   one log for the group   replicas apply it in order
 *   causal       a log per replica       a record waits for everything that its writer had seen
 *   eventual     a log per replica       a record waits for nothing
 *   consensus    one log for the group   a protocol decides the order (request.h)
 *
 * A replica's data (`copy` in the code) is a hidden strong region, and is placed, moved and
 * repaired like any other. Its values end with the timestamp of the record that wrote them
 * (merge.h). Each replica also has a synchronization record with a robust lock and the replica's
 * position in each log. The replica's node decides which links its records pass (link.h), and which
 * processes use it as their home.
 *
 *   I  the log is the write: one store of the log's tail commits a record. Every replica, the
 *      home included, applies each log in order (apply.h). A kill leaves the record or nothing
 *   I  timestamps are drawn from the cluster's clock under the log's lock, so they are unique, grow
 *      within a log and name the log. A replica's vector clock holds one timestamp per log
 *   I  a replica's lock covers its data, digest and positions, and the tail of its own log.
 *      Lock order: replica, ordered log, stripe, arena. A second replica is only taken with a wait
 *      of milliseconds, and failing to get it is harmless (tombstones.h, digest.h)
 *
 * A log cannot change in a stripe's intent. All stripes share its tail, but their intents are
 * repaired separately, so one kill could lose acknowledged writes. Readers resolve concurrent
 * values, because user code in an applier could stop all replicas, and replicas that store only the
 * winner do not converge.
 */
#ifndef DSM_REPLICA_GROUP_H
#define DSM_REPLICA_GROUP_H

#include "../sync/sync_replica.h"
#include "repair_state.h"

typedef enum dsm_level {
  DSM_LEVEL_STRONG = 0, /* a strong region has no group */
  DSM_LEVEL_SEQUENTIAL = 1,
  DSM_LEVEL_CAUSAL = 2,
  DSM_LEVEL_EVENTUAL = 3,
} dsm_level;

/* The protocol that decides the order of records in an ordered group's log. */
typedef enum dsm_protocol_id {
  DSM_PROTOCOL_DIRECT = 0, /* the log's lock decides */
  DSM_PROTOCOL_RAFT = 1,
  DSM_PROTOCOL_PAXOS = 2,
  DSM_PROTOCOL_TWO_PHASE_COMMIT = 3,
  DSM_PROTOCOL_CUSTOM = 4, /* a Python class, named in the region's record */
} dsm_protocol_id;

typedef struct dsm_replica {
  dsm_sync sync;
  dsm_replica_state_shm *state;
  dsm_digest_shm *digest;
  uint16_t copy; /* the hidden region that stores the replica */
} dsm_replica;

/* One log of the group: the locations of its tail and its records. */
typedef struct dsm_oplog {
  dsm_sync sync;
  struct dsm_op_shm *records;
} dsm_oplog;

typedef struct dsm_group {
  uint16_t region, payloads; /* the region itself, for key locks; the region for long records */
  uint8_t level, replica_count, log_count, conflict, protocol, learners;
  uint8_t nodes[DSM_GROUP_SIZE_MAX]; /* the replicas' initial nodes */
  uint32_t replication_factor;       /* physical copies of each replica */
  dsm_rounds_shm *rounds;
  dsm_replica replicas[DSM_GROUP_SIZE_MAX];
  dsm_oplog logs[DSM_GROUP_SIZE_MAX + 1];
} dsm_group;

/* In a consensus group, the index of a member's request log. Log 0 is the ordered log. */
#define DSM_REQUESTS(replica) (1u + (replica))

/* Opens the group of a replicated region. */
dsm_status dsm_group_open(dsm_call *call, uint16_t region, dsm_group *out);

/* The replica's current node: its initial node, or the next one that is up. */
unsigned dsm_group_node(const dsm_space *space, const dsm_group *group, unsigned replica);
/* The node that should drive the member. Another node takes over while the usual node's process is
 * being replaced. */
unsigned dsm_group_driver(const dsm_space *space, const dsm_group *group, unsigned replica);
/* The home replica of a process whose node is `node`. */
unsigned dsm_group_home(const dsm_space *space, const dsm_group *group, unsigned node);

/* The bytes that may be logged before free memory is measured again (append.c). */
static inline dsm_atomic_u64 *dsm_group_credit(const dsm_group *group) {
  return &group->logs[0].sync.record->far_words[DSM_SYNC_REPLICA_CREDIT];
}

static inline bool dsm_group_ordered(const dsm_group *group) {
  return group->level == DSM_LEVEL_SEQUENTIAL;
}

static inline bool dsm_group_uses_consensus(const dsm_group *group) {
  return DSM_UNLIKELY(group->protocol != DSM_PROTOCOL_DIRECT);
}

/* Whether the cluster has lost no object since the replica was last repaired. */
static inline bool dsm_replica_lost_nothing(const dsm_space *space, const dsm_replica *replica) {
  return dsm_load_relaxed_u64(&replica->state->losses) ==
         dsm_load_relaxed_u64(&dsm_space_repair_counts(space)->objects_lost);
}

/* Whether the replica can be read and changed: it is not closed for a repair, and needs none. */
static inline bool dsm_replica_is_usable(const dsm_space *space, const dsm_replica *replica) {
  return DSM_LIKELY(dsm_load_acquire_u32(&replica->state->closed) == 0 &&
                    dsm_replica_lost_nothing(space, replica));
}

/* True if the replica follows the log but still lacks earlier records of it (anti_entropy.h). */
static inline bool dsm_replica_resyncing(const dsm_replica *replica, unsigned log) {
  return DSM_UNLIKELY(dsm_load_acquire_u32(&replica->digest->resyncing) >> log & 1);
}

static inline uint64_t dsm_replica_applied(const dsm_replica *replica, unsigned log) {
  return dsm_load_acquire_u64(&replica->state->applied[log].stamp);
}

#endif
