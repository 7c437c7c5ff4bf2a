/* Validates a record according to its kind. */
#include "sync_valid.h"

#include "sync_channel.h"
#include "sync_condition.h"
#include "sync_kind.h"
#include "sync_limit.h"
#include "sync_queue_ranked.h"
#include "sync_semaphore.h"

#define ITEMS_AT_ONCE 4096u /* items per hold of the lock: a few hundred microseconds */
#define OTHERS_TURN_US 50u  /* pause between holds, for waiting threads */

/* The number of sealed words in a record and at the start of its heap. */
static const struct {
  uint32_t words, far_words, heap_words;
} sealed[DSM_SYNC_CHANNEL + 1] = {
    [DSM_SYNC_SEMAPHORE] = {3, 0, DSM_SYNC_SEMAPHORE_CELLS},
    [DSM_SYNC_BARRIER] = {2, 0, DSM_PARTICIPANTS_MAX},
    [DSM_SYNC_EVENT] = {1, 0, 0},
    [DSM_SYNC_CONDITION] = {1, 0, DSM_SYNC_WAITERS_MAX},
    [DSM_SYNC_QUEUE] = {6, 8, 0},
    [DSM_SYNC_REPLICA] = {0, 1, 0},
    [DSM_SYNC_CHANNEL] = {DSM_SYNC_CHANNEL_WORDS, 0, 0},
};

static dsm_status verify(dsm_call *call, const dsm_sync *sync, const dsm_atomic_u64 *words,
                         uint32_t count, const char *what) {
  bool ok = true;
  for (uint32_t i = 0; i < count && ok; i++) dsm_sync_get(call->space, &words[i], &ok);
  return ok ? DSM_OK : dsm_sync_fail_corrupt(call, sync, what);
}

static dsm_status check_claims(dsm_call *call, const dsm_sync *sync) {
  uint32_t claim = 0;
  for (;;) {
    DSM_TRY(dsm__queue_claim_next(call, sync, &claim));
    if (claim == 0) return DSM_OK;
    const dsm_sync_claim_shm *at = dsm__queue_claim(call->space, claim);
    DSM_TRY(verify(call, sync, &at->state, 1, "a delivery entry of the queue is corrupt"));
    DSM_TRY(verify(call, sync, &at->position, 1, "a delivery entry of the queue is corrupt"));
    DSM_TRY(verify(call, sync, &at->times, 1, "a delivery entry of the queue is corrupt"));
  }
}

/* The progress of a pass over a queue's items. `block` holds the item before `next`. */
typedef struct progress {
  uint64_t next, end;
  uint32_t block;
  bool started;
  dsm_ranked_pass ranked;
} progress;

/* Returns DSM_RETRY if items remain, so that others can use the queue in between. */
static dsm_status items_hold(dsm_call *call, const dsm_sync *sync, progress *at) {
  uint64_t head, tail;
  dsm_sync_item item;
  dsm_sync_slot_shm *slot;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_HEAD], &head));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_TAIL], &tail));
  uint64_t slots = (tail - head) & DSM_SEAL_VALUE_MASK;
  if (!at->started)
    *at = (progress){.next = head,
                     .end = tail,
                     .started = true,
                     .ranked = {.end = UINT64_MAX, .budget = ITEMS_AT_ONCE}};
  /* The block is still valid as long as the item before `next` is in the queue. */
  if (((at->next - 1 - head) & DSM_SEAL_VALUE_MASK) >= slots) {
    at->next = head;
    at->block = 0;
  }
  uint64_t left = (at->end - at->next) & DSM_SEAL_VALUE_MASK;
  if (left > DSM_SEAL_VALUE_MASK / 2) left = 0; /* they were all taken meanwhile */
  for (uint64_t i = 0; i < left; i++) {
    if (i == ITEMS_AT_ONCE) return DSM_RETRY;
    DSM_TRY(dsm__queue_following(call, sync, at->next, &at->block, &slot));
    DSM_TRY(dsm__queue_slot_read(call, sync, slot, at->next, &item));
    at->next = (at->next + 1) & DSM_SEAL_VALUE_MASK;
  }
  DSM_TRY(dsm__ranked_walk(call, sync, &at->ranked));
  return check_claims(call, sync);
}

static dsm_status verify_locked(dsm_call *call, const dsm_sync *sync, progress *at) {
  const dsm_sync_shm *record = sync->record;
  uint32_t heap_words = sealed[sync->kind].heap_words;
  DSM_TRY(verify(call, sync, dsm_sync_limit_word(sync->record), 1, "the limit is corrupt"));
  DSM_TRY(verify(call, sync, record->rare_words,
                 sizeof record->rare_words / sizeof *record->rare_words,
                 "a state word is corrupt"));
  DSM_TRY(verify(call, sync, record->words, sealed[sync->kind].words, "a state word is corrupt"));
  DSM_TRY(verify(call, sync, record->far_words, sealed[sync->kind].far_words,
                 "a secondary state word is corrupt"));
  if (heap_words)
    DSM_TRY(verify(call, sync, (const dsm_atomic_u64 *)(void *)sync->heap, heap_words,
                   "the per-process state is corrupt"));
  if (sync->kind == DSM_SYNC_SEMAPHORE) return dsm__sync_semaphore_check(call, sync);
  return sync->kind == DSM_SYNC_QUEUE ? items_hold(call, sync, at) : DSM_OK;
}

dsm_status dsm_sync_valid(dsm_call *call, const dsm_sync *sync) {
  progress at = {0};
  for (;;) {
    DSM_TRY(dsm_sync_take(call, sync));
    dsm_status status = verify_locked(call, sync, &at);
    dsm_lock_drop(&sync->record->lock);
    if (status != DSM_RETRY) return status;
    dsm_os_pause(OTHERS_TURN_US);
  }
}

dsm_status dsm_sync_rebuild(dsm_call *call, const dsm_sync *sync) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = dsm_sync_kind_repair(call, sync);
  dsm_lock_drop(&sync->record->lock);
  return status == DSM_OK ? dsm_sync_valid(call, sync) : status;
}
