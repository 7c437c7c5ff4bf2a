/* The four steps of join.h. */
#include "join.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../object/scan.h"
#include "../mem/lock.h"
#include "append.h"
#include "clock.h"
#include "tombstones.h"
#include "link.h"
#include "merge.h"
#include "seat.h"

#define ROUNDS 64u /* then who waits looks at the time; the next one goes on */

/* An object as it is taken from one copy, and put into another. */
typedef struct joining {
  const dsm_group *group;
  uint16_t from, to; /* copies */
  dsm_present theirs;
  uint8_t *bytes;
  uint64_t room, tombstones;
  bool found;
  dsm_merged merged;
} joining;

/* Looks at an object under its stripe's lock, and leaves it as it is. */
static const dsm_value *take_copy(void *context, const dsm_present *object) {
  joining *self = context;
  object = dsm_seat_unless_forgotten(self->group, object);
  self->found = object != NULL;
  if (!object) return NULL;
  if (object->length > self->room) {
    free(self->bytes);
    self->room = object->length;
    self->bytes = malloc(self->room);
  }
  if (!self->bytes) self->room = 0;
  if (self->bytes) memcpy(self->bytes, object->bytes, object->length);
  self->theirs = (dsm_present){self->bytes, object->length, object->codec};
  return NULL;
}

static const dsm_value *put_joined(void *context, const dsm_present *old) {
  joining *self = context;
  free(self->merged.siblings);
  old = dsm_seat_unless_forgotten(self->group, old);
  return dsm_merge_object(self->group, &self->theirs, old, &self->merged) ? &self->merged.value
                                                                          : NULL;
}

static dsm_status join_key(dsm_call *call, dsm_key *key, void *context) {
  joining *self = context;
  uint32_t replicas = self->group->replicas;
  key->region = self->from;
  key->hash = dsm_key_hash(call->space, key->bytes, key->length, key->kind, key->region);
  DSM_TRY(dsm_put_decided(call, key, replicas, take_copy, self));
  if (!self->found) return DSM_OK;
  if (!self->bytes) return dsm_fail(call, DSM_OS, "memory for a copy", -1, -1, 0, 0);
  key->region = self->to;
  key->hash = dsm_key_hash(call->space, key->bytes, key->length, key->kind, key->region);
  dsm_status status = dsm_put_decided(call, key, replicas, put_joined, self);
  free(self->merged.siblings);
  self->merged.siblings = NULL;
  self->tombstones += self->theirs.codec == DSM_CODEC_ABSENT;
  DSM_CRASH_POINT("join.joined");
  return status;
}

static dsm_status join_objects(dsm_call *call, const dsm_group *group, unsigned from, unsigned to) {
  joining self = {.group = group, .from = group->seats[from].copy, .to = group->seats[to].copy};
  dsm_store_release_u32(&group->seats[to].state->counted, 1); /* perhaps */
  dsm_status status = dsm_scan_region(call, self.from, DSM_SCAN_ALL, join_key, &self);
  free(self.bytes);
  dsm_fetch_add_relaxed_u64(&group->seats[to].state->tombstones, self.tombstones);
  return status;
}

typedef struct places {
  uint64_t stamps[DSM_SEATS_MAX], positions[DSM_SEATS_MAX];
} places;

/* The position first: the stamp may be a later one's, never an earlier one's (seat.c). */
static dsm_status places_of(dsm_call *call, const dsm_group *group, unsigned seat, places *out) {
  for (unsigned log = 0; log < group->log_count; log++) {
    DSM_TRY(dsm_seat_position(call, group, seat, log, &out->positions[log]));
    out->stamps[log] = dsm_seat_applied(&group->seats[seat], log);
  }
  return DSM_OK;
}

static bool has_lost(const places *self, unsigned log) {
  return self->positions[log] == DSM_PLACE_LOST;
}

/* Whether `to` is now as far as `from` in every log that `from` follows. */
static dsm_status caught_up(dsm_call *call, const dsm_group *group, unsigned from, unsigned to,
                            bool *done) {
  places theirs, ours;
  DSM_TRY(places_of(call, group, from, &theirs));
  DSM_TRY(places_of(call, group, to, &ours));
  for (unsigned log = 0; log < group->log_count; log++)
    if (!has_lost(&theirs, log) &&
        (has_lost(&ours, log) || ours.positions[log] < theirs.positions[log]))
      *done = false;
  return DSM_OK;
}

static dsm_status take_places(dsm_call *call, const dsm_group *group, unsigned from, unsigned to) {
  places theirs, ours;
  DSM_TRY(places_of(call, group, from, &theirs));
  DSM_TRY(places_of(call, group, to, &ours));
  for (unsigned log = 0; log < group->log_count; log++)
    if (has_lost(&ours, log) && (!has_lost(&theirs, log) || theirs.stamps[log] > ours.stamps[log]))
      dsm_seat_move(call->space, group, to, log, theirs.stamps[log], theirs.positions[log]);
  return DSM_OK;
}

/* A source that is being made up itself has places whose objects only its own sources have yet. */
static dsm_status take_objects(dsm_call *call, const dsm_group *group, uint32_t *sources,
                               unsigned to) {
  uint32_t left = ((1u << group->seat_count) - 1) & ~(1u << to);
  while (*sources & left) {
    unsigned from = (unsigned)__builtin_ctz(*sources & left);
    left &= ~(1u << from);
    *sources |= dsm_load_acquire_u32(&group->seats[from].state->closed) & left;
    DSM_TRY(join_objects(call, group, from, to));
    for (unsigned log = 0; log < group->log_count; log++)
      dsm_seat_begin(&group->seats[to], log, dsm_seat_begun(&group->seats[from], log));
  }
  return DSM_OK;
}

