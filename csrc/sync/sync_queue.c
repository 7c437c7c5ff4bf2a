/* Puts and takes queue items. sync_queue_taken.c handles items that await acknowledgment. */
#include "sync_queue.h"

#include <string.h>

#include "../base/crash.h"
#include "../base/hash.h"
#include "sync_kind.h"
#include "sync_limit.h"
#include "sync_pause.h"
#include "sync_queue_chain.h"

#define POSITION_MASK DSM_SEAL_VALUE_MASK
#define POLL_ROUNDS 16
#define POLL_PAUSES 16

void dsm__sync_queue_init(const dsm_space *space, const dsm_sync *sync) {
  dsm_sync_shm *record = sync->record;
  for (unsigned word = DSM__QUEUE_HEAD; word <= DSM__QUEUE_FIRST; word++)
    dsm_sync_set(space, &record->words[word], 0);
  for (unsigned word = DSM__QUEUE_TAIL; word <= DSM__QUEUE_EXTRA_TAKEN; word++)
    dsm_sync_set(space, &record->far_words[word], 0);
}

static dsm_status read_ends(dsm_call *call, const dsm_sync *sync, uint64_t *head, uint64_t *tail) {
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_HEAD], head));
  return dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_TAIL], tail);
}

static dsm_status read_extras(dsm_call *call, const dsm_sync *sync, uint64_t *put,
                              uint64_t *taken) {
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_EXTRA_PUT], put));
  return dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_EXTRA_TAKEN], taken);
}

dsm_status dsm__queue_length(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                             uint64_t *length) {
  uint64_t put, taken, slots = (tail - head) & POSITION_MASK;
  DSM_TRY(read_extras(call, sync, &put, &taken));
  uint64_t extra = (put - taken) & POSITION_MASK;
  *length = extra < slots ? slots - extra : slots > 0; /* corrupted slots can skew the counts */
  return DSM_OK;
}

/* Both counts are stored after the commit, so at most one of them is behind. The number of
 * continuation slots that are actually in the queue shows which one. */
static dsm_status repair_extras(dsm_call *call, const dsm_sync *sync, uint64_t head,
                                uint64_t tail) {
  dsm_atomic_u64 *words = sync->record->far_words;
  uint64_t put, taken, actual;
  DSM_TRY(read_extras(call, sync, &put, &taken));
  DSM_TRY(dsm__queue_count_continuations(call, sync, head, tail, &actual));
  if (((put - taken) & POSITION_MASK) < actual)
    dsm_sync_set(call->space, &words[DSM__QUEUE_EXTRA_PUT], taken + actual);
  else
    dsm_sync_set(call->space, &words[DSM__QUEUE_EXTRA_TAKEN], put - actual);
  return DSM_OK;
}

dsm_status dsm__sync_queue_repair(dsm_call *call, const dsm_sync *sync) {
  uint64_t head, tail;
  DSM_TRY(dsm__queue_chain_repair(call, sync));
  if (dsm__queue_acknowledges(sync)) return dsm__queue_count_claims(call, sync);
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(dsm__queue_follow_tail(call, sync, tail));
  return repair_extras(call, sync, head, tail);
}

dsm_status dsm__sync_queue_clear(dsm_call *call, const dsm_sync *sync) {
  uint64_t head, tail, put, taken;
  dsm_sync_slot_shm *slot;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(read_extras(call, sync, &put, &taken));
  while (head != tail) {
    DSM_TRY(dsm__queue_first(call, sync, head, &slot));
    head = (head + 1) & POSITION_MASK;
    dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_HEAD], head);
  }
  dsm_sync_set(call->space, &sync->record->far_words[DSM__QUEUE_EXTRA_TAKEN], put);
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_DONE], tail - put);
  return dsm__queue_free_claims(call, sync);
}

static dsm_status put_locked(dsm_call *call, const dsm_sync *sync, uint8_t codec, const void *bytes,
                             uint32_t length, bool *more) {
  dsm_atomic_u64 *words = sync->record->far_words;
  uint64_t head, tail, end, extra, maxsize, used = 0;
  DSM_TRY(dsm_sync_limit(call, sync, &maxsize));
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(dsm__queue_read(call, sync, &words[DSM__QUEUE_EXTRA_PUT], &extra));
  if (maxsize) DSM_TRY(dsm__queue_length(call, sync, head, tail, &used));
  if (maxsize && used >= maxsize) return DSM_RETRY;
  DSM_TRY(dsm__queue_item_write(call, sync, head, tail, codec, bytes, length, &end));
  DSM_CRASH_POINT("sync.queue.filled");
  dsm_sync_set(call->space, &words[DSM__QUEUE_TAIL], end);
  *more = !maxsize || used + 1 < maxsize;
  if (((end - tail) & POSITION_MASK) == 1) return DSM_OK;
  DSM_CRASH_POINT("sync.queue.committed");
  dsm_sync_set(call->space, &words[DSM__QUEUE_EXTRA_PUT], extra + end - tail - 1);
  return dsm__queue_follow_tail(call, sync, end);
}

