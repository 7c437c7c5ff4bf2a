/* Locks replicas and brings them up to date with the logs. */
#include "follow.h"

#include "../mem/lock.h"
#include "digest.h"
#include "join.h"
#include "link.h"
#include "payload.h"

#define DELIVER_RECORDS 4u /* per log */
#define DELIVER_BYTES 8192u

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

/* Whether the records that the replica lacks are few and short. */
static bool is_nearly_current(dsm_call *call, const dsm_group *group, unsigned replica) {
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t position, tail;
    if (dsm_replica_position(call, group, replica, log, &position) != DSM_OK ||
        dsm_oplog_tail(call, &group->logs[log], &tail) != DSM_OK ||
        tail - position > DELIVER_RECORDS)
      return false;
    for (; position < tail; position++) {
      uint64_t payload = dsm_load_relaxed_u64(&dsm_oplog_slot(group, log, position)->payload);
      if (payload && dsm_payload_bytes(call, group, payload) > DELIVER_BYTES) return false;
    }
  }
  return true;
}

bool dsm_replicas_deliver(dsm_space *space, const dsm_group *group, const uint64_t *clock) {
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    const dsm_replica *self = &group->replicas[replica];
    if (DSM_LIKELY(dsm_replica_covers(group, replica, clock))) continue;
    dsm_call call = dsm_call_make(space, 0);
    if (!dsm_links_clean(space) || !is_nearly_current(&call, group, replica) ||
        dsm_sync_take(&call, &self->sync) != DSM_OK)
      return false;
    dsm_follow few = {.limit = DELIVER_RECORDS * group->log_count, .due_ns = UINT64_MAX};
    dsm_digest_settle(self);
    if (dsm_replica_is_usable(space, self)) dsm_replica_apply_pending(&call, group, replica, &few);
    dsm_replica_unlock(group, replica);
    if (!dsm_replica_covers(group, replica, clock)) return false;
  }
  return true;
}
