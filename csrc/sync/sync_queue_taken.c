/* The claims of a queue. They hold taken items until they are acknowledged, and reservations. */
#include <string.h>

#include "../base/crash.h"
#include "sync_kind.h"
#include "sync_pause.h"
#include "sync_queue.h"
#include "sync_queue_ranked.h"

#define STATE_MASK 3u
#define TIMES_MAX UINT32_MAX

static bool is_reservation(uint64_t state) {
  return (state & STATE_MASK) == DSM__CLAIM_RESERVED;
}

static bool is_abandoned(uint64_t state) {
  return state == dsm__queue_with_state(state, DSM__CLAIM_RESERVED);
}

/* The state of a claim whose holder has given it up or died. */
static uint64_t released_state(uint64_t state, bool may_requeue) {
  bool is_requeued = may_requeue && !is_reservation(state);
  return dsm__queue_with_state(state, is_requeued ? DSM__CLAIM_REQUEUED : DSM__CLAIM_RESERVED);
}

static dsm_status add_to(dsm_call *call, const dsm_sync *sync, dsm_atomic_u64 *word,
                         int64_t difference) {
  uint64_t value;
  DSM_TRY(dsm__queue_read(call, sync, word, &value));
  dsm_sync_set(call->space, word, value + (uint64_t)difference);
  return DSM_OK;
}

static dsm_status add(dsm_call *call, const dsm_sync *sync, unsigned word, int64_t difference) {
  return add_to(call, sync, &sync->record->words[word], difference);
}

/* Adds to the count of the reservations that have this state. */
static dsm_status count_reservation(dsm_call *call, const dsm_sync *sync, uint64_t state,
                                    int64_t difference) {
  if (!is_reservation(state)) return DSM_OK;
  if (is_abandoned(state)) difference *= 1 << DSM__QUEUE_ABANDONED_SHIFT;
  return add_to(call, sync, &sync->record->rare_words[DSM__QUEUE_RESERVED], difference);
}

static dsm_status free_claim(dsm_call *call, const dsm_sync *sync, uint32_t claim, uint64_t state) {
  dsm_sync_claim_shm *at = dsm__queue_claim(call->space, claim);
  uint64_t next;
  dsm_sync_set(call->space, &at->state, dsm__queue_with_state(state, DSM__CLAIM_FREE));
  DSM_CRASH_POINT("sync.queue.freed");
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_FREE], &next));
  dsm_sync_set(call->space, &at->position, next);
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_FREE], claim);
  return DSM_OK;
}

/* Frees the memory that only claims need, and rebuilds the list of free ones if it has to. */
static dsm_status none_taken(dsm_call *call, const dsm_sync *sync) {
  bool released;
  uint64_t tree;
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_TREE, &tree));
  if (DSM_UNLIKELY(tree)) DSM_TRY(dsm__ranked_compact(call, sync));
  DSM_TRY(dsm__queue_claims_release(call, sync, &released));
  return released ? dsm__queue_count_claims(call, sync) : DSM_OK;
}

/* Checks a claim that is marked as in use, whose holder may have been killed during a change. */
static dsm_status settle(dsm_call *call, const dsm_sync *sync, dsm_sync_claim_shm *at,
                         uint64_t state, bool *is_valid) {
  uint64_t position, head, tail, is_putting;
  *is_valid = true;
  if (is_abandoned(state)) return DSM_OK;
  if (!is_reservation(state)) { /* the item is taken once the head has passed it */
    DSM_TRY(dsm__queue_read(call, sync, &at->position, &position));
    DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_HEAD], &head));
    *is_valid = position != head;
    return DSM_OK;
  }
  DSM_TRY(dsm__queue_read(call, sync, &at->times, &is_putting));
  if (!is_putting) return DSM_OK;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_TAIL], &tail));
  DSM_TRY(dsm__queue_read(call, sync, &at->child, &position));
  *is_valid = position == tail;
  if (*is_valid) dsm_sync_set(call->space, &at->times, 0); /* other puts will move the tail */
  return DSM_OK;
}

