/* Writing, deciding, moving and withdrawing requests. */
#include "request.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "append.h"
#include "log_space.h"
#include "outcome.h"
#include "payload.h"
#include "prepared.h"
#include "waiters.h"

/* So that few outcomes must be moved out of their slots. */
#define OUTSTANDING_MAX (DSM_OPLOG_SLOTS / 2)
/* A margin for requests that clients write concurrently without having counted each other. */
#define SPARE 8u

/* The outcome in a request's slot. Until it is moved, the slot's result is the position in the
 * ordered log that the members have decided for it. */
#define MOVED 2u     /* the result is the timestamp in the ordered log */
#define WITHDRAWN 3u /* there is no result */

/* Wakes the member's driver or, while it has none, the next member's driver. */
static void wake_driver(const dsm_space *space, const dsm_group *group, unsigned replica) {
  dsm_fence_seq_cst(); /* either this thread sees it asleep, or it sees the new work */
  for (unsigned i = 0; i < group->replica_count; i++) {
    if (dsm_load_relaxed_u64(&group->replicas[replica].state->member.driver)) break;
    replica = (replica + 1) % group->replica_count;
  }
  dsm_member_shm *member = &group->replicas[replica].state->member;
  uint32_t asleep = 1;
  if (dsm_load_relaxed_u32(&member->asleep) != 1 ||
      !dsm_cas_acq_rel_u32(&member->asleep, &asleep, 0))
    return;
  uint64_t driver = dsm_load_relaxed_u64(&member->driver);
  uint64_t socket = dsm_driver_socket(space, dsm_sync_party_participant(dsm_driver_party(driver)),
                                      group->protocol == DSM_PROTOCOL_CUSTOM);
  if (driver) dsm_os_wakeup_socket_wake(&socket, 1);
}

uint64_t dsm_requests_ordered(const dsm_space *space, const dsm_group *group, unsigned replica) {
  bool ok;
  uint64_t ordered = dsm_sync_get(space, &group->replicas[replica].state->member.ordered, &ok);
  return DSM_LIKELY(ok) ? ordered : DSM_REQUESTS_UNKNOWN;
}

/* Recomputes a corrupt count from the latest records of the ordered log, whose lock is held. */
static dsm_status recount_all(dsm_call *call, const dsm_group *group, unsigned replica) {
  uint64_t tail, ordered = 0;
  if (DSM_LIKELY(dsm_requests_ordered(call->space, group, replica) != DSM_REQUESTS_UNKNOWN))
    return DSM_OK;
  DSM_TRY(dsm_oplog_tail(call, &group->logs[0], &tail));
  for (uint64_t distance = 1; distance <= tail && distance <= DSM_OPLOG_SLOTS && !ordered;
       distance++) {
    dsm_op record;
    if (dsm_oplog_read(group, 0, tail - distance, &record) == DSM_OK && record.home == replica)
      ordered = record.seen[0];
  }
  if (!ordered && tail > DSM_OPLOG_SLOTS)
    return dsm_sync_fail_corrupt(call, &group->replicas[replica].sync,
                                 "the count of ordered requests is corrupt");
  dsm_sync_set(call->space, &group->replicas[replica].state->member.ordered, ordered);
  return DSM_OK;
}

bool dsm_requests_fit(dsm_call *call, const dsm_group *group) {
  const dsm_atomic_u64 *known = &group->logs[0].sync.record->far_words[DSM_SYNC_REPLICA_APPLIED];
  uint64_t tail, waiting = SPARE, position = dsm_load_relaxed_u64(known);
  unsigned slowest_replica;
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    uint64_t ordered = dsm_requests_ordered(call->space, group, replica);
    if (dsm_oplog_tail(call, &group->logs[DSM_REQUESTS(replica)], &tail) == DSM_OK &&
        tail > ordered)
      waiting += tail - ordered;
  }
  /* The caller reports the error. */
  if (dsm_oplog_tail(call, &group->logs[0], &tail) != DSM_OK) return true;
  if (DSM_LIKELY(tail - position + waiting <= DSM_OPLOG_SLOTS)) return true;
  return dsm_oplog_slowest(call, group, 0, tail, &position, &slowest_replica) != DSM_OK ||
         tail - position + waiting <= DSM_OPLOG_SLOTS;
}

/* Waiting requests also need memory in every replica. They are assumed to be as long as this one,
 * and are measured only if memory then seems short. DSM_RETRY means that their outcome decides. */
