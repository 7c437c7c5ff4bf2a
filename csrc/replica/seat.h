/* A seat's copy follows the logs: one record at a time, each log in its order.
 *
 *   I  who applies holds the seat's lock from the look at its positions to their store. A record
 *      whose effect the copy has is applied again without harm, so a kill between costs nothing
 *   I  a record is applied when its link has let it pass and, at level causal, when the copy has
 *      all that its writer's home had
 *
 * All of this is for who holds the seat's lock (follow.h), but for the looks that say so. Killed
 * anywhere: the next one goes on.
 */
#ifndef DSM_REPLICA_SEAT_H
#define DSM_REPLICA_SEAT_H

#include "../object/decide.h"
#include "oplog.h"

typedef struct dsm_follow {
  uint32_t limit;   /* of records to apply; 0: no more */
  uint32_t applied; /* how many were */
  uint64_t due_ns;  /* when a slow link lets the next one pass; UINT64_MAX: nobody knows */
  bool behind;      /* something is left to be applied */
  bool any_link;    /* whatever the links hold back */
} dsm_follow;

#define DSM_FOLLOW_ALL                                                                             \
  (dsm_follow) {                                                                                   \
    .limit = UINT32_MAX, .due_ns = UINT64_MAX                                                      \
  }

/* Applies what can be applied. */
dsm_status dsm_seat_go_on(dsm_call *call, const dsm_group *group, unsigned seat, dsm_follow *self);

/* Applies one record that is the next of its log, and says so. */
dsm_status dsm_seat_apply(dsm_call *call, const dsm_group *group, unsigned seat, dsm_op *record,
                          uint64_t *result);

/* Applies once more what it has applied from that position on, as far as the log still has it. */
dsm_status dsm_seat_replay(dsm_call *call, const dsm_group *group, unsigned seat, unsigned log,
                           uint64_t position);

/* The object of a copy, or NULL if it is a deletion that is forgotten (tombstones.h). */
const dsm_present *dsm_seat_unless_forgotten(const dsm_group *group, const dsm_present *object);

/* What its readers may have seen is no later than this. For anybody. */
static inline uint64_t dsm_seat_begun(const dsm_seat *seat, unsigned log) {
  return dsm_load_acquire_u64(&seat->state->applied[log].begun);
}
void dsm_seat_begin(const dsm_seat *seat, unsigned log, uint64_t stamp);

/* Position in a log; DSM_PLACE_LOST. DSM_CORRUPT. For anybody. */
dsm_status dsm_seat_position(dsm_call *call, const dsm_group *group, unsigned seat, unsigned log,
                             uint64_t *position);
void dsm_seat_move(const dsm_space *space, const dsm_group *group, unsigned seat, unsigned log,
                   uint64_t stamp, uint64_t position);

/* Whether nobody who still follows the log is beyond that position. For anybody. */
bool dsm_seat_is_furthest(dsm_call *call, const dsm_group *group, unsigned log, uint64_t position);

/* The log goes on without this seat. By anybody: if the seat applies a record at that very moment
 * it keeps its place, and finds out by itself when its next record is gone. */
void dsm_seat_lose(const dsm_space *space, const dsm_group *group, unsigned seat, unsigned log);

/* Whether the copy has all that these stamps, one for each log, stand for. For anybody. */
static inline bool dsm_seat_covers(const dsm_group *group, unsigned seat, const uint64_t *stamps) {
  for (unsigned log = 0; log < group->log_count; log++)
    if (dsm_seat_applied(&group->seats[seat], log) < stamps[log]) return false;
  return true;
}

#endif
