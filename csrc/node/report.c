/* Builds an event from a participant's slot. */
#include "report.h"

#include "../mem/nodes.h"

static dsm_event new_event(const dsm_space *space, dsm_event_kind kind, dsm_fact fact,
                           uint32_t participant, uint32_t incarnation) {
  const dsm_participant_shm *slot = dsm_space_participant(space, participant);
  bool node = participant >= 1 && participant < space->layout.clients_first;
  return (dsm_event){.kind = kind,
                     .fact = fact,
                     .subject = participant,
                     .value = incarnation,
                     .node = node ? (int32_t)participant - 1 : -1,
                     .incarnation = incarnation,
                     .pid = dsm_load_relaxed_u32(&slot->pid),
                     .status = DSM_STATUS_UNKNOWN};
}

static uint64_t since(uint64_t then_ns) {
  uint64_t now_ns = dsm_os_monotonic_ns();
  return then_ns && now_ns > then_ns ? now_ns - then_ns : 0;
}

static void find(const dsm_participant_shm *slot, uint64_t noticed_ns, dsm_event *event) {
  uint32_t why = dsm_load_acquire_u32(&slot->killed_why);
  bool is_valid = why && why <= DSM_FINDING_RESTART; /* the record may be corrupt */
  event->found = is_valid ? why : DSM_FINDING_KERNEL;
  uint64_t from_ns = noticed_ns;
  if (why == DSM_FINDING_HEARTBEAT)
    from_ns = dsm_load_relaxed_u64(&slot->heartbeat_ns);
  else if (why)
    from_ns = dsm_load_relaxed_u64(&slot->killed_ns);
  event->detection_ns = since(from_ns);
}

/* The exit of a removed node is not a failure. */
static bool has_left(dsm_call *call, uint32_t participant) {
  return participant >= 1 && participant <= DSM_NODES_MAX &&
         dsm_nodes_has_left(call, participant - 1);
}

#define CLOSED 2u /* value of `ready` for a client or the owner */

void dsm_report_closed(const dsm_space *space) {
  uint32_t self = space->participant;
  if (self == 0 || (self >= space->layout.clients_first && self < DSM_PARTICIPANTS_MAX))
    dsm_store_release_u32(&dsm_space_participant(space, self)->ready, CLOSED);
}

/* Whether the exit of that incarnation is not an event. A client that closed in order may exit
 * after another process has taken its slot. The loads run in the reverse order of that process's
 * stores, so one of them shows that the slot has changed hands. */
static bool is_no_member(const dsm_participant_shm *slot, uint32_t incarnation) {
  uint32_t ready = dsm_load_acquire_u32(&slot->ready);
  uint32_t kind = dsm_load_acquire_u32(&slot->kind);
  return kind == DSM_PARTICIPANT_FREE || kind == DSM_PARTICIPANT_FORKING || ready == CLOSED ||
         (kind == DSM_PARTICIPANT_CLIENT &&
          dsm_load_acquire_u32(&slot->incarnation) != incarnation);
}

dsm_status dsm_report_death(dsm_call *call, uint32_t participant, uint32_t incarnation,
                            uint64_t noticed_ns) {
  dsm_space *space = call->space;
  dsm_participant_shm *slot = dsm_space_participant(space, participant);
  if (dsm_report_dead(space, participant, incarnation) || is_no_member(slot, incarnation))
    return DSM_OK;
  if (dsm_load_relaxed_u32(&dsm_space_control(space)->state) == DSM_STATE_STOPPING) return DSM_OK;
  dsm_event_kind reported = participant == 0                             ? DSM_EVENT_OWNER_DEAD
                            : participant >= space->layout.clients_first ? DSM_EVENT_CLIENT_DEAD
                            : has_left(call, participant)                ? DSM_EVENT_LEFT
                                                                         : DSM_EVENT_DEAD;
  dsm_event event = new_event(space, reported, DSM_FACT_DEATH, participant, incarnation);
  find(slot, noticed_ns, &event);
  /* Service stops now. A process that never served leaves its predecessor's time unchanged. */
  if (reported != DSM_EVENT_LEFT && dsm_load_relaxed_u32(&slot->ready) == 1)
    dsm_store_relaxed_u64(&slot->died_ns, dsm_os_monotonic_ns());
  return dsm_event_publish(call, &event);
}

