/* Writing, moving and withdrawing requests. */
#include "request.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "append.h"
#include "outcome.h"
#include "payload.h"
#include "prepared.h"

#define OUTSTANDING_MAX (DSM_OPLOG_SLOTS / 2) /* so that few answers have to be set aside */
#define SPARE                                                                                      \
  8u /* requests that several clients write at once, none of which has counted the others */
#define BUSY_US 50u

/* What a request's slot has as its outcome: */
#define SLEEPS 1u    /* its client waits for the word to change */
#define MOVED 2u     /* with the stamp in the ordered log, whose position is the result */
#define WITHDRAWN 3u /* alone */

/* The half of a word that changes with it, to sleep on. */
static dsm_atomic_u32 *low_half(dsm_atomic_u64 *word) {
  return (dsm_atomic_u32 *)(void *)word + (__BYTE_ORDER__ == __ORDER_BIG_ENDIAN__);
}

/* Who drives the seat; while nobody does, those who drive the others look after it. */
static void wake_driver(const dsm_space *space, const dsm_group *group, unsigned seat) {
  dsm_fence_seq_cst(); /* either we see that it sleeps, or it sees what we have left */
  for (unsigned i = 0; i < group->seat_count; i++) {
    if (dsm_load_relaxed_u64(&group->seats[seat].state->member.driver)) break;
    seat = (seat + 1) % group->seat_count;
  }
  dsm_member_shm *member = &group->seats[seat].state->member;
  uint32_t asleep = 1;
  if (dsm_load_relaxed_u32(&member->asleep) != 1 ||
      !dsm_cas_acq_rel_u32(&member->asleep, &asleep, 0))
    return;
  uint64_t driver = dsm_load_relaxed_u64(&member->driver);
  uint64_t socket = dsm_driver_socket(space, dsm_sync_party_participant(dsm_driver_party(driver)),
                                      group->protocol == DSM_PROTOCOL_CUSTOM);
  if (driver) dsm_os_wakeup_socket_wake(&socket, 1);
}

uint64_t dsm_requests_ordered(const dsm_space *space, const dsm_group *group, unsigned seat) {
  bool ok;
  uint64_t ordered = dsm_sync_get(space, &group->seats[seat].state->member.ordered, &ok);
  return DSM_LIKELY(ok) ? ordered : DSM_REQUESTS_UNKNOWN;
}

/* A count that was damaged is what the latest records of the ordered log say. That log's lock is
 * held. */
static dsm_status count_anew(dsm_call *call, const dsm_group *group, unsigned seat) {
  uint64_t tail, ordered = 0;
  if (DSM_LIKELY(dsm_requests_ordered(call->space, group, seat) != DSM_REQUESTS_UNKNOWN))
    return DSM_OK;
  DSM_TRY(dsm_oplog_tail(call, &group->logs[0], &tail));
  for (uint64_t back = 1; back <= tail && back <= DSM_OPLOG_SLOTS && !ordered; back++) {
    dsm_op record;
    if (dsm_oplog_read(group, 0, tail - back, &record) == DSM_OK && record.home == seat)
      ordered = record.seen[0];
  }
  if (!ordered && tail > DSM_OPLOG_SLOTS)
    return dsm_sync_damaged(call, &group->seats[seat].sync, "count of ordered requests");
  dsm_sync_set(call->space, &group->seats[seat].state->member.ordered, ordered);
  return DSM_OK;
}

bool dsm_requests_fit(dsm_call *call, const dsm_group *group) {
  const dsm_atomic_u64 *known = &group->logs[0].sync.record->far_words[DSM_SYNC_SEAT_APPLIED];
  uint64_t tail, waiting = SPARE, position = dsm_load_relaxed_u64(known);
  unsigned who;
  for (unsigned seat = 0; seat < group->seat_count; seat++) {
    uint64_t ordered = dsm_requests_ordered(call->space, group, seat);
    if (dsm_oplog_tail(call, &group->logs[DSM_REQUESTS(seat)], &tail) == DSM_OK && tail > ordered)
      waiting += tail - ordered;
  }
  if (dsm_oplog_tail(call, &group->logs[0], &tail) != DSM_OK) return true; /* found out there */
  if (DSM_LIKELY(tail - position + waiting <= DSM_OPLOG_SLOTS)) return true;
  return dsm_oplog_slowest(call, group, 0, tail, &position, &who) != DSM_OK ||
         tail - position + waiting <= DSM_OPLOG_SLOTS;
}