dsm_status dsm__queue_count_claims(dsm_call *call, const dsm_sync *sync) {
  uint64_t state, taken = 0, again = 0, reserved = 0, abandoned = 0;
  uint32_t claim = 0;
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_FREE], 0);
  dsm_sync_set(call->space, &sync->record->far_words[DSM__QUEUE_FIRST_AGAIN], 0);
  for (;;) {
    DSM_TRY(dsm__queue_claim_next(call, sync, &claim));
    if (claim == 0) break;
    dsm_sync_claim_shm *at = dsm__queue_claim(call->space, claim);
    bool is_valid = false;
    DSM_TRY(dsm__queue_read(call, sync, &at->state, &state));
    if ((state & STATE_MASK) != DSM__CLAIM_FREE) DSM_TRY(settle(call, sync, at, state, &is_valid));
    if (!is_valid) {
      DSM_TRY(free_claim(call, sync, claim, state));
      continue;
    }
    taken++;
    if (is_reservation(state)) ++*(is_abandoned(state) ? &abandoned : &reserved);
    if ((state & STATE_MASK) != DSM__CLAIM_REQUEUED) continue;
    DSM_TRY(dsm__queue_again_add(call, sync, claim));
    again++;
  }
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_TAKEN], taken);
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_AGAIN], again);
  dsm_sync_set(call->space, &sync->record->rare_words[DSM__QUEUE_RESERVED],
               abandoned << DSM__QUEUE_ABANDONED_SHIFT | reserved);
  return taken ? DSM_OK : none_taken(call, sync);
}

dsm_status dsm__queue_free_claims(dsm_call *call, const dsm_sync *sync) {
  uint32_t claim = 0;
  for (;;) {
    DSM_TRY(dsm__queue_claim_next(call, sync, &claim));
    if (claim == 0) return dsm__queue_count_claims(call, sync);
    DSM_TRY(dsm__queue_mark_free(call, sync, claim));
  }
}

/* A corrupt item is dropped from its claim, as it would be from the queue. */
static dsm_status deliver_again(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out) {
  uint64_t state, position, times;
  DSM_TRY(dsm__queue_again_take(call, sync, &out->claim));
  dsm_sync_claim_shm *claim = dsm__queue_claim(call->space, out->claim);
  DSM_TRY(dsm__queue_read(call, sync, &claim->state, &state));
  DSM_TRY(dsm__queue_read(call, sync, &claim->position, &position));
  DSM_TRY(dsm__queue_read(call, sync, &claim->times, &times));
  dsm_status status = dsm__queue_slot_read(
      call, sync, dsm__queue_claim_slot(call->space, out->claim), position, out);
  out->times = (uint32_t)(times < TIMES_MAX ? times + 1 : times);
  dsm_sync_set(call->space, &claim->times, out->times);
  DSM_CRASH_POINT("sync.queue.again");
  out->receipt = dsm__queue_taken_state(call->space, state);
  if (status == DSM_OK)
    dsm_sync_set(call->space, &claim->state, out->receipt);
  else
    DSM_TRY(free_claim(call, sync, out->claim, state));
  DSM_CRASH_POINT("sync.queue.taken.again");
  if (status != DSM_OK) DSM_TRY(add(call, sync, DSM__QUEUE_TAKEN, -1));
  DSM_TRY(add(call, sync, DSM__QUEUE_AGAIN, -1));
  return status;
}

