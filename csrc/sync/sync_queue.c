/* Queue: putting and taking. What was taken and is to be acknowledged: sync_queue_taken.c. */
#include "sync_queue.h"

#include <string.h>

#include "../base/crash.h"
#include "../base/hash.h"
#include "sync_kind.h"
#include "sync_queue_chain.h"

#define POSITION_MASK DSM_SEAL_VALUE_MASK

_Static_assert(DSM_SYNC_ITEM_BYTES <= 255, "the length fits eight bits");

void dsm__sync_queue_init(const dsm_space *space, const dsm_sync *sync) {
  dsm_sync_shm *record = sync->record;
  for (unsigned word = DSM__QUEUE_HEAD; word <= DSM__QUEUE_FIRST; word++)
    dsm_sync_set(space, &record->words[word], 0);
  for (unsigned word = DSM__QUEUE_TAIL; word <= DSM__QUEUE_FIRST_AGAIN; word++)
    dsm_sync_set(space, &record->far_words[word], 0);
}

dsm_status dsm__sync_queue_repair(dsm_call *call, const dsm_sync *sync) {
  DSM_TRY(dsm__queue_chain_repair(call, sync));
  return dsm__queue_acknowledges(sync) ? dsm__queue_count_places(call, sync) : DSM_OK;
}

static dsm_status read_ends(dsm_call *call, const dsm_sync *sync, uint64_t *head, uint64_t *tail) {
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_HEAD], head));
  return dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_TAIL], tail);
}

dsm_status dsm__sync_queue_clear(dsm_call *call, const dsm_sync *sync) {
  uint64_t head, tail;
  dsm_sync_slot_shm *slot;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  while (head != tail) {
    DSM_TRY(dsm__queue_first(call, sync, head, &slot));
    head = (head + 1) & POSITION_MASK;
    dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_HEAD], head);
  }
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_DONE], tail);
  return dsm__queue_free_places(call, sync);
}

static dsm_status put_locked(dsm_call *call, const dsm_sync *sync, uint8_t codec, const void *bytes,
                             uint32_t length, bool *more) {
  uint64_t head, tail, maxsize = sync->settings[DSM_SYNC_QUEUE_MAXSIZE];
  dsm_sync_slot_shm *slot;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  uint64_t used = (tail - head) & POSITION_MASK;
  if (maxsize && used >= maxsize) return DSM_RETRY;
  DSM_TRY(dsm__queue_last(call, sync, head, tail, &slot));
  dsm__queue_slot_write(call->space, sync, slot, tail, codec, bytes, length);
  DSM_CRASH_POINT("sync.queue.filled");
  dsm_sync_set(call->space, &sync->record->far_words[DSM__QUEUE_TAIL], tail + 1);
  *more = !maxsize || used + 1 < maxsize;
  return DSM_OK;
}

dsm_status dsm_sync_queue_put(dsm_call *call, const dsm_sync *sync, uint8_t codec,
                              const void *bytes, uint32_t length, bool *more) {
  DSM_ASSERT(length <= DSM_SYNC_ITEM_BYTES);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = put_locked(call, sync, codec, bytes, length, more);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK) dsm_sync_wake(sync, 0, 1);
  return status;
}

/* A damaged item is passed over, so that it is told once and those behind it can be taken. */
static dsm_status get_locked(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out) {
  uint64_t head, tail;
  dsm_sync_slot_shm *slot;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  if (dsm__queue_acknowledges(sync)) return dsm__queue_take(call, sync, head, tail, out);
  if (head == tail) return DSM_RETRY;
  DSM_TRY(dsm__queue_first(call, sync, head, &slot));
  dsm_status status = dsm__queue_slot_read(call, sync, slot, head, out);
  DSM_CRASH_POINT("sync.queue.copied");
  if (status == DSM_OK && out->codec == DSM_SYNC_REFERENCE) return DSM_OK;
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_HEAD], head + 1);
  out->times = 1;
  out->more = ((head + 1) & POSITION_MASK) != tail;
  return status;
}

dsm_status dsm_sync_queue_get(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out) {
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
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = pass_locked(call, sync, position);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK) dsm_sync_wake(sync, 1, 1);
  return status;
}

static dsm_status count_locked(dsm_call *call, const dsm_sync *sync, dsm_sync_queue_counts *out) {
  uint64_t head, tail, taken, again, done;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_TAKEN], &taken));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_AGAIN], &again));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_DONE], &done));
  uint64_t inside = (tail - head) & POSITION_MASK;
  out->waiting = inside + again;
  out->unfinished = dsm__queue_acknowledges(sync) ? inside + taken : (tail - done) & POSITION_MASK;
  return DSM_OK;
}

dsm_status dsm_sync_queue_count(dsm_call *call, const dsm_sync *sync, dsm_sync_queue_counts *out) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = count_locked(call, sync, out);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

static dsm_status done_locked(dsm_call *call, const dsm_sync *sync, uint64_t *left) {
  uint64_t tail, done;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_TAIL], &tail));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_DONE], &done));
  *left = (tail - done) & POSITION_MASK;
  if (*left == 0) return dsm_fail(call, DSM_USAGE, "items put and not done", -1, -1, 1, 0);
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