/* The seat's requests that wait will need memory in every copy too. They are taken to be as long as
 * this one, and measured only if it is short then. DSM_RETRY: their end will tell. */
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
  if (DSM_UNLIKELY(ordered == DSM_REQUESTS_UNKNOWN)) {
    DSM_TRY(dsm_requests_order(call, group, home, 0)); /* counts anew */
    return DSM_RETRY;
  }
  if (tail - ordered >= OUTSTANDING_MAX) return DSM_RETRY;
  DSM_TRY(acceptable(call, group, ordered, tail, record));
  return dsm_oplog_append(call, group, log, tail, record);
}

dsm_status dsm_request(dsm_call *call, const dsm_group *group, unsigned home, dsm_op *record) {
  uint64_t until_ns = dsm_os_monotonic_ns() + call->wait_ms * 1000000ull;
  uint8_t flags = record->flags;
  record->home = (uint8_t)home;
  record->stamp = 0;
  for (;;) {
    DSM_TRY(dsm_sync_take(call, &group->seats[home].sync));
    dsm_status status = append(call, group, home, record);
    dsm_lock_drop(&group->seats[home].sync.record->lock);
    if (status == DSM_OK) break;
    record->flags = flags;
    record->stamp = 0;
    if (status != DSM_RETRY || dsm_os_monotonic_ns() >= until_ns) return status;
    dsm_os_pause(BUSY_US);
  }
  wake_driver(call->space, group, home);
  return DSM_OK;
}

dsm_status dsm_request_wait(dsm_call *call, const dsm_group *group, dsm_op *record) {
  dsm_op_shm *slot = dsm_oplog_slot(group, record->log, record->position);
  uint64_t until_ns = dsm_os_monotonic_ns() + call->wait_ms * 1000000ull;
  for (;;) {
    dsm_outcome found;
    DSM_TRY(dsm_outcome_find(call, group, record, &found));
    uint64_t said = found.said;
    if (said == WITHDRAWN)
      return dsm_fail(call, DSM_UNREACHABLE, "a majority", -1, -1, record->home, 0);
    if (said > SLEEPS) {
      dsm_outcome_forget(call->space, group, record);
      record->log = 0;
      record->position = found.result;
      record->stamp = said & ~(uint64_t)MOVED;
      return DSM_OK;
    }
    uint64_t now_ns = dsm_os_monotonic_ns();
    if (now_ns >= until_ns) return DSM_RETRY;
    if (said == SLEEPS || dsm_cas_acq_rel_u64(&slot->outcome, &said, SLEEPS))
      dsm_os_word_wait(low_half(&slot->outcome), SLEEPS, (uint32_t)((until_ns - now_ns) / 1000));
  }
}

static void tell(dsm_op_shm *slot, uint64_t said) {
  uint64_t before = dsm_load_relaxed_u64(&slot->outcome);
  while (!dsm_cas_acq_rel_u64(&slot->outcome, &before, said)) {
  }
  if (before == SLEEPS) dsm_os_word_wake(low_half(&slot->outcome), 1);
}

/* What follows from a record's being in the ordered log. Twice does no harm. */
static void complete(const dsm_space *space, const dsm_group *group, const dsm_op *moved) {
  uint64_t position = moved->seen[0] - 1;
  dsm_op_shm *slot = dsm_oplog_slot(group, DSM_REQUESTS(moved->home), position);
  if (moved->flags & DSM_OP_ELSEWHERE)
    dsm_oplog_announce(group, 0, moved->position, moved->payload);
  dsm_store_release_u64(&slot->payload, 0); /* the ordered log names it by now */
  if (moved->operation != DSM_OP_NONE) {
    dsm_store_release_u64(&slot->result, moved->position);
    tell(slot, moved->stamp | MOVED);
  }
  DSM_CRASH_POINT("request.told");
  dsm_sync_set(space, &group->seats[moved->home].state->member.ordered, position + 1);
}

/* The last record may be that of a killed one, who had not completed it. */
static dsm_status complete_last(dsm_call *call, const dsm_group *group) {
  uint64_t tail;
  dsm_op last;
  DSM_TRY(dsm_oplog_tail(call, &group->logs[0], &tail));
  if (tail == 0 || dsm_oplog_read(group, 0, tail - 1, &last) != DSM_OK) return DSM_OK;
  if (last.home >= group->seat_count) return DSM_OK;
  DSM_TRY(count_anew(call, group, last.home));
  if (dsm_requests_ordered(call->space, group, last.home) < last.seen[0])
    complete(call->space, group, &last);
  return DSM_OK;
}

