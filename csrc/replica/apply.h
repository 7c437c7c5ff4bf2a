/* Applying the logs to a seat's replica: one record at a time, each log in its order.
 *
 *   I  the applier holds the seat's lock from reading the positions until it has stored them.
 *      Applying a record twice is harmless, so a kill in between costs nothing
 *   I  a record is applied when its link has let it pass. At level causal it also waits until the
 *      replica's vector clock covers that of the record
 *
 * An injected fault makes a seat drop remote updates. An eventual replica skips them unnoticed, and
 * stays stale until a round of anti-entropy. A causal or sequential replica must not apply anything
 * behind a gap, so it loses its place in the log and is resynchronized at once (join.h).
 *
 * The caller holds the seat's lock (follow.h), except where a function is "for anybody". Killed
 * anywhere: the next holder continues.
 */
#ifndef DSM_REPLICA_APPLY_H
#define DSM_REPLICA_APPLY_H

#include "../object/decide.h"
#include "oplog.h"
#include "vector_clock.h"

typedef struct dsm_follow {
  uint32_t limit;   /* of records to apply; 0: no more */
  uint32_t applied; /* how many were */
  uint64_t due_ns;  /* when a slow link lets the next one pass; UINT64_MAX: nobody knows */
  bool behind;      /* something is left to be applied */
  bool any_link;    /* whatever the links hold back */
  bool may_wait;    /* a resynchronization may wait for digests that are being rebuilt */
} dsm_follow;

#define DSM_FOLLOW_ALL                                                                             \
  (dsm_follow) {                                                                                   \
    .limit = UINT32_MAX, .due_ns = UINT64_MAX                                                      \
  }

/* Applies what can be applied. */
dsm_status dsm_replica_apply_pending(dsm_call *call, const dsm_group *group, unsigned replica,
                                     dsm_follow *self);

/* Applies one record that is the next of its log, and says so. */
dsm_status dsm_replica_apply(dsm_call *call, const dsm_group *group, unsigned replica,
                             dsm_op *record, uint64_t *result);

/* Applies once more what it has applied from that position on, as far as the log still has it. */
dsm_status dsm_replica_replay(dsm_call *call, const dsm_group *group, unsigned replica,
                              unsigned log, uint64_t position);

/* The object of a copy, or NULL if it is a deletion that is forgotten (tombstones.h). */
const dsm_present *dsm_replica_unless_forgotten(const dsm_group *group, const dsm_present *object);

/* What its readers may have seen is no later than this. For anybody. */
static inline uint64_t dsm_replica_started(const dsm_replica *replica, unsigned log) {
  return dsm_load_acquire_u64(&replica->state->applied[log].started);
}
void dsm_replica_start(const dsm_replica *replica, unsigned log, uint64_t stamp);

/* Position in a log; DSM_PLACE_LOST. DSM_CORRUPT. For anybody. */
dsm_status dsm_replica_position(dsm_call *call, const dsm_group *group, unsigned replica,
                                unsigned log, uint64_t *position);
void dsm_replica_move(const dsm_space *space, const dsm_group *group, unsigned replica,
                      unsigned log, uint64_t stamp, uint64_t position);

/* A seat's vector clock, and its position in each log. */
typedef struct dsm_places {
  uint64_t stamps[DSM_GROUP_SIZE_MAX], positions[DSM_GROUP_SIZE_MAX];
} dsm_places;

/* The places that a repair from this seat can hand on. A log in which the seat is being
 * resynchronized counts as lost. For anybody. */
dsm_status dsm_replica_source_places(dsm_call *call, const dsm_group *group, unsigned replica,
                                     dsm_places *out);

/* Whether nobody who still follows the log is beyond that position. For anybody. */
bool dsm_replica_is_furthest(dsm_call *call, const dsm_group *group, unsigned log,
                             uint64_t position);

/* The log goes on without this seat. By anybody: if the seat applies a record at that very moment
 * it keeps its place, and finds out by itself when its next record is gone. */
void dsm_replica_lose(const dsm_space *space, const dsm_group *group, unsigned replica,
                      unsigned log);

/* The replica's vector clock: the timestamp up to which it has applied each log. For anybody. */
static inline void dsm_replica_clock(const dsm_group *group, unsigned replica, uint64_t *clock) {
  for (unsigned log = 0; log < group->log_count; log++)
    clock[log] = dsm_replica_applied(&group->replicas[replica], log);
}

/* Whether the replica has applied every record of that vector clock. For anybody. */
static inline bool dsm_replica_covers(const dsm_group *group, unsigned replica,
                                      const uint64_t *stamps) {
  uint64_t clock[DSM_GROUP_SIZE_MAX];
  dsm_replica_clock(group, replica, clock);
  return dsm_vector_clock_covers(clock, stamps, group->log_count);
}

#endif