/* True if the node's latest draining or leaving event says that it has left. */
static bool reported_left(const dsm_space *space, uint32_t node) {
  for (uint64_t at = dsm_event_latest(space); at >= dsm_event_oldest(space) && at > 0; at--) {
    dsm_event event;
    if (dsm_event_read(space, at, &event) != DSM_EVENT_READ || event.node != (int32_t)node)
      continue;
    if (event.kind == DSM_EVENT_LEFT) return true;
    if (event.kind == DSM_EVENT_DRAINING) return false;
  }
  return false;
}

dsm_status dsm_report_left(dsm_call *call, uint32_t node, uint32_t segment_number) {
  const dsm_space *space = call->space;
  const dsm_participant_shm *slot = dsm_space_participant(space, 1 + node);
  uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
  if (incarnation) dsm_report_death(call, 1 + node, incarnation, 0);
  if (reported_left(space, node)) return DSM_OK;
  dsm_event event = new_event(space, DSM_EVENT_LEFT, DSM_FACT_LEFT, node, incarnation);
  event.value = segment_number;
  event.node = (int32_t)node;
  event.pid = 0;
  return dsm_event_publish(call, &event);
}

dsm_status dsm_report_repair(dsm_call *call, uint32_t participant, uint32_t incarnation) {
  const dsm_participant_shm *slot = dsm_space_participant(call->space, participant);
  dsm_event event =
      new_event(call->space, DSM_EVENT_REPAIRED, DSM_FACT_REPAIR, participant, incarnation);
  if (is_no_member(slot, incarnation) || has_left(call, participant)) return DSM_OK;
  event.amount = dsm_load_relaxed_u32(&slot->repaired);
  event.recovery_ns = since(dsm_load_relaxed_u64(&slot->died_ns));
  return dsm_event_publish(call, &event);
}

dsm_status dsm_report_exit(dsm_call *call, uint32_t node, uint32_t pid, int32_t status) {
  uint32_t participant = 1 + node;
  const dsm_participant_shm *slot = dsm_space_participant(call->space, participant);
  uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
  dsm_event event =
      new_event(call->space, DSM_EVENT_EXITED, DSM_FACT_EXIT, participant, incarnation);
  if (event.pid != pid) { /* the process exited before it joined */
    event.fact = DSM_FACT_NONE;
    event.incarnation = 0;
    event.pid = pid;
  }
  event.status = status;
  return dsm_event_publish(call, &event);
}

dsm_status dsm_report_serving(dsm_call *call, uint32_t repaired) {
  uint32_t self = call->space->participant;
  const dsm_participant_shm *slot = dsm_space_participant(call->space, self);
  uint32_t incarnation = dsm_load_relaxed_u32(&slot->incarnation);
  /* A reused id has had incarnations that belonged to an earlier node. */
  bool first = incarnation == 1 || dsm_load_relaxed_u64(&slot->died_ns) == 0;
  dsm_event_kind kind = first ? DSM_EVENT_JOINED : DSM_EVENT_REPLACED;
  dsm_event event = new_event(call->space, kind, DSM_FACT_SERVING, self, incarnation);
  event.recovery_ns = since(dsm_load_relaxed_u64(&slot->died_ns));
  event.amount = repaired;
  return dsm_event_publish(call, &event);
}

bool dsm_report_suspected(const dsm_space *space, uint32_t participant, uint32_t incarnation) {
  uint64_t known = dsm_event_known(space, DSM_FACT_SUSPICION, participant);
  return known >= dsm_suspicion(incarnation, 0) && (known & 1);
}

dsm_status dsm_report_suspicion(dsm_call *call, uint32_t participant, uint32_t incarnation,
                                bool suspected) {
  if (dsm_report_suspected(call->space, participant, incarnation) == suspected) return DSM_OK;
  uint64_t known = dsm_event_known(call->space, DSM_FACT_SUSPICION, participant);
  uint64_t fresh = dsm_suspicion(incarnation, 0);
  dsm_event event = new_event(call->space, suspected ? DSM_EVENT_SUSPECTED : DSM_EVENT_CLEARED,
                              DSM_FACT_SUSPICION, participant, incarnation);
  event.value = (known > fresh ? known : fresh) + 1;
  event.found = DSM_FINDING_HEARTBEAT;
  event.detection_ns =
      since(dsm_load_relaxed_u64(&dsm_space_participant(call->space, participant)->heartbeat_ns));
  return dsm_event_publish(call, &event);
}

