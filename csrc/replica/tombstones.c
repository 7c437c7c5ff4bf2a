/* A horizon, and what lies behind it. */
#include "tombstones.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../object/scan.h"
#include "clock.h"
#include "merge.h"
#include "seat.h"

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
  uint16_t copy;
  uint32_t replicas;
  uint64_t horizon, left;
} sweeping;

/* Sums outlive their key: additions that are under way name them. */
static bool is_old(void *context, const dsm_present *object) {
  sweeping *self = context;
  dsm_sums_shm sums;
  if (object->codec != DSM_CODEC_ABSENT || dsm_present_sums(object, &sums)) return false;
  bool old = dsm_present_stamp(object) <= self->horizon;
  self->left += !old;
  return old;
}

static dsm_status sweep_key(dsm_call *call, dsm_key *key, void *context) {
  sweeping *self = context;
  key->region = self->copy;
  key->hash = dsm_key_hash(call->space, key->bytes, key->length, key->kind, key->region);
  dsm_status status = dsm_delete_if(call, key, self->replicas, is_old, self);
  DSM_CRASH_POINT("tombstones.removed");
  return status == DSM_NOT_FOUND ? DSM_OK : status;
}

static dsm_status sweep(dsm_call *call, const dsm_group *group, uint64_t horizon) {
  for (unsigned seat = 0; seat < group->seat_count; seat++) {
    dsm_atomic_u64 *tombstones = &group->seats[seat].state->tombstones;
    uint64_t before = dsm_load_relaxed_u64(tombstones);
    sweeping self = {group->seats[seat].copy, group->replicas, horizon, 0};
    if (!before) continue;
    DSM_TRY(dsm_scan_region(call, self.copy, DSM_SCAN_ABSENT, sweep_key, &self));
    dsm_fetch_add_relaxed_u64(tombstones, self.left - before);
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
  dsm_status status = sweep(call, group, self->horizon);
  self->horizon = 0;
  return status;
}
