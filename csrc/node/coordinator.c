/* Determines the coordinator and acts on failure verdicts. */
#include "coordinator.h"

#include "../base/crash.h"
#include "registry.h"
#include "report.h"

bool dsm_node_coordinator_absent(const dsm_space *space, uint32_t node) {
  const dsm_participant_shm *slot = dsm_space_participant(space, 1 + node);
  return dsm_load_acquire_u32(&slot->kind) != DSM_PARTICIPANT_NODE ||
         dsm_report_dead(space, 1 + node, dsm_load_relaxed_u32(&slot->incarnation));
}

static bool is_unresponsive(const dsm_space *space, const dsm_liveness *liveness,
                            uint32_t participant) {
  const dsm_participant_shm *slot = dsm_space_participant(space, participant);
  uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
  return dsm_liveness_verdict(liveness, participant, incarnation) != DSM_PEER_ALIVE;
}

static bool owned(const dsm_space *space) {
  return dsm_load_acquire_u32(&dsm_space_participant(space, 0)->kind) == DSM_PARTICIPANT_OWNER;
}

static bool lowest(const dsm_space *space, const dsm_liveness *liveness) {
  for (uint32_t node = 0; node < DSM_NODES_MAX; node++) {
    if (1 + node == space->participant) return true;
    if (!dsm_node_coordinator_absent(space, node) && !is_unresponsive(space, liveness, 1 + node))
      return false;
  }
  return false;
}

bool dsm_node_coordinator_evaluates(const dsm_space *space, const dsm_liveness *liveness) {
  if (space->participant == 0) return true;
  return (!owned(space) || is_unresponsive(space, liveness, 0)) && lowest(space, liveness);
}

bool dsm_node_coordinator_serves(const dsm_space *space, const dsm_liveness *liveness) {
  if (space->participant == 0) return true;
  return !owned(space) && lowest(space, liveness);
}

/* A heartbeat this recent is unambiguous, so all observers will agree. */
static bool has_recent_heartbeat(const dsm_space *space, const dsm_participant_shm *slot) {
  uint64_t heartbeat_ns = dsm_load_relaxed_u64(&slot->heartbeat_ns), now_ns = dsm_os_monotonic_ns();
  return now_ns < heartbeat_ns + space->config.detection.heartbeat_ms * 2000000ull;
}

void dsm_node_clear_suspicions(dsm_call *call) {
  const dsm_space *space = call->space;
  uint32_t high = dsm_load_acquire_u32(&dsm_space_control(space)->participants_high);
  for (uint32_t i = 1; i <= DSM_NODES_MAX && i < high; i++) {
    const dsm_participant_shm *slot = dsm_space_participant(space, i);
    uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
    if (dsm_load_acquire_u32(&slot->kind) == DSM_PARTICIPANT_NODE &&
        dsm_report_suspected(space, i, incarnation) && has_recent_heartbeat(space, slot))
      dsm_report_suspicion(call, i, incarnation, false);
  }
}

static bool traced(const dsm_participant_shm *slot) {
  dsm_os_process process = dsm_participant_process(slot);
  return dsm_os_process_state(&process) == 't';
}

/* Kills the node even if the event cannot be recorded, because the hung node may hold the ring's
 * lock. */
static void fence(dsm_call *call, uint32_t participant, const dsm_watched *hung) {
  dsm_report_fence(call, participant, hung->incarnation);
  DSM_CRASH_POINT("coordinator.recorded");
  dsm_report_kill(call->space, participant, DSM_FINDING_HEARTBEAT);
  DSM_CRASH_POINT("coordinator.striking");
  dsm_os_process_signal(&hung->process, hung->descriptor, DSM_OS_SIGNAL_KILL);
  DSM_CRASH_POINT("coordinator.struck");
}

void dsm_node_coordinator_evaluate(dsm_call *call, const dsm_liveness *liveness,
                                   const dsm_watch *watch) {
  dsm_space *space = call->space;
  for (uint32_t i = 1; i <= DSM_NODES_MAX; i++) {
    const dsm_participant_shm *slot = dsm_space_participant(space, i);
    const dsm_watched *watched = &watch->participants[i];
    uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
    bool running = watched->process.pid && !watched->over; /* also without a pidfd */
    if (i == space->participant || !running || watched->incarnation != incarnation) continue;
    dsm_peer_state verdict = dsm_liveness_verdict(liveness, i, incarnation);
    dsm_report_suspicion(call, i, incarnation, verdict != DSM_PEER_ALIVE);
    if (verdict == DSM_PEER_DEAD && !traced(slot)) fence(call, i, watched);
  }
}