dsm_status dsm_sync_queue_put(dsm_call *call, const dsm_sync *sync, uint8_t codec,
                              const void *bytes, uint32_t length, bool *more) {
  DSM_ASSERT(length <= (dsm__queue_acknowledges(sync) ? DSM_SYNC_SLOT_BYTES : DSM_SYNC_ITEM_BYTES));
  dsm_sync_await_pause(call->space, sync);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = put_locked(call, sync, codec, bytes, length, more);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK) dsm_sync_wake(sync, 0, 1);
  return status;
}

/* A corrupted item is skipped, so that it is reported once and the next ones can be taken. */
static dsm_status get_locked(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out) {
  uint64_t head, tail, end, put, taken;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  if (dsm__queue_acknowledges(sync)) return dsm__queue_take(call, sync, head, tail, out);
  if (head == tail) return DSM_RETRY;
  DSM_TRY(read_extras(call, sync, &put, &taken));
  dsm_status status = dsm__queue_item_read(call, sync, head, tail, out, &end);
  if (end == head) return status;
  DSM_CRASH_POINT("sync.queue.copied");
  if (status == DSM_OK && out->codec == DSM_SYNC_REFERENCE) return DSM_OK;
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_HEAD], end);
  out->times = 1;
  out->more = end != tail;
  uint64_t now_taken = out->more ? (taken + end - head - 1) & POSITION_MASK : put;
  if (now_taken == taken) return status;
  DSM_CRASH_POINT("sync.queue.committed");
  dsm_sync_set(call->space, &sync->record->far_words[DSM__QUEUE_EXTRA_TAKEN], now_taken);
  return status;
}

bool dsm_sync_queue_poll(const dsm_space *space, const dsm_sync *sync) {
  bool ok;
  for (int round = 0; round < POLL_ROUNDS; round++) {
    for (int pause = 0; pause < POLL_PAUSES; pause++) dsm_cpu_relax();
    if (dsm_sync_get(space, &sync->record->words[DSM__QUEUE_HEAD], &ok) !=
        dsm_sync_get(space, &sync->record->far_words[DSM__QUEUE_TAIL], &ok))
      return true;
  }
  return false;
}

dsm_status dsm_sync_queue_get(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out) {
  dsm_sync_await_pause(call->space, sync);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = get_locked(call, sync, out);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK || status == DSM_CORRUPT) dsm_sync_wake(sync, 1, 1);
  return status;
}

static dsm_status pass_locked(dsm_call *call, const dsm_sync *sync, uint64_t position) {
  uint64_t head, tail;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  if (head != position || head == tail) return DSM_RETRY;
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_HEAD], head + 1);
  return DSM_OK;
}

dsm_status dsm_sync_queue_pass(dsm_call *call, const dsm_sync *sync, uint64_t position) {
  dsm_sync_await_pause(call->space, sync);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = pass_locked(call, sync, position);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK) dsm_sync_wake(sync, 1, 1);
  return status;
}

/* The number of items that were ever put. */
static dsm_status count_put(dsm_call *call, const dsm_sync *sync, uint64_t *count) {
  uint64_t tail, extra;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_TAIL], &tail));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_EXTRA_PUT], &extra));
  *count = tail - extra;
  return DSM_OK;
}

static dsm_status count_locked(dsm_call *call, const dsm_sync *sync, dsm_sync_queue_counts *out) {
  uint64_t head, tail, taken, again, done, inside, put;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_TAKEN], &taken));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_AGAIN], &again));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_DONE], &done));
  DSM_TRY(dsm__queue_length(call, sync, head, tail, &inside));
  DSM_TRY(count_put(call, sync, &put));
  out->waiting = inside + again;
  out->unfinished = dsm__queue_acknowledges(sync) ? inside + taken : (put - done) & POSITION_MASK;
  return DSM_OK;
}

dsm_status dsm_sync_queue_count(dsm_call *call, const dsm_sync *sync, dsm_sync_queue_counts *out) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = count_locked(call, sync, out);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

static dsm_status done_locked(dsm_call *call, const dsm_sync *sync, uint64_t *left) {
  uint64_t put, done;
  DSM_TRY(count_put(call, sync, &put));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_DONE], &done));
  *left = (put - done) & POSITION_MASK;
  if (*left == 0)
    return dsm_fail(call, DSM_USAGE, "task_done() was called too many times", -1, -1, 1, 0);
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_DONE], done + 1);
  --*left;
  return DSM_OK;
}

dsm_status dsm_sync_queue_done(dsm_call *call, const dsm_sync *sync) {
  uint64_t left = 1;
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = done_locked(call, sync, &left);
  dsm_lock_drop(&sync->record->lock);
  if (left == 0) dsm_sync_wake(sync, 1, DSM_SYNC_EVERYONE);
  return status;
}