static dsm_status acceptable(dsm_call *call, const dsm_group *group, uint64_t ordered,
                             uint64_t tail, const dsm_op *record) {
  uint64_t bytes = (tail - ordered) * record->value.length;
  dsm_status status = dsm_op_acceptable(call, group, tail, bytes, record);
  if (DSM_LIKELY(status != DSM_STORE_FULL)) return status;
  for (bytes = 0; ordered < tail; ordered++) {
    dsm_op_shm *slot = dsm_oplog_slot(group, DSM_REQUESTS(record->home), ordered);
    uint64_t payload = dsm_load_relaxed_u64(&slot->payload);
    if (payload) bytes += dsm_payload_bytes(call, group, payload);
  }
  status = dsm_op_acceptable(call, group, tail, bytes, record);
  return status == DSM_STORE_FULL && bytes ? DSM_RETRY : status;
}

/* With the home's lock held. */
static dsm_status append(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record) {
  uint64_t tail;
  unsigned log = DSM_REQUESTS(home);
  DSM_TRY(dsm_oplog_tail(call, &group->logs[log], &tail));
  uint64_t ordered = dsm_requests_ordered(call->space, group, home);
  if (ordered == DSM_REQUESTS_UNKNOWN || tail - ordered >= OUTSTANDING_MAX) return DSM_RETRY;
  DSM_TRY(acceptable(call, group, ordered, tail, record));
  return dsm_oplog_append(call, group, log, tail, record);
}

dsm_status dsm_request(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record) {
  uint8_t flags = record->flags;
  record->home = (uint8_t)home;
  record->stamp = 0;
  record->seen[DSM_PREPARED_COORDINATOR] = dsm_sync_party_self(call->space);
  DSM_TRY(dsm_sync_take(call, &group->replicas[home].sync));
  dsm_status status = append(call, group, home, record);
  dsm_lock_drop(&group->replicas[home].sync.record->lock);
  if (status == DSM_OK) {
    wake_driver(call->space, group, home);
  } else {
    record->flags = flags;
    record->stamp = 0;
  }
  return status;
}

/* A count that was never written, or is corrupt, is at least the count of moved requests. The
 * members publish the rest again. */
uint64_t dsm_requests_decided(const dsm_space *space, const dsm_group *group, unsigned replica) {
  bool ok;
  uint64_t decided = dsm_sync_get(space, &dsm_consensus_state(group, replica)->decided, &ok);
  if (DSM_LIKELY(ok)) return decided;
  uint64_t ordered = dsm_requests_ordered(space, group, replica);
  return ordered == DSM_REQUESTS_UNKNOWN ? 0 : ordered;
}

static void raise_word(dsm_atomic_u64 *word, uint64_t value) {
  uint64_t before = dsm_load_relaxed_u64(word);
  while (before < value && !dsm_cas_acq_rel_u64(word, &before, value)) {
  }
}

/* Every word only grows, so a member that was stopped here changes nothing when it continues. */
void dsm_requests_decide(const dsm_space *space, const dsm_group *group, unsigned replica,
                         uint64_t upto) {
  dsm_consensus_shm *state = dsm_consensus_state(group, replica);
  uint64_t others = 0, salt = dsm_space_locator(space, DSM_CONTROL_SEGMENT, &state->decided);
  /* Read the other members first. If this one is still behind then, no later cut was counted. */
  for (unsigned other = 0; other < group->replica_count; other++)
    if (other != replica) others += dsm_requests_decided(space, group, other);
  uint64_t position = dsm_requests_decided(space, group, replica);
  for (unsigned i = 0; position < upto && i < DSM_OPLOG_SLOTS; i++, position++)
    raise_word(&dsm_oplog_slot(group, DSM_REQUESTS(replica), position)->result, others + position);
  DSM_CRASH_POINT("request.placed");
  uint64_t word = dsm_load_relaxed_u64(&state->decided);
  bool ok;
  while (dsm_unseal(word, salt, &ok) < upto &&
         !dsm_cas_acq_rel_u64(&state->decided, &word, dsm_seal(upto, salt))) {
  }
  dsm_waiters_wake(state, DSM_WAIT_DECISION, upto);
}

/* True if fewer than a majority of the members can save their state. */
static bool is_store_full(const dsm_group *group) {
  unsigned voters = group->replica_count - group->learners, able = 0;
  for (unsigned replica = 0; replica < voters; replica++)
    able += dsm_load_relaxed_u32(&dsm_consensus_state(group, replica)->store_full) != 1;
  return able <= voters / 2;
}