static dsm_status move(dsm_call *call, const dsm_group *group, unsigned seat, uint64_t position) {
  uint64_t tail;
  dsm_op request;
  unsigned log = DSM_REQUESTS(seat);
  dsm_op_shm *slot = dsm_oplog_slot(group, log, position);
  DSM_TRY(dsm_oplog_tail(call, &group->logs[0], &tail));
  DSM_TRY(dsm_oplog_has_room(call, group, 0, tail));
  bool whole = dsm_oplog_read(group, log, position, &request) == DSM_OK;
  if (!whole) { /* damaged: its place is kept, so that all members count alike */
    request = (dsm_op){0};
    tell(slot, WITHDRAWN);
  }
  if (dsm_load_acquire_u64(&slot->outcome) == WITHDRAWN) request.operation = DSM_OP_NONE;
  request.home = (uint8_t)seat;
  request.seen[0] = position + 1;
  /* It names our payload only later: after a kill another may take the slot. */
  DSM_TRY(dsm_slot_vacate(call, group, 0, tail));
  DSM_CRASH_POINT("request.announced");
  DSM_TRY(dsm_prepared_overwrite(call, group, 0, tail, &request));
  complete(call->space, group, &request);
  return DSM_OK;
}

dsm_status dsm_requests_order(dsm_call *call, const dsm_group *group, unsigned seat,
                              uint64_t upto) {
  uint64_t tail, ordered = dsm_requests_ordered(call->space, group, seat);
  if (ordered >= upto && ordered != DSM_REQUESTS_UNKNOWN) return DSM_OK;
  DSM_TRY(dsm_oplog_tail(call, &group->logs[DSM_REQUESTS(seat)], &tail));
  if (upto > tail) upto = tail;
  DSM_TRY(dsm_sync_take(call, &group->logs[0].sync));
  dsm_status status = count_anew(call, group, seat);
  if (status == DSM_OK) status = complete_last(call, group);
  while (status == DSM_OK) {
    uint64_t next = dsm_requests_ordered(call->space, group, seat);
    if (next >= upto) break;
    status = move(call, group, seat, next);
  }
  dsm_lock_drop(&group->logs[0].sync.record->lock);
  return status;
}

dsm_status dsm_request_withdraw(dsm_call *call, const dsm_group *group, const dsm_op *record) {
  DSM_TRY(dsm_sync_take(call, &group->logs[0].sync));
  dsm_status status = count_anew(call, group, record->home);
  if (status == DSM_OK) status = complete_last(call, group);
  if (status == DSM_OK && dsm_requests_ordered(call->space, group, record->home) > record->position)
    status = DSM_RETRY;
  if (status == DSM_OK) tell(dsm_oplog_slot(group, record->log, record->position), WITHDRAWN);
  dsm_lock_drop(&group->logs[0].sync.record->lock);
  return status;
}

dsm_status dsm_read_round(dsm_call *call, const dsm_group *group, unsigned home, uint64_t *ticket,
                          uint64_t *stamp) {
  dsm_member_shm *member = &group->seats[home].state->member;
  uint64_t until_ns = dsm_os_monotonic_ns() + call->wait_ms * 1000000ull;
  if (*ticket == 0) *ticket = dsm_fetch_add_relaxed_u64(&member->reads, 1) + 1;
  wake_driver(call->space, group, home);
  for (;;) {
    uint64_t answered = dsm_load_acquire_u64(&member->answered), now_ns = dsm_os_monotonic_ns();
    *stamp = dsm_load_acquire_u64(&member->read_stamp);
    if (answered >= *ticket) return DSM_OK;
    if (now_ns >= until_ns) return DSM_RETRY;
    dsm_os_word_wait(low_half(&member->answered), (uint32_t)answered,
                     (uint32_t)((until_ns - now_ns) / 1000));
  }
}

void dsm_read_answer(const dsm_group *group, unsigned seat, uint64_t upto, uint64_t stamp) {
  dsm_member_shm *member = &group->seats[seat].state->member;
  if (dsm_load_relaxed_u64(&member->read_stamp) < stamp)
    dsm_store_release_u64(&member->read_stamp, stamp);
  dsm_store_release_u64(&member->answered, upto);
  dsm_os_word_wake(low_half(&member->answered), UINT32_MAX);
}