static dsm_status deliver_first(dsm_call *call, const dsm_sync *sync, uint64_t head,
                                dsm_sync_item *out) {
  dsm_space *space = call->space;
  uint64_t state, word, next;
  dsm_sync_slot_shm *slot;
  DSM_TRY(dsm__queue_next_free(call, sync, &out->claim));
  DSM_TRY(dsm__queue_first(call, sync, head, &slot));
  dsm_status status = dsm__queue_slot_read(call, sync, slot, head, out);
  if (status != DSM_OK) {
    dsm_sync_set(space, &sync->record->words[DSM__QUEUE_HEAD], head + 1);
    return status;
  }
  dsm_sync_claim_shm *claim = dsm__queue_claim(call->space, out->claim);
  dsm_sync_slot_shm *copy = dsm__queue_claim_slot(call->space, out->claim);
  DSM_TRY(dsm__queue_read(call, sync, &claim->state, &state));
  DSM_TRY(dsm__queue_read(call, sync, &claim->position, &next));
  DSM_TRY(dsm__queue_read(call, sync, &slot->head, &word));
  memcpy(copy->bytes, out->bytes, out->length);
  dsm_store_relaxed_u64(&copy->check, dsm_load_relaxed_u64(&slot->check));
  dsm_sync_set(space, &copy->head, word);
  dsm_sync_set(space, &claim->position, head);
  dsm_sync_set(space, &claim->times, 1);
  claim->priority = (dsm_sync_priority){0, 0};
  claim->turn = 0;
  out->receipt = dsm__queue_taken_state(space, state);
  out->times = 1;
  DSM_CRASH_POINT("sync.queue.placed");
  /* The count must never be too low, because reapers use it to decide whether to search. */
  DSM_TRY(add(call, sync, DSM__QUEUE_TAKEN, 1));
  dsm_sync_set(space, &claim->state, out->receipt);
  DSM_CRASH_POINT("sync.queue.marked");
  dsm_sync_set(space, &sync->record->words[DSM__QUEUE_HEAD], head + 1);
  DSM_CRASH_POINT("sync.queue.taken");
  dsm_sync_set(space, &sync->record->words[DSM__QUEUE_FREE], next);
  return DSM_OK;
}

dsm_status dsm__queue_take(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                           bool may_redeliver, dsm_sync_item *out) {
  uint64_t again;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_AGAIN], &again));
  dsm_status status = DSM_RETRY;
  if (again && may_redeliver)
    status = deliver_again(call, sync, out);
  else if (head != tail)
    status = deliver_first(call, sync, head, out);
  out->more = again > 1 || ((head + !again) & DSM_SEAL_VALUE_MASK) != tail;
  return status;
}

static dsm_status check_receipt(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                uint64_t receipt) {
  uint64_t state = 0;
  bool ok = dsm_sync_block_ours(call->space, sync, claim >> DSM__CLAIM_BITS);
  /* An invalid word may belong to a reused block. The caller no longer owns it in either case. */
  if (ok) state = dsm_sync_get(call->space, &dsm__queue_claim(call->space, claim)->state, &ok);
  if (ok && state == receipt) return DSM_OK;
  return dsm_fail(call, DSM_NOT_OWNER, "the item was already acknowledged or redelivered", -1, -1,
                  state, receipt);
}

/* Frees a claim whose receipt was checked, and updates the derived words. */
static dsm_status end_claim(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                            uint64_t receipt) {
  uint64_t taken;
  DSM_TRY(count_reservation(call, sync, receipt, -1));
  DSM_TRY(free_claim(call, sync, claim, receipt));
  DSM_CRASH_POINT("sync.queue.completed");
  DSM_TRY(add(call, sync, DSM__QUEUE_TAKEN, -1));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_TAKEN], &taken));
  return taken ? DSM_OK : none_taken(call, sync);
}

dsm_status dsm__queue_complete(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                               uint64_t receipt, bool done) {
  DSM_TRY(check_receipt(call, sync, claim, receipt));
  if (done) return end_claim(call, sync, claim, receipt);
  DSM_TRY(count_reservation(call, sync, receipt, -1));
  uint64_t state = released_state(receipt, true);
  dsm_sync_set(call->space, &dsm__queue_claim(call->space, claim)->state, state);
  DSM_CRASH_POINT("sync.queue.completed");
  if (is_reservation(state)) return count_reservation(call, sync, state, 1);
  DSM_TRY(dsm__queue_again_add(call, sync, claim));
  return add(call, sync, DSM__QUEUE_AGAIN, 1);
}

dsm_status dsm__queue_rank_claim(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                 uint64_t receipt, dsm_sync_key key) {
  dsm_sync_item copy;
  uint64_t position, times;
  DSM_TRY(check_receipt(call, sync, claim, receipt));
  const dsm_sync_claim_shm *at = dsm__queue_claim(call->space, claim);
  DSM_TRY(dsm__queue_read(call, sync, &at->position, &position));
  DSM_TRY(dsm__queue_read(call, sync, &at->times, &times));
  DSM_TRY(
      dsm__queue_slot_read(call, sync, dsm__queue_claim_slot(call->space, claim), position, &copy));
  if (!is_reservation(receipt)) key.priority = at->priority;
  dsm_ranked_item item = {key, copy.bytes, copy.length, (uint32_t)times, copy.codec};
  DSM_TRY(dsm__ranked_add(call, sync, item, claim));
  return end_claim(call, sync, claim, receipt);
}