static bool is_decided(const dsm_space *space, const dsm_group *group, const dsm_op *record) {
  return dsm_requests_decided(space, group, record->home) > record->position;
}

dsm_status dsm_request_wait(dsm_call *call, const dsm_group *group, dsm_op *record) {
  uint64_t until_ns = dsm_os_monotonic_ns() + call->wait_ms * 1000000ull;
  for (;;) {
    dsm_outcome found;
    bool decided = is_decided(call->space, group, record);
    dsm_status status = decided ? dsm_requests_advance(call, group) : DSM_RETRY;
    DSM_TRY(dsm_outcome_find(call, group, record, &found));
    if (found.outcome == WITHDRAWN)
      return dsm_fail(call, DSM_UNREACHABLE, "no majority of the members is reachable", -1, -1,
                      record->home, 0);
    if (found.outcome) {
      dsm_outcome_forget(call->space, group, record);
      record->log = 0;
      record->position = found.result;
      record->stamp = found.outcome & ~(uint64_t)MOVED;
      return DSM_OK;
    }
    if (decided) return status == DSM_OK ? DSM_RETRY : status;
    uint64_t now_ns = dsm_os_monotonic_ns();
    if (now_ns >= until_ns)
      return is_store_full(group) ? dsm_fail(call, DSM_STORE_FULL, "the store is full", 0, -1,
                                             dsm_journal_half_bytes(group->protocol), 0)
                                  : DSM_RETRY;
    dsm_waiter_shm *waiter = dsm_waiter_enter(dsm_consensus_state(group, record->home),
                                              DSM_WAIT_DECISION, record->position + 1);
    dsm_waiter_sleep(waiter,
                     is_decided(call->space, group, record) ? 0 : (until_ns - now_ns) / 1000);
  }
}

/* The bookkeeping after a record has entered the ordered log. It is idempotent. */
static void complete(const dsm_space *space, const dsm_group *group, const dsm_op *moved) {
  uint64_t position = moved->seen[0] - 1;
  dsm_op_shm *slot = dsm_oplog_slot(group, DSM_REQUESTS(moved->home), position);
  if (moved->flags & DSM_OP_ELSEWHERE)
    dsm_oplog_announce(group, 0, moved->position, moved->payload);
  dsm_store_release_u64(&slot->payload, 0); /* the ordered log now owns the payload */
  if (moved->operation != DSM_OP_NONE) {
    dsm_store_release_u64(&slot->result, moved->position);
    dsm_store_release_u64(&slot->outcome, moved->stamp | MOVED);
  }
  DSM_CRASH_POINT("request.told");
  dsm_sync_set(space, &group->replicas[moved->home].state->member.ordered, position + 1);
}

/* Completes the last record, which a killed process may have left unfinished. */
static dsm_status complete_last(dsm_call *call, const dsm_group *group) {
  uint64_t tail;
  dsm_op last;
  DSM_TRY(dsm_oplog_tail(call, &group->logs[0], &tail));
  if (tail == 0 || dsm_oplog_read(group, 0, tail - 1, &last) != DSM_OK) return DSM_OK;
  if (last.home >= group->replica_count) return DSM_OK;
  DSM_TRY(recount_all(call, group, last.home));
  if (dsm_requests_ordered(call->space, group, last.home) < last.seen[0])
    complete(call->space, group, &last);
  return DSM_OK;
}

static dsm_status move(dsm_call *call, const dsm_group *group, unsigned replica,
                       uint64_t position) {
  uint64_t tail;
  dsm_op request;
  unsigned log = DSM_REQUESTS(replica);
  dsm_op_shm *slot = dsm_oplog_slot(group, log, position);
  DSM_TRY(dsm_oplog_tail(call, &group->logs[0], &tail));
  DSM_TRY(dsm_oplog_has_space(call, group, 0, tail));
  bool intact = dsm_oplog_read(group, log, position, &request) == DSM_OK;
  if (!intact) { /* corrupt: keep its position, so that all members count alike */
    request = (dsm_op){0};
    dsm_store_release_u64(&slot->outcome, WITHDRAWN);
  }
  if (dsm_load_acquire_u64(&slot->outcome) == WITHDRAWN) request.operation = DSM_OP_NONE;
  request.home = (uint8_t)replica;
  request.seen[0] = position + 1;
  /* The slot takes over the payload only later, because another record may use it after a kill. */
  DSM_TRY(dsm_slot_vacate(call, group, 0, tail));
  DSM_CRASH_POINT("request.announced");
  DSM_TRY(dsm_prepared_overwrite(call, group, 0, tail, &request));
  complete(call->space, group, &request);
  return DSM_OK;
}

