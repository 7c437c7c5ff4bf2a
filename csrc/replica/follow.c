/* Locks seats and brings their replicas up to date with the logs. */
#include "follow.h"

#include "../mem/lock.h"
#include "digest.h"
#include "join.h"

dsm_status dsm_seat_take(dsm_call *call, const dsm_group *group, unsigned seat) {
  DSM_TRY(dsm_sync_take(call, &group->seats[seat].sync));
  dsm_digest_settle(&group->seats[seat]);
  if (dsm_seat_is_whole(call->space, &group->seats[seat])) return DSM_OK;
  dsm_status status = dsm_join_again(call, group, seat);
  if (status != DSM_OK) dsm_seat_drop(group, seat);
  return status;
}

void dsm_seat_drop(const dsm_group *group, unsigned seat) {
  dsm_lock_drop(&group->seats[seat].sync.record->lock);
}

dsm_status dsm_seat_follow_locked(dsm_call *call, const dsm_group *group, unsigned seat,
                                  dsm_follow *self) {
  DSM_TRY(dsm_seat_go_on(call, group, seat, self));
  return self->behind ? dsm_join_if_lost(call, group, seat, self->patient) : DSM_OK;
}

dsm_status dsm_seat_follow(dsm_call *call, const dsm_group *group, unsigned seat,
                           dsm_follow *self) {
  DSM_TRY(dsm_seat_take(call, group, seat));
  dsm_status status = dsm_seat_follow_locked(call, group, seat, self);
  dsm_seat_drop(group, seat);
  return status;
}
