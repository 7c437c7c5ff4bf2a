/* Replicated regions: a group of seats, each with a copy, that follow one log or several.
 *
 *   sequential         one log for the group      copies follow it in order
 *   causal             a log per seat             a record waits for what its seat had seen
 *   eventual           a log per seat             it does not
 *   agreed             one log for the group      a protocol decides what comes next (request.h)
 *
 * A copy is an ordinary hidden region with a strong level: placed, moved and repaired like any
 * other. Its values end with the stamp of the record that made them (merge.h). A seat is a record
 * of synchronisation: a robust lock, and how much of each log its copy has applied. The node at
 * which it sits says which links its records pass (link.h) and who calls it home.
 *
 *   I  the log is the write: a record is true by the one store of the log's tail, and every copy,
 *      the home's too, follows the logs in their order (seat.h). A kill leaves the record or not.
 *   I  stamps are drawn under the log's lock from one clock of the cluster, so they are unique,
 *      grow within a log, and name the log; what a copy has applied is a stamp for each log
 *   I  a seat's lock covers its copy, its positions and, but for the ordered log, its log's tail.
 *      Order: seat, ordered log, stripe, arena. Nobody holds two seats, but for a moment
 *      who collects deletions, who takes all in their order (tombstones.h).
 */
#ifndef DSM_REPLICA_GROUP_H
#define DSM_REPLICA_GROUP_H

#include "../sync/sync_seat.h"

typedef enum dsm_level {
  DSM_LEVEL_STRONG = 0, /* no group */
  DSM_LEVEL_SEQUENTIAL = 1,
  DSM_LEVEL_CAUSAL = 2,
  DSM_LEVEL_EVENTUAL = 3,
} dsm_level;

/* How the seats of an ordered group agree on what comes next in its log. */
typedef enum dsm_protocol_id {
  DSM_PROTOCOL_DIRECT = 0, /* by the log's lock */
  DSM_PROTOCOL_RAFT = 1,
  DSM_PROTOCOL_PAXOS = 2,
  DSM_PROTOCOL_TWO_PHASE_COMMIT = 3,
  DSM_PROTOCOL_CUSTOM = 4, /* a Python class that the record names */
} dsm_protocol_id;

typedef struct dsm_seat {
  dsm_sync sync;
  dsm_seat_shm *state;
  uint16_t copy; /* the hidden region */
} dsm_seat;

/* A log of the group: where its tail and its records are. */
typedef struct dsm_oplog {
  dsm_sync sync;
  struct dsm_op_shm *records;
} dsm_oplog;

typedef struct dsm_group {
  uint16_t region, payloads; /* itself, which holds locks of keys, and where long records are */
  uint8_t level, seat_count, log_count, conflict, protocol, learners;
  uint8_t nodes[DSM_SEATS_MAX]; /* at which the seats were put */
  uint32_t replicas;            /* physical copies of each seat's copy */
  dsm_seat seats[DSM_SEATS_MAX];
  dsm_oplog logs[DSM_SEATS_MAX + 1];
} dsm_group;

/* The log of an agreed group that has the requests of a seat; log 0 is the ordered one. */
#define DSM_REQUESTS(seat) (1u + (seat))

/* The group of a region that has one. */
dsm_status dsm_group_open(dsm_call *call, uint16_t region, dsm_group *out);

/* The node at which a seat sits now: where it was put, or the next one after it that is up. */
unsigned dsm_group_node(const dsm_space *space, const dsm_group *group, unsigned seat);
/* The node that is to drive the seat's member: another one while that one's process is replaced. */
unsigned dsm_group_driver(const dsm_space *space, const dsm_group *group, unsigned seat);
/* The seat that a process calls home whose node is that one. */
unsigned dsm_group_home(const dsm_space *space, const dsm_group *group, unsigned node);

static inline bool dsm_group_ordered(const dsm_group *group) {
  return group->level == DSM_LEVEL_SEQUENTIAL;
}

static inline bool dsm_group_agreed(const dsm_group *group) {
  return DSM_UNLIKELY(group->protocol != DSM_PROTOCOL_DIRECT);
}

/* Whether the copy can be read and changed: it is not being made up from others, and nothing was
 * lost since. */
static inline bool dsm_seat_is_whole(const dsm_space *space, const dsm_seat *seat) {
  return DSM_LIKELY(dsm_load_acquire_u32(&seat->state->closed) == 0 &&
                    dsm_load_relaxed_u64(&seat->state->losses) ==
                        dsm_load_relaxed_u64(&dsm_space_repair_counts(space)->objects_lost));
}

static inline uint64_t dsm_seat_applied(const dsm_seat *seat, unsigned log) {
  return dsm_load_acquire_u64(&seat->state->applied[log].stamp);
}

#endif
