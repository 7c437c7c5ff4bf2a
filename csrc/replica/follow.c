/* Locks replicas and brings them up to date with the logs. */
#include "follow.h"

#include "../mem/lock.h"
#include "digest.h"
#include "join.h"

dsm_status dsm_replica_lock(dsm_call *call, const dsm_group *group, unsigned replica) {
  DSM_TRY(dsm_sync_take(call, &group->replicas[replica].sync));
  dsm_digest_settle(&group->replicas[replica]);
  if (dsm_replica_is_usable(call->space, &group->replicas[replica])) return DSM_OK;
  dsm_status status = dsm_join_again(call, group, replica);
  if (status != DSM_OK) dsm_replica_unlock(group, replica);
  return status;
}

void dsm_replica_unlock(const dsm_group *group, unsigned replica) {
  dsm_lock_drop(&group->replicas[replica].sync.record->lock);
}

dsm_status dsm_replica_follow_locked(dsm_call *call, const dsm_group *group, unsigned replica,
                                     dsm_follow *self) {
  DSM_TRY(dsm_replica_apply_pending(call, group, replica, self));
  return self->behind ? dsm_join_if_lost(call, group, replica, self->may_wait) : DSM_OK;
}

dsm_status dsm_replica_follow(dsm_call *call, const dsm_group *group, unsigned replica,
                              dsm_follow *self) {
  DSM_TRY(dsm_replica_lock(call, group, replica));
  dsm_status status = dsm_replica_follow_locked(call, group, replica, self);
  dsm_replica_unlock(group, replica);
  return status;
}
