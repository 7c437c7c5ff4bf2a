/* Applies the logs to a replica: one record at a time, each log in its order.
 *
 *   I  the applier holds the replica's lock from reading the positions until it has stored them.
 *      Applying a record twice is harmless, so a kill in between costs nothing
 *   I  a record is applied when its link has let it pass. At level causal it also waits until the
 *      replica's vector clock covers that of the record
 *
 * An injected fault makes a replica drop remote updates. An eventual replica skips them unnoticed,
 * and stays stale until a round of anti-entropy. A causal or sequential replica must not apply
 * anything behind a gap, so it loses its position in the log and is resynchronized at once
 * (join.h).
 *
 * The caller holds the replica's lock (follow.h), except where a function "needs no lock". Killed
 * anywhere: the next holder continues.
 */
#ifndef DSM_REPLICA_APPLY_H
#define DSM_REPLICA_APPLY_H

#include "../object/decide.h"
#include "oplog.h"
#include "vector_clock.h"

typedef struct dsm_follow {
  uint32_t limit;   /* records that may still be applied */
  uint32_t applied; /* records applied so far */
  uint64_t due_ns;  /* when a slow link delivers the next record; UINT64_MAX: unknown */
  bool behind;      /* some records remain unapplied */
  bool any_link;    /* ignore link delays and cuts */
  bool may_wait;    /* a resynchronization may wait for digests that are being rebuilt */
} dsm_follow;

#define DSM_FOLLOW_ALL                                                                             \
  (dsm_follow) {                                                                                   \
    .limit = UINT32_MAX, .due_ns = UINT64_MAX                                                      \
  }

/* Applies all available records. */
dsm_status dsm_replica_apply_pending(dsm_call *call, const dsm_group *group, unsigned replica,
                                     dsm_follow *self);

/* Applies the next record of its log, and advances the replica's position. */
dsm_status dsm_replica_apply(dsm_call *call, const dsm_group *group, unsigned replica,
                             dsm_op *record, uint64_t *result);

/* Reapplies the records from `position` onward that the log still holds. */
dsm_status dsm_replica_replay(dsm_call *call, const dsm_group *group, unsigned replica,
                              unsigned log, uint64_t position);

/* Returns the object, or NULL if it is a forgotten tombstone (tombstones.h). */
const dsm_present *dsm_replica_unless_forgotten(const dsm_group *group, const dsm_present *object);

/* An upper bound on the timestamps that the replica's readers may have seen. Needs no lock. */
static inline uint64_t dsm_replica_started(const dsm_replica *replica, unsigned log) {
  return dsm_load_acquire_u64(&replica->state->applied[log].started);
}
void dsm_replica_start(const dsm_replica *replica, unsigned log, uint64_t stamp);

/* Reads the replica's position in a log, which may be DSM_POSITION_LOST. Can fail with DSM_CORRUPT.
 * Needs no lock. */
dsm_status dsm_replica_position(dsm_call *call, const dsm_group *group, unsigned replica,
                                unsigned log, uint64_t *position);
void dsm_replica_move(const dsm_space *space, const dsm_group *group, unsigned replica,
                      unsigned log, uint64_t stamp, uint64_t position);

/* A replica's vector clock, and its position in each log. */
typedef struct dsm_log_positions {
  uint64_t stamps[DSM_GROUP_SIZE_MAX], positions[DSM_GROUP_SIZE_MAX];
} dsm_log_positions;

/* The positions that a repair from this replica can pass on. A log in which the replica is being
 * resynchronized counts as lost. Needs no lock. */
dsm_status dsm_replica_source_positions(dsm_call *call, const dsm_group *group, unsigned replica,
                                        dsm_log_positions *out);

/* True if no replica that still follows the log is beyond `position`. Needs no lock. */
bool dsm_replica_is_furthest(dsm_call *call, const dsm_group *group, unsigned log,
                             uint64_t position);

/* Lets the log continue without this replica. Needs no lock. A replica that is applying a record at
 * that moment keeps its position, and later notices that its next record is gone. */
void dsm_replica_lose(const dsm_space *space, const dsm_group *group, unsigned replica,
                      unsigned log);

/* The replica's vector clock: the timestamp up to which it has applied each log. Needs no lock. */
static inline void dsm_replica_clock(const dsm_group *group, unsigned replica, uint64_t *clock) {
  for (unsigned log = 0; log < group->log_count; log++)
    clock[log] = dsm_replica_applied(&group->replicas[replica], log);
}

/* True if the replica has applied every record of that vector clock. Needs no lock. */
static inline bool dsm_replica_covers(const dsm_group *group, unsigned replica,
                                      const uint64_t *stamps) {
  uint64_t clock[DSM_GROUP_SIZE_MAX];
  dsm_replica_clock(group, replica, clock);
  return dsm_vector_clock_covers(clock, stamps, group->log_count);
}

#endif