/* What the copy has lost it may get from one that is behind it: the logs have the difference. */
static dsm_status make_up(dsm_call *call, const dsm_group *group, uint32_t *sources, unsigned to) {
  uint64_t slowest[DSM_SEATS_MAX];
  unsigned who;
  for (unsigned log = 0; log < group->log_count; log++)
    DSM_TRY(dsm_oplog_slowest(call, group, log, DSM_PLACE_LOST, &slowest[log], &who));
  DSM_TRY(take_objects(call, group, sources, to));
  for (unsigned log = 0; log < group->log_count; log++)
    DSM_TRY(dsm_seat_replay(call, group, to, log, slowest[log]));
  return DSM_OK;
}

static dsm_status join(dsm_call *call, const dsm_group *group, unsigned seat) {
  dsm_seat_shm *state = group->seats[seat].state;
  uint32_t sources = dsm_load_relaxed_u32(&state->closed);
  bool done = false;
  for (unsigned round = 0; !done; round++) {
    if (round == ROUNDS) return dsm_fail(call, DSM_RETRY, "copies that go on", -1, -1, seat, 0);
    for (unsigned from = 0; from < group->seat_count; from++)
      if (sources >> from & 1) DSM_TRY(take_places(call, group, from, seat));
    DSM_TRY(make_up(call, group, &sources, seat));
    DSM_CRASH_POINT("join.moved");
    dsm_follow all = DSM_FOLLOW_ALL;
    all.any_link = true;
    DSM_TRY(dsm_seat_go_on(call, group, seat, &all));
    done = true;
    for (unsigned from = 0; from < group->seat_count; from++)
      if (sources >> from & 1) DSM_TRY(caught_up(call, group, from, seat, &done));
  }
  dsm_store_release_u32(&state->closed, 0);
  return DSM_OK;
}

/* The other seats, as bits; those behind a cut link only if there are no others. */
static uint32_t others_of(const dsm_space *space, const dsm_group *group, unsigned seat) {
  uint32_t all = ((1u << group->seat_count) - 1) & ~(1u << seat), near = 0;
  unsigned to = dsm_group_node(space, group, seat);
  for (unsigned from = 0; from < group->seat_count; from++)
    if (!dsm_link_get(space, dsm_group_node(space, group, from), to).cut) near |= 1u << from;
  return all & near ? all & near : all;
}

dsm_status dsm_join_again(dsm_call *call, const dsm_group *group, unsigned seat) {
  dsm_seat_shm *state = group->seats[seat].state;
  uint64_t lost = dsm_load_relaxed_u64(&dsm_space_repair_counts(call->space)->objects_lost);
  uint32_t closed = dsm_load_relaxed_u32(&state->closed);
  if (lost != dsm_load_relaxed_u64(&state->losses)) closed |= others_of(call->space, group, seat);
  dsm_store_release_u32(&state->closed, closed);
  DSM_CRASH_POINT("join.again");
  dsm_store_relaxed_u64(&state->losses, lost);
  return closed ? join(call, group, seat) : DSM_OK;
}

/* The seat that makes up what was lost of a log: one that follows it, furthest, and can be reached.
 */
static dsm_status source_for(dsm_call *call, const dsm_group *group, unsigned seat, unsigned log,
                             uint32_t *sources) {
  const dsm_space *space = call->space;
  uint64_t furthest = 0;
  int found = -1;
  for (unsigned from = 0; from < group->seat_count; from++) {
    places theirs;
    if (from == seat || dsm_load_relaxed_u32(&group->seats[from].state->closed)) continue;
    if (dsm_link_get(space, dsm_group_node(space, group, from), dsm_group_node(space, group, seat))
            .cut)
      continue;
    DSM_TRY(places_of(call, group, from, &theirs));
    if (has_lost(&theirs, log) || (found >= 0 && theirs.positions[log] <= furthest)) continue;
    furthest = theirs.positions[log];
    found = (int)from;
  }
  if (found >= 0) *sources |= 1u << found;
  return DSM_OK;
}

dsm_status dsm_join_if_lost(dsm_call *call, const dsm_group *group, unsigned seat) {
  places ours;
  uint32_t sources = 0;
  DSM_TRY(places_of(call, group, seat, &ours));
  for (unsigned log = 0; log < group->log_count; log++)
    if (has_lost(&ours, log)) DSM_TRY(source_for(call, group, seat, log, &sources));
  if (!sources) return DSM_OK;
  dsm_store_release_u32(&group->seats[seat].state->closed, sources);
  DSM_CRASH_POINT("join.closed");
  return join(call, group, seat);
}

dsm_status dsm_join_all(dsm_call *call, const dsm_group *group) {
  uint64_t now = dsm_clock_draw(call->space);
  for (unsigned seat = 0; seat < group->seat_count; seat++) {
    const dsm_seat *self = &group->seats[seat];
    DSM_TRY(dsm_sync_take(call, &self->sync));
    /* What is written next has seen all that comes back. */
    for (unsigned log = 0; !dsm_group_agreed(group) && log < group->log_count; log++)
      dsm_store_release_u64(&self->state->applied[log].stamp, now | log);
    dsm_store_relaxed_u32(&self->state->counted, 1); /* perhaps */
    dsm_store_relaxed_u64(&self->state->tombstones, DSM_TOMBSTONES_MIN);
    dsm_store_release_u32(&self->state->closed, ((1u << group->seat_count) - 1) & ~(1u << seat));
    dsm_lock_drop(&self->sync.record->lock);
  }
  return DSM_OK;
}