/* Also true while a count of moved requests is corrupt, so that it is recomputed. */
bool dsm_requests_pending(const dsm_space *space, const dsm_group *group) {
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    uint64_t ordered = dsm_requests_ordered(space, group, replica);
    if (ordered == DSM_REQUESTS_UNKNOWN || ordered < dsm_requests_decided(space, group, replica))
      return true;
  }
  return false;
}

/* The member whose next request is decided and has the lowest *place in the ordered log, or -1. */
static int find_next_replica(dsm_call *call, const dsm_group *group, uint64_t *place) {
  int found = -1;
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    uint64_t tail, next = dsm_requests_ordered(call->space, group, replica);
    if (next >= dsm_requests_decided(call->space, group, replica) ||
        dsm_oplog_tail(call, &group->logs[DSM_REQUESTS(replica)], &tail) != DSM_OK || next >= tail)
      continue;
    uint64_t own =
        dsm_load_acquire_u64(&dsm_oplog_slot(group, DSM_REQUESTS(replica), next)->result);
    if (found >= 0 && own >= *place) continue;
    *place = own;
    found = (int)replica;
  }
  return found;
}

/* The ordered log's lock is held. */
static dsm_status move_decided(dsm_call *call, const dsm_group *group) {
  uint64_t tail, place = 0;
  for (unsigned replica = 0; replica < group->replica_count; replica++)
    DSM_TRY(recount_all(call, group, replica));
  DSM_TRY(complete_last(call, group));
  for (;;) {
    DSM_TRY(dsm_oplog_tail(call, &group->logs[0], &tail));
    int replica = find_next_replica(call, group, &place);
    /* An earlier cut was published during the search, and is visible now. */
    if (replica >= 0 && place != tail) replica = find_next_replica(call, group, &place);
    if (replica < 0) return DSM_OK;
    DSM_TRY(move(call, group, (unsigned)replica,
                 dsm_requests_ordered(call->space, group, (unsigned)replica)));
  }
}

dsm_status dsm_requests_advance(dsm_call *call, const dsm_group *group) {
  if (!dsm_requests_pending(call->space, group)) return DSM_OK;
  for (;;) {
    DSM_TRY(dsm_sync_take(call, &group->logs[0].sync));
    dsm_status status = move_decided(call, group);
    dsm_lock_drop(&group->logs[0].sync.record->lock);
    if (status != DSM_RETRY) return status;
    DSM_TRY(dsm_oplog_free_space(call, group, 0));
  }
}

/* The home's lock keeps the slot from being reused. A mover reads the slot only after the decision,
 * so it sees a mark that precedes the decision. A request that is decided meanwhile may be moved or
 * not, but in either case precedes all later requests. */
static dsm_status withdraw_undecided(dsm_call *call, const dsm_group *group, const dsm_op *record) {
  uint64_t none = 0;
  if (is_decided(call->space, group, record)) return DSM_LOCK_TIMEOUT;
  DSM_TRY(dsm_sync_take(call, &group->replicas[record->home].sync));
  if (!is_decided(call->space, group, record))
    dsm_cas_acq_rel_u64(&dsm_oplog_slot(group, record->log, record->position)->outcome, &none,
                        WITHDRAWN);
  dsm_lock_drop(&group->replicas[record->home].sync.record->lock);
  dsm_fence_seq_cst();
  return is_decided(call->space, group, record) ? DSM_LOCK_TIMEOUT : DSM_OK;
}

dsm_status dsm_request_withdraw(dsm_call *call, const dsm_group *group, const dsm_op *record) {
  dsm_status status = dsm_sync_take(call, &group->logs[0].sync);
  if (status != DSM_OK)
    return status == DSM_LOCK_TIMEOUT ? withdraw_undecided(call, group, record) : status;
  status = recount_all(call, group, record->home);
  if (status == DSM_OK) status = complete_last(call, group);
  if (status == DSM_OK && dsm_requests_ordered(call->space, group, record->home) > record->position)
    status = DSM_RETRY;
  if (status == DSM_OK)
    dsm_store_release_u64(&dsm_oplog_slot(group, record->log, record->position)->outcome,
                          WITHDRAWN);
  dsm_lock_drop(&group->logs[0].sync.record->lock);
  return status;
}

