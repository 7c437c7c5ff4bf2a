/* Computes lag by comparing log tails with a replica's positions. */
#include "lag.h"

#include "apply.h"

void dsm_group_lag(dsm_call *call, const dsm_group *group, unsigned replica, dsm_lag *out) {
  uint64_t now_ns = dsm_os_monotonic_ns();
  *out = (dsm_lag){.lost = dsm_load_relaxed_u32(&group->replicas[replica].state->closed)};
  for (unsigned log = 0; log < group->log_count; log++) {
    uint64_t tail, position;
    dsm_op next;
    if (dsm_oplog_tail(call, &group->logs[log], &tail) != DSM_OK ||
        dsm_replica_position(call, group, replica, log, &position) != DSM_OK)
      continue;
    if (position == DSM_POSITION_LOST) {
      out->lost = true;
      out->records += DSM_OPLOG_SLOTS;
      continue;
    }
    out->lost |= dsm_replica_resyncing(&group->replicas[replica], log);
    if (position >= tail) continue;
    out->records += tail - position;
    if (dsm_oplog_read(group, log, position, &next) == DSM_OK && now_ns > next.written_ns &&
        now_ns - next.written_ns > out->age_ns)
      out->age_ns = now_ns - next.written_ns;
  }
}
