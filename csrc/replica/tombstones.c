/* A horizon, and what lies behind it. */
#include "tombstones.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../object/scan.h"
#include "clock.h"
#include "merge.h"
#include "seat.h"

#define FORGET_WAIT_MS 1u /* for each seat, while writers wait for those before it */

/* Whether the copies could be made equal, and have forgotten their deleted counters. */
static bool forget(dsm_space *space, const dsm_group *group) {
  dsm_call call = dsm_call_make(space, FORGET_WAIT_MS);
  unsigned held = 0;
  while (held < group->seat_count && dsm_sync_take(&call, &group->seats[held].sync) == DSM_OK)
    held++;
  bool equal = held == group->seat_count;
  for (unsigned seat = 0; equal && seat < held; seat++) {
    dsm_follow all = DSM_FOLLOW_ALL;
    equal = dsm_seat_is_whole(space, &group->seats[seat]) &&
            dsm_seat_go_on(&call, group, seat, &all) == DSM_OK && !all.behind;
  }
  if (equal) dsm_store_release_u64(&group->seats[0].state->forgotten, dsm_clock_draw(space));
  while (held--) dsm_lock_drop(&group->seats[held].sync.record->lock);
  return equal;
}

static uint64_t count(const dsm_group *group) {
  uint64_t most = 0;
  for (unsigned seat = 0; seat < group->seat_count; seat++) {
    uint64_t tombstones = dsm_load_relaxed_u64(&group->seats[seat].state->tombstones);
    if (tombstones > most) most = tombstones;
  }
  return most;
}

static dsm_status take_horizon(dsm_call *call, const dsm_group *group, dsm_tombstones *self) {
  uint64_t horizon = dsm_clock_draw(call->space);
  for (unsigned log = 0; log < group->log_count; log++) {
    DSM_TRY(dsm_sync_take(call, &group->logs[log].sync));
    dsm_status status = dsm_oplog_tail(call, &group->logs[log], &self->tails[log]);
    dsm_lock_drop(&group->logs[log].sync.record->lock);
    DSM_TRY(status);
  }
  self->horizon = horizon;
  return DSM_OK;
}

static dsm_status is_behind_all(dsm_call *call, const dsm_group *group, const dsm_tombstones *self,
                                bool *behind) {
  *behind = false;
  for (unsigned seat = 0; seat < group->seat_count; seat++) {
    if (dsm_load_acquire_u32(&group->seats[seat].state->closed)) return DSM_OK;
    for (unsigned log = 0; log < group->log_count; log++) {
      uint64_t position;
      DSM_TRY(dsm_seat_position(call, group, seat, log, &position));
      if (position == DSM_PLACE_LOST || position < self->tails[log]) return DSM_OK;
    }
  }
  *behind = true;
  return DSM_OK;
}

typedef struct sweeping {
  const dsm_group *group;
  uint16_t copy;
  uint64_t horizon, left;
  bool counters; /* some that are left have sums */
} sweeping;

static bool is_old(void *context, const dsm_present *object) {
  sweeping *self = context;
  dsm_sums_shm sums;
  if (object->codec != DSM_CODEC_ABSENT) return false;
  bool counter = dsm_present_sums(object, &sums);
  bool old = counter ? !dsm_seat_unless_forgotten(self->group, object)
                     : dsm_present_stamp(object) <= self->horizon;
  self->counters |= counter && !old;
  self->left += !old;
  return old;
}

static dsm_status sweep_key(dsm_call *call, dsm_key *key, void *context) {
  sweeping *self = context;
  key->region = self->copy;
  key->hash = dsm_key_hash(call->space, key->bytes, key->length, key->kind, key->region);
  dsm_status status = dsm_delete_if(call, key, self->group->replicas, is_old, self);
  DSM_CRASH_POINT("tombstones.removed");
  return status == DSM_NOT_FOUND ? DSM_OK : status;
}

static dsm_status sweep(dsm_call *call, sweeping *self) {
  const dsm_group *group = self->group;
  for (unsigned seat = 0; seat < group->seat_count; seat++) {
    dsm_atomic_u64 *tombstones = &group->seats[seat].state->tombstones;
    uint64_t before = dsm_load_relaxed_u64(tombstones);
    self->copy = group->seats[seat].copy;
    self->left = 0;
    if (!before) continue;
    DSM_TRY(dsm_scan_region(call, self->copy, DSM_SCAN_ABSENT, sweep_key, self));
    dsm_fetch_add_relaxed_u64(tombstones, self->left - before);
  }
  return DSM_OK;
}

dsm_status dsm_tombstones_step(dsm_call *call, const dsm_group *group, dsm_tombstones *self,
                               bool all) {
  uint64_t tombstones = count(group);
  bool behind;
  if (tombstones == 0 || (!all && tombstones < DSM_TOMBSTONES_MIN)) return DSM_OK;
  if (self->horizon == 0) return take_horizon(call, group, self);
  DSM_TRY(is_behind_all(call, group, self, &behind));
  if (!behind) return DSM_OK;
  sweeping all_copies = {.group = group, .horizon = self->horizon};
  self->horizon = 0;
  DSM_TRY(sweep(call, &all_copies));
  return all_copies.counters && forget(call->space, group) ? sweep(call, &all_copies) : DSM_OK;
}