dsm_status dsm_report_fence(dsm_call *call, uint32_t participant, uint32_t incarnation) {
  if (dsm_event_known(call->space, DSM_FACT_FENCED, participant) >= incarnation) return DSM_OK;
  dsm_event event =
      new_event(call->space, DSM_EVENT_FENCED, DSM_FACT_FENCED, participant, incarnation);
  event.found = DSM_FINDING_HEARTBEAT;
  event.detection_ns =
      since(dsm_load_relaxed_u64(&dsm_space_participant(call->space, participant)->heartbeat_ns));
  return dsm_event_publish(call, &event);
}

void dsm_report_kill(const dsm_space *space, uint32_t participant, dsm_finding why) {
  dsm_participant_shm *slot = dsm_space_participant(space, participant);
  dsm_store_relaxed_u64(&slot->killed_ns, dsm_os_monotonic_ns());
  dsm_store_release_u32(&slot->killed_why, why);
}

/* Claims the counter's growth since the last report by any process. */
static uint64_t take_unreported(dsm_atomic_u64 *counter, dsm_atomic_u64 *reported) {
  uint64_t now = dsm_load_relaxed_u64(counter), before = dsm_load_relaxed_u64(reported);
  if (now <= before || !dsm_cas_acq_rel_u64(reported, &before, now)) return 0;
  return now - before;
}

static void report_growth(dsm_call *call, int node, dsm_event_kind kind, dsm_atomic_u64 *counter,
                          dsm_atomic_u64 *reported) {
  dsm_event event = {.kind = kind,
                     .node = node,
                     .found = DSM_FINDING_CHECKSUM,
                     .status = DSM_STATUS_UNKNOWN,
                     .amount = take_unreported(counter, reported)};
  if (event.amount == 0 || dsm_event_publish(call, &event) == DSM_OK) return;
  dsm_fetch_add_relaxed_u64(reported, 0 - event.amount); /* report it next time */
}

void dsm_report_repairs(dsm_call *call, int node) {
  dsm_repair_counts_shm *recovery = dsm_space_repair_counts(call->space);
  report_growth(call, node, DSM_EVENT_DAMAGE_REPAIRED, &recovery->stripes_repaired,
                &recovery->reported_repaired);
  report_growth(call, node, DSM_EVENT_DAMAGE_FOUND, &recovery->objects_lost,
                &recovery->reported_lost);
  dsm_array_directory_shm *arrays = dsm_space_arrays(call->space);
  report_growth(call, node, DSM_EVENT_ARRAY_REPAIRED, &arrays->repaired,
                &arrays->reported_repaired);
  report_growth(call, node, DSM_EVENT_ARRAY_LOST, &arrays->lost, &arrays->reported_lost);
}

dsm_status dsm_report_unfilled(dsm_call *call, int node, uint32_t stripes) {
  dsm_event event = {.kind = DSM_EVENT_UNFILLED,
                     .node = node,
                     .found = DSM_FINDING_CHECKSUM,
                     .status = DSM_STATUS_UNKNOWN,
                     .stripes = stripes};
  dsm_report_repairs(call, node); /* the loss is recorded first */
  return dsm_event_publish(call, &event);
}

dsm_status dsm_report_filled(dsm_call *call, int node, uint32_t stripes, uint64_t bytes,
                             uint64_t checkpoint, uint64_t checkpoint_ns) {
  dsm_repair_counts_shm *recovery = dsm_space_repair_counts(call->space);
  dsm_event event = {.kind = DSM_EVENT_FILLED,
                     .node = node,
                     .found = DSM_FINDING_CHECKSUM,
                     .status = DSM_STATUS_UNKNOWN,
                     .stripes = stripes,
                     .bytes = bytes,
                     .checkpoint = checkpoint,
                     .checkpoint_ns = checkpoint_ns};
  uint32_t before = dsm_load_relaxed_u32(&recovery->reported_filled);
  uint32_t now = (uint32_t)dsm_load_relaxed_u64(&recovery->objects_filled);
  dsm_report_repairs(call, node); /* the loss is recorded first */
  event.amount = now - before;
  if (now == before || !dsm_cas_acq_rel_u32(&recovery->reported_filled, &before, now))
    return DSM_OK;
  dsm_status status = dsm_event_publish(call, &event);
  if (status != DSM_OK)
    dsm_fetch_add_relaxed_u32(&recovery->reported_filled, 0 - (uint32_t)event.amount);
  return status;
}