dsm_status dsm__queue_reserve(dsm_call *call, const dsm_sync *sync, const void *bytes,
                              uint32_t length, dsm_sync_item *out) {
  dsm_space *space = call->space;
  uint64_t state, next;
  DSM_TRY(dsm__queue_next_free(call, sync, &out->claim));
  dsm_sync_claim_shm *claim = dsm__queue_claim(space, out->claim);
  DSM_TRY(dsm__queue_read(call, sync, &claim->state, &state));
  DSM_TRY(dsm__queue_read(call, sync, &claim->position, &next));
  dsm__queue_slot_write(space, sync, dsm__queue_claim_slot(space, out->claim), 0,
                        DSM_SYNC_REFERENCE, bytes, length, false);
  dsm_sync_set(space, &claim->position, 0);
  dsm_sync_set(space, &claim->times, 0);
  memcpy(out->bytes, bytes, length);
  out->length = length;
  out->codec = DSM_SYNC_REFERENCE;
  out->receipt = dsm__queue_taken_state(space, state) | DSM__CLAIM_RESERVED;
  DSM_TRY(add(call, sync, DSM__QUEUE_TAKEN, 1));
  DSM_CRASH_POINT("sync.queue.reserving");
  dsm_sync_set(space, &claim->state, out->receipt);
  DSM_CRASH_POINT("sync.queue.reserved");
  dsm_sync_set(space, &sync->record->words[DSM__QUEUE_FREE], next);
  return count_reservation(call, sync, out->receipt, 1);
}

dsm_status dsm__queue_begin_put(dsm_call *call, const dsm_sync *sync,
                                const dsm_sync_item *reservation, uint64_t tail) {
  DSM_TRY(check_receipt(call, sync, reservation->claim, reservation->receipt));
  dsm_sync_claim_shm *claim = dsm__queue_claim(call->space, reservation->claim);
  dsm_sync_set(call->space, &claim->child, tail);
  dsm_sync_set(call->space, &claim->times, 1);
  return DSM_OK;
}

/* A corrupt claim is reported once, as a corrupt item is. */
dsm_status dsm__queue_find_abandoned(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out) {
  uint64_t reserved, abandoned, position;
  out->is_dropped = false;
  out->claim = 0;
  DSM_TRY(dsm__queue_count_reserved(call, sync, &reserved, &abandoned));
  if (DSM_LIKELY(abandoned == 0)) return DSM_OK;
  do {
    DSM_TRY(dsm__queue_claim_next(call, sync, &out->claim));
    if (out->claim == 0) return dsm__queue_count_claims(call, sync); /* the count was wrong */
    DSM_TRY(dsm__queue_read(call, sync, &dsm__queue_claim(call->space, out->claim)->state,
                            &out->receipt));
  } while (!is_abandoned(out->receipt));
  DSM_TRY(
      dsm__queue_read(call, sync, &dsm__queue_claim(call->space, out->claim)->position, &position));
  dsm_status status = dsm__queue_slot_read(
      call, sync, dsm__queue_claim_slot(call->space, out->claim), position, out);
  if (status != DSM_OK) DSM_TRY(dsm__queue_complete(call, sync, out->claim, out->receipt, true));
  out->is_dropped = out->more = true;
  return status;
}

static dsm_status complete(dsm_call *call, const dsm_sync *sync, uint32_t claim, uint64_t receipt,
                           bool done) {
  uint64_t shutdown = 0;
  dsm_sync_await_pause(call->space, sync);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = dsm__queue_read_rare(call, sync, DSM__QUEUE_SHUTDOWN, &shutdown);
  if (status == DSM_OK) status = dsm__queue_complete(call, sync, claim, receipt, done);
  dsm_lock_drop(&sync->record->lock);
  if (status != DSM_OK) return status;
  if (shutdown || !done) dsm_sync_wake(sync, 0, shutdown ? DSM_SYNC_EVERYONE : 1);
  /* There is space again, or all items may be done. */
  if (shutdown || is_reservation(receipt) || (done && dsm__queue_acknowledges(sync)))
    dsm_sync_wake(sync, 1, DSM_SYNC_EVERYONE);
  return DSM_OK;
}