/* Goes from the latest request backward. A writer that is seen alive once is skipped from then on,
 * because withdrawing only its earlier requests would leave a gap. */
static dsm_status withdraw_abandoned(dsm_call *call, const dsm_group *group, unsigned replica) {
  uint64_t position, living[DSM_PARTICIPANTS_MAX] = {0};
  unsigned log = DSM_REQUESTS(replica);
  DSM_TRY(dsm_oplog_tail(call, &group->logs[log], &position));
  uint64_t ordered = dsm_requests_ordered(call->space, group, replica);
  if (ordered == DSM_REQUESTS_UNKNOWN)
    ordered = position > OUTSTANDING_MAX ? position - OUTSTANDING_MAX : 0;
  while (position-- > ordered) {
    dsm_op request;
    if (dsm_oplog_read(group, log, position, &request) != DSM_OK ||
        dsm_load_acquire_u64(&dsm_oplog_slot(group, log, position)->outcome))
      continue;
    uint64_t writer = request.seen[DSM_PREPARED_COORDINATOR];
    uint32_t index = dsm_sync_party_participant((dsm_sync_party)writer);
    if (index >= DSM_PARTICIPANTS_MAX || living[index] == writer) continue;
    if (dsm_op_writer_is_alive(call->space, &request)) {
      living[index] = writer;
      continue;
    }
    dsm_status status = dsm_request_withdraw(call, group, &request);
    if (status != DSM_OK) return status == DSM_RETRY ? DSM_OK : status;
  }
  return DSM_OK;
}

/* One member that must wait does not keep the requests of the others from being withdrawn. */
dsm_status dsm_requests_withdraw_abandoned(dsm_call *call, const dsm_group *group) {
  dsm_status result = DSM_OK;
  for (unsigned replica = 0; replica < group->replica_count; replica++) {
    dsm_call own = dsm_call_make(call->space, call->wait_ms);
    dsm_status status = withdraw_abandoned(&own, group, replica);
    if (status == DSM_OK) continue;
    result = status;
    call->fault = own.fault;
  }
  return result;
}

/* The timestamp of the last of `records` ordered records, or of a later one if it was
 * overwritten. */
static dsm_status find_stamp(dsm_call *call, const dsm_group *group, uint64_t records,
                             uint64_t *stamp) {
  uint64_t tail;
  dsm_op last;
  *stamp = 0;
  if (records == 0) return DSM_OK;
  dsm_requests_advance(call, group);
  DSM_TRY(dsm_oplog_tail(call, &group->logs[0], &tail));
  if (records > tail) records = tail; /* every completed write is in the log */
  for (; records && records <= tail; records++)
    if (dsm_oplog_read(group, 0, records - 1, &last) == DSM_OK) {
      *stamp = last.stamp;
      return DSM_OK;
    }
  return records ? DSM_RETRY : DSM_OK;
}

dsm_status dsm_read_round(dsm_call *call, const dsm_group *group, unsigned home, uint64_t *ticket,
                          uint64_t *stamp) {
  dsm_member_shm *member = &group->replicas[home].state->member;
  uint64_t until_ns = dsm_os_monotonic_ns() + call->wait_ms * 1000000ull;
  if (*ticket == 0) *ticket = dsm_fetch_add_relaxed_u64(&member->reads, 1) + 1;
  wake_driver(call->space, group, home);
  while (dsm_load_acquire_u64(&member->answered) < *ticket) {
    uint64_t now_ns = dsm_os_monotonic_ns();
    if (now_ns >= until_ns) return DSM_RETRY;
    dsm_waiter_shm *waiter =
        dsm_waiter_enter(dsm_consensus_state(group, home), DSM_WAIT_READ, *ticket);
    bool answered = dsm_load_acquire_u64(&member->answered) >= *ticket;
    dsm_waiter_sleep(waiter, answered ? 0 : (until_ns - now_ns) / 1000);
  }
  return find_stamp(call, group, dsm_load_acquire_u64(&member->read_records), stamp);
}

void dsm_read_answer(const dsm_group *group, unsigned replica, uint64_t upto, uint64_t records) {
  dsm_member_shm *member = &group->replicas[replica].state->member;
  raise_word(&member->read_records, records);
  dsm_store_release_u64(&member->answered, upto);
  dsm_waiters_wake(dsm_consensus_state(group, replica), DSM_WAIT_READ, upto);
}
