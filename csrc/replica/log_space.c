/* Applies records for the slowest replica, or lets the log continue without it. */
#include "log_space.h"

#include "append.h"
#include "follow.h"
#include "payload.h"

#define BUSY_US 50u
#define STUCK_NS 2000000000ull  /* after this, the holder of the replica's lock counts as stopped */
#define CUT_OFF_NS 100000000ull /* after this, a consensus member counts as cut off */
/* Slots freed at once, so that changes do not wait for each slot. */
#define SPACE_FREED (DSM_OPLOG_SLOTS / 4)

/* Whether a replica's oldest unapplied record is so old that the log should continue without it. */
static bool is_stuck(const dsm_group *group, unsigned log, uint64_t position, uint64_t timeout_ns) {
  dsm_op oldest;
  return dsm_oplog_read(group, log, position, &oldest) == DSM_OK &&
         dsm_os_monotonic_ns() > oldest.written_ns + timeout_ns;
}

dsm_status dsm_oplog_free_space(dsm_call *call, const dsm_group *group, unsigned log) {
  uint64_t tail, position, until_ns = dsm_os_monotonic_ns() + call->wait_ms * 1000000ull;
  unsigned slowest_replica = 0;
  while (dsm_os_monotonic_ns() < until_ns) {
    DSM_TRY(dsm_oplog_tail(call, &group->logs[log], &tail));
    DSM_TRY(dsm_oplog_slowest(call, group, log, tail, &position, &slowest_replica));
    if (tail - position <= DSM_OPLOG_SLOTS - SPACE_FREED) return DSM_OK;
    dsm_call brief = dsm_call_make(call->space, 0);
    dsm_follow some = {.limit = SPACE_FREED, .due_ns = UINT64_MAX};
    dsm_status status = dsm_replica_follow(&brief, group, slowest_replica, &some);
    /* Some thread made progress. */
    if (some.applied || (status == DSM_OK && !some.behind)) continue;
    /* Its member knows of no further records. */
    bool cut_off = status == DSM_OK && dsm_group_uses_consensus(group);
    if ((status == DSM_LOCK_TIMEOUT && !is_stuck(group, log, position, STUCK_NS)) ||
        (cut_off && !is_stuck(group, log, position, CUT_OFF_NS))) {
      dsm_os_pause(BUSY_US); /* another thread is applying; sleeping on the lock is slower */
      continue;
    }
    if (status == DSM_OK && some.due_ns != UINT64_MAX) return DSM_RETRY; /* a slow link */
    bool furthest = dsm_replica_is_furthest(call, group, log, position);
    /* A replica without memory must not hold up the deletes that would free some. */
    if (status != DSM_OK && status != DSM_LOCK_TIMEOUT && (status != DSM_STORE_FULL || furthest))
      return status;
    if (furthest)
      dsm_os_pause(BUSY_US); /* no other replica could resynchronize it */
    else
      dsm_replica_lose(call->space, group, slowest_replica, log);
  }
  return DSM_RETRY;
}

dsm_status dsm_oplog_free_payloads(dsm_call *call, const dsm_group *group, unsigned log,
                                   uint64_t *position) {
  uint64_t slowest;
  unsigned slowest_replica;
  DSM_TRY(dsm_oplog_slowest(call, group, log, DSM_POSITION_LOST, &slowest, &slowest_replica));
  if (slowest == DSM_POSITION_LOST) return DSM_OK;
  if (slowest > *position + DSM_OPLOG_SLOTS) *position = slowest - DSM_OPLOG_SLOTS;
  for (; *position < slowest; ++*position) {
    dsm_op record;
    if (dsm_oplog_read(group, log, *position, &record) == DSM_OK &&
        record.flags & DSM_OP_ELSEWHERE && dsm_payload_bytes(call, group, record.payload))
      DSM_TRY(dsm_payload_drop(call, group, record.payload));
  }
  return DSM_OK;
}