dsm_status dsm_sync_queue_acknowledge(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                      uint64_t receipt) {
  return complete(call, sync, claim, receipt, true);
}

dsm_status dsm_sync_queue_requeue(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                  uint64_t receipt) {
  return complete(call, sync, claim, receipt, false);
}

dsm_status dsm_sync_queue_postpone(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                   uint64_t receipt, int64_t delay_ns) {
  DSM_ASSERT(dsm__queue_acknowledges(sync) && !is_reservation(receipt));
  uint64_t shutdown = 0;
  uint32_t waiters = 0;
  dsm_sync_await_pause(call->space, sync);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_sync_key key;
  dsm_status status =
      dsm__ranked_make_key(call, sync, (dsm_sync_rank){.delay_ns = delay_ns}, &key, &waiters);
  if (status == DSM_OK) status = dsm__queue_read_rare(call, sync, DSM__QUEUE_SHUTDOWN, &shutdown);
  if (status == DSM_OK) status = dsm__queue_rank_claim(call, sync, claim, receipt, key);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK && waiters) dsm_sync_wake(sync, 0, waiters);
  if (status == DSM_OK && shutdown & DSM__QUEUE_IMMEDIATE) /* the item counts as done */
    dsm_sync_wake(sync, 1, DSM_SYNC_EVERYONE);
  return status;
}

static bool is_dead(uint64_t state, uint32_t participant, uint32_t incarnation) {
  return ((state & STATE_MASK) == DSM__CLAIM_TAKEN || is_reservation(state)) &&
         (state >> DSM__CLAIM_PARTICIPANT_SHIFT & DSM_SYNC_SLOT_MASK) == participant + 1 &&
         dsm_sync_up_to((uint32_t)(state >> DSM__CLAIM_INCARNATION_SHIFT), incarnation,
                        DSM__CLAIM_INCARNATION_BITS);
}

/* Checks without the lock, which may be held for a long time. A dead process's claims do not
 * change, and no block of claims is freed while one is in use. An unreadable claim is rechecked
 * under the lock. */
static bool may_have(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                     uint32_t incarnation) {
  uint64_t state;
  uint32_t claim = 0;
  for (;;) {
    if (dsm__queue_claim_next(call, sync, &claim) != DSM_OK) return true;
    if (claim == 0) return false;
    const dsm_sync_claim_shm *at = dsm__queue_claim(call->space, claim);
    if (dsm__queue_read(call, sync, &at->state, &state) != DSM_OK) return true;
    if (is_dead(state, participant, incarnation)) return true;
  }
}

static dsm_status reap_locked(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                              uint32_t incarnation, bool *changed) {
  uint64_t state;
  uint32_t claim = 0;
  for (;;) {
    DSM_TRY(dsm__queue_claim_next(call, sync, &claim));
    if (claim == 0) break;
    dsm_sync_claim_shm *at = dsm__queue_claim(call->space, claim);
    DSM_TRY(dsm__queue_read(call, sync, &at->state, &state));
    if (!is_dead(state, participant, incarnation)) continue;
    /* Without acknowledgement the item is lost, because later ones may have left meanwhile. */
    dsm_sync_set(call->space, &at->state, released_state(state, dsm__queue_acknowledges(sync)));
    DSM_CRASH_POINT("sync.queue.reaped");
    *changed = true;
  }
  return *changed ? dsm__queue_count_claims(call, sync) : DSM_OK;
}

dsm_status dsm__sync_queue_reap(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                                uint32_t incarnation, bool killed, bool *changed) {
  (void)killed;
  uint64_t taken;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_TAKEN], &taken));
  if (dsm_load_relaxed_u32(&sync->record->lock.owner) != participant + 1 &&
      (taken == 0 || !may_have(call, sync, participant, incarnation)))
    return DSM_OK;
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = reap_locked(call, sync, participant, incarnation, changed);
  dsm_lock_drop(&sync->record->lock);
  return status;
}
