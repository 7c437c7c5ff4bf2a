/* Puts and takes queue items. sync_queue_taken.c handles the claims. */
#include "sync_queue.h"

#include <string.h>

#include "../base/crash.h"
#include "../base/hash.h"
#include "sync_kind.h"
#include "sync_limit.h"
#include "sync_pause.h"
#include "sync_queue_ranked.h"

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
  DSM_TRY(dsm__ranked_recover(call, sync));
  DSM_TRY(dsm__queue_chain_repair(call, sync));
  DSM_TRY(dsm__queue_count_claims(call, sync));
  DSM_TRY(dsm__ranked_compact(call, sync));
  if (dsm__queue_acknowledges(sync)) return DSM_OK;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(dsm__queue_follow_tail(call, sync, tail));
  return repair_extras(call, sync, head, tail);
}

dsm_status dsm__sync_queue_clear(dsm_call *call, const dsm_sync *sync) {
  uint64_t head, tail, put, taken;
  dsm_sync_slot_shm *slot;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(read_extras(call, sync, &put, &taken));
  DSM_TRY(dsm__ranked_clear(call, sync));
  while (head != tail) {
    DSM_TRY(dsm__queue_first(call, sync, head, &slot));
    head = (head + 1) & POSITION_MASK;
    dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_HEAD], head);
  }
  dsm_sync_set(call->space, &sync->record->far_words[DSM__QUEUE_EXTRA_TAKEN], put);
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_DONE], tail - put);
  return dsm__queue_free_claims(call, sync);
}

/* `operation` becomes part of the message. */
static dsm_status fail_shut_down(dsm_call *call, const dsm_sync *sync, const char *operation) {
  return dsm_fail(call, DSM_SHUT_DOWN, operation, -1, -1, sync->index, 0);
}

dsm_status dsm_sync_queue_is_shut_down(dsm_call *call, const dsm_sync *sync, bool *is_shut_down) {
  uint64_t shutdown;
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_SHUTDOWN, &shutdown));
  *is_shut_down = shutdown != 0;
  return DSM_OK;
}

dsm_status dsm_sync_queue_is_dropping(dsm_call *call, const dsm_sync *sync, bool *is_dropping) {
  uint64_t shutdown;
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_SHUTDOWN, &shutdown));
  *is_dropping = shutdown & DSM__QUEUE_IMMEDIATE;
  return DSM_OK;
}

/* The state that a put needs. */
typedef struct put_place {
  uint64_t head, tail;
  uint64_t ranked; /* waiting items that are not in the slots */
  bool more;       /* there is space for a second item */
} put_place;

/* A put that has a reservation ignores the bound. The caller has set out->ranked. */
static inline dsm_status check_place(dsm_call *call, const dsm_sync *sync, bool is_reserved,
                                     put_place *out) {
  uint64_t maxsize, used, reserved, abandoned;
  bool is_shut_down;
  DSM_TRY(dsm_sync_queue_is_shut_down(call, sync, &is_shut_down));
  if (DSM_UNLIKELY(is_shut_down)) return fail_shut_down(call, sync, "put into");
  DSM_TRY(dsm_sync_limit(call, sync, &maxsize));
  DSM_TRY(read_ends(call, sync, &out->head, &out->tail));
  out->more = true;
  if (!maxsize || is_reserved) return DSM_OK;
  DSM_TRY(dsm__queue_length(call, sync, out->head, out->tail, &used));
  DSM_TRY(dsm__queue_count_reserved(call, sync, &reserved, &abandoned));
  used += reserved;
  used += out->ranked;
  if (used >= maxsize) return DSM_RETRY;
  out->more = used + 1 < maxsize;
  return DSM_OK;
}

static inline dsm_status find_place(dsm_call *call, const dsm_sync *sync, bool is_reserved,
                                    put_place *out) {
  DSM_TRY(dsm__ranked_count(call, sync, &out->ranked));
  return check_place(call, sync, is_reserved, out);
}

bool dsm_sync_queue_may_refuse(dsm_space *space, const dsm_sync *sync) {
  uint64_t maxsize;
  bool is_shut_down;
  put_place place;
  dsm_call call = dsm_call_make(space, 0);
  /* Reading the head of an unbounded queue would take its cache line from the consumer. */
  if (dsm_sync_limit(&call, sync, &maxsize) == DSM_OK && maxsize == 0)
    return dsm_sync_queue_is_shut_down(&call, sync, &is_shut_down) != DSM_OK || is_shut_down;
  /* The tree may be read only under the lock. */
  if (dsm__queue_read_rare(&call, sync, DSM__QUEUE_TREE, &place.ranked) != DSM_OK || place.ranked)
    return true;
  return check_place(&call, sync, false, &place) != DSM_OK;
}

dsm_status dsm_sync_queue_check_space(dsm_call *call, const dsm_sync *sync, bool *more) {
  put_place place = {0};
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = find_place(call, sync, false, &place);
  dsm_lock_drop(&sync->record->lock);
  *more = place.more;
  return status;
}

/* The chain of items comes first, because blocks that are no longer needed become its spares. */
dsm_status dsm__queue_prepare_claims(dsm_call *call, const dsm_sync *sync) {
  uint64_t head, tail, claims;
  dsm_sync_slot_shm *slot;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(dsm__queue_last(call, sync, head, tail, &slot));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_CLAIMS], &claims));
  return claims ? DSM_OK : dsm__queue_claims_add(call, sync);
}

static const dsm_sync_rank PLAIN = {{0, 0}, 0};

static dsm_status put_into_tree(dsm_call *call, const dsm_sync *sync, dsm_ranked_item item,
                                const dsm_sync_rank *rank, uint32_t *waiters) {
  if (item.length > DSM_SYNC_SLOT_BYTES) return DSM_OVERFLOW;
  DSM_TRY(dsm__queue_prepare_claims(call, sync));
  DSM_TRY(dsm__ranked_make_key(call, sync, rank ? *rank : PLAIN, &item.key, waiters));
  return dsm__ranked_add(call, sync, item, 0);
}

static dsm_status put_locked(dsm_call *call, const dsm_sync *sync, uint8_t codec, const void *bytes,
                             uint32_t length, const dsm_sync_rank *rank, bool *more,
                             uint32_t *waiters) {
  dsm_atomic_u64 *words = sync->record->far_words;
  uint64_t end, extra;
  put_place place;
  DSM_TRY(find_place(call, sync, false, &place));
  *more = place.more;
  if (DSM_UNLIKELY(rank || place.ranked)) {
    dsm_ranked_item item = {.bytes = bytes, .length = length, .codec = codec};
    return put_into_tree(call, sync, item, rank, waiters);
  }
  uint64_t tail = place.tail;
  if (DSM_UNLIKELY(codec == DSM_SYNC_REFERENCE)) DSM_TRY(dsm__queue_prepare_claims(call, sync));
  DSM_TRY(dsm__queue_read(call, sync, &words[DSM__QUEUE_EXTRA_PUT], &extra));
  DSM_TRY(dsm__queue_item_write(call, sync, place.head, tail, codec, bytes, length, &end));
  DSM_CRASH_POINT("sync.queue.filled");
  dsm_sync_set(call->space, &words[DSM__QUEUE_TAIL], end);
  if (((end - tail) & POSITION_MASK) == 1) return DSM_OK;
  DSM_CRASH_POINT("sync.queue.committed");
  dsm_sync_set(call->space, &words[DSM__QUEUE_EXTRA_PUT], extra + end - tail - 1);
  return dsm__queue_follow_tail(call, sync, end);
}

dsm_status dsm_sync_queue_put_ranked(dsm_call *call, const dsm_sync *sync, uint8_t codec,
                                     const void *bytes, uint32_t length, const dsm_sync_rank *rank,
                                     bool *more) {
  DSM_ASSERT(length <= (dsm__queue_acknowledges(sync) ? DSM_SYNC_SLOT_BYTES : DSM_SYNC_ITEM_BYTES));
  uint32_t waiters = 1;
  dsm_sync_await_pause(call->space, sync);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = put_locked(call, sync, codec, bytes, length, rank, more, &waiters);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK && waiters) dsm_sync_wake(sync, 0, waiters);
  return status;
}

dsm_status dsm_sync_queue_put(dsm_call *call, const dsm_sync *sync, uint8_t codec,
                              const void *bytes, uint32_t length, bool *more) {
  return dsm_sync_queue_put_ranked(call, sync, codec, bytes, length, NULL, more);
}

static dsm_status reserve_locked(dsm_call *call, const dsm_sync *sync, const void *bytes,
                                 uint32_t length, dsm_sync_item *out) {
  put_place place;
  DSM_TRY(dsm__queue_find_abandoned(call, sync, out));
  if (out->is_dropped) return DSM_OK;
  DSM_TRY(find_place(call, sync, false, &place));
  DSM_TRY(dsm__queue_prepare_claims(call, sync));
  out->more = place.more;
  return dsm__queue_reserve(call, sync, bytes, length, out);
}

dsm_status dsm_sync_queue_reserve(dsm_call *call, const dsm_sync *sync, const void *bytes,
                                  uint32_t length, dsm_sync_item *out) {
  DSM_ASSERT(length <= DSM_SYNC_REFERENCE_BYTES);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = reserve_locked(call, sync, bytes, length, out);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

static dsm_status put_reserved_locked(dsm_call *call, const dsm_sync *sync,
                                      const dsm_sync_item *reservation, const dsm_sync_rank *rank,
                                      uint32_t *waiters) {
  uint64_t end;
  put_place place;
  DSM_TRY(find_place(call, sync, true, &place));
  if (rank || place.ranked) {
    dsm_sync_key key;
    DSM_TRY(dsm__ranked_make_key(call, sync, rank ? *rank : PLAIN, &key, waiters));
    return dsm__queue_rank_claim(call, sync, reservation->claim, reservation->receipt, key);
  }
  DSM_TRY(dsm__queue_item_write(call, sync, place.head, place.tail, DSM_SYNC_REFERENCE,
                                reservation->bytes, reservation->length, &end));
  DSM_TRY(dsm__queue_begin_put(call, sync, reservation, place.tail));
  DSM_CRASH_POINT("sync.queue.filled");
  dsm_sync_set(call->space, &sync->record->far_words[DSM__QUEUE_TAIL], end);
  DSM_CRASH_POINT("sync.queue.committed");
  return dsm__queue_complete(call, sync, reservation->claim, reservation->receipt, true);
}

dsm_status dsm_sync_queue_put_reserved(dsm_call *call, const dsm_sync *sync,
                                       const dsm_sync_item *reservation,
                                       const dsm_sync_rank *rank) {
  uint32_t waiters = 1;
  dsm_sync_await_pause(call->space, sync);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = put_reserved_locked(call, sync, reservation, rank, &waiters);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK && waiters) dsm_sync_wake(sync, 0, waiters);
  return status;
}

/* A corrupted item is skipped, so that it is reported once and the next ones can be taken. */
static inline dsm_status take_next(dsm_call *call, const dsm_sync *sync, bool may_redeliver,
                                   dsm_sync_item *out) {
  uint64_t head, tail, end, put, taken, again;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_AGAIN], &again));
  if ((again && may_redeliver) || dsm__queue_acknowledges(sync))
    return dsm__queue_take(call, sync, head, tail, may_redeliver, out);
  if (head == tail) return DSM_RETRY;
  DSM_TRY(read_extras(call, sync, &put, &taken));
  dsm_status status = dsm__queue_item_read(call, sync, head, tail, out, &end);
  if (end == head) return status;
  DSM_CRASH_POINT("sync.queue.copied");
  if (status == DSM_OK && out->codec == DSM_SYNC_REFERENCE)
    return dsm__queue_take(call, sync, head, tail, false, out);
  dsm_sync_set(call->space, &sync->record->words[DSM__QUEUE_HEAD], end);
  out->times = 1;
  out->more = end != tail;
  uint64_t now_taken = out->more ? (taken + end - head - 1) & POSITION_MASK : put;
  if (now_taken == taken) return status;
  DSM_CRASH_POINT("sync.queue.committed");
  dsm_sync_set(call->space, &sync->record->far_words[DSM__QUEUE_EXTRA_TAKEN], now_taken);
  return status;
}

static dsm_status count_locked(dsm_call *call, const dsm_sync *sync, dsm_sync_queue_counts *out);

/* Takes the item with the lowest priority. Among equals, an item that awaits redelivery is the
 * oldest, and a ranked one is the newest. */
static dsm_status take_lowest(dsm_call *call, const dsm_sync *sync, bool ignores_delays,
                              dsm_sync_item *out) {
  uint64_t head, tail, again;
  dsm_sync_priority bound = PLAIN.priority;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_AGAIN], &again));
  if (again) DSM_TRY(dsm__queue_again_priority(call, sync, &bound));
  bool may_redeliver = head == tail || dsm_sync_priority_compare(bound, PLAIN.priority) <= 0;
  if (!may_redeliver) bound = PLAIN.priority;
  int64_t now = ignores_delays ? DSM_SYNC_NEVER - 1 : (int64_t)dsm_os_monotonic_ns();
  dsm_status status = dsm__ranked_take(call, sync, now, again || head != tail ? &bound : NULL, out);
  if (status == DSM_RETRY) status = take_next(call, sync, may_redeliver, out);
  DSM_TRY(dsm__ranked_earliest(call, sync, &out->due_ns));
  out->more = again || head != tail || out->due_ns <= now;
  return status;
}

static dsm_status get_locked(dsm_call *call, const dsm_sync *sync, bool ignores_delays,
                             dsm_sync_item *out) {
  uint64_t shutdown, tree;
  dsm_sync_queue_counts counts;
  DSM_TRY(dsm__queue_find_abandoned(call, sync, out));
  if (DSM_UNLIKELY(out->is_dropped)) return DSM_OK;
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_SHUTDOWN, &shutdown));
  out->is_dropped = shutdown & DSM__QUEUE_IMMEDIATE;
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_TREE, &tree));
  out->due_ns = DSM_SYNC_NEVER;
  dsm_status status = DSM_UNLIKELY(tree)
                          ? take_lowest(call, sync, ignores_delays || out->is_dropped, out)
                          : take_next(call, sync, true, out);
  if (DSM_LIKELY(!shutdown) || out->due_ns != DSM_SYNC_NEVER) return status;
  if (status != DSM_RETRY) { /* other consumers may have waited for the last delayed item */
    if (tree) dsm_sync_wake(sync, 0, DSM_SYNC_EVERYONE);
    return status;
  }
  if (dsm__queue_acknowledges(sync) && !out->is_dropped) { /* a taken item may still return */
    DSM_TRY(count_locked(call, sync, &counts));
    if (counts.unfinished) return DSM_RETRY;
  }
  return fail_shut_down(call, sync, "get from");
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

static dsm_status get(dsm_call *call, const dsm_sync *sync, bool ignores_delays,
                      dsm_sync_item *out) {
  dsm_sync_await_pause(call->space, sync);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = get_locked(call, sync, ignores_delays, out);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK || status == DSM_CORRUPT) dsm_sync_wake(sync, 1, 1);
  return status;
}

dsm_status dsm_sync_queue_get(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out) {
  return get(call, sync, false, out);
}

dsm_status dsm_sync_queue_get_early(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out) {
  return get(call, sync, true, out);
}

/* Without acknowledgement: the items that were put, and are neither done nor dropped. */
static dsm_status count_not_done(dsm_call *call, const dsm_sync *sync, uint64_t *count) {
  uint64_t tail, extra, done, shutdown;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_TAIL], &tail));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_EXTRA_PUT], &extra));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_DONE], &done));
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_SHUTDOWN, &shutdown));
  uint64_t left = (tail - extra - done) & POSITION_MASK;
  uint64_t dropped = shutdown >> DSM__QUEUE_DROPPED_SHIFT;
  *count = left > dropped ? left - dropped : 0;
  return DSM_OK;
}

static dsm_status count_locked(dsm_call *call, const dsm_sync *sync, dsm_sync_queue_counts *out) {
  uint64_t head, tail, again, inside, ranked, abandoned, shutdown;
  DSM_TRY(read_ends(call, sync, &head, &tail));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_TAKEN], &out->claimed));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_AGAIN], &again));
  DSM_TRY(dsm__queue_count_reserved(call, sync, &out->reserved, &abandoned));
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_SHUTDOWN, &shutdown));
  DSM_TRY(dsm__queue_length(call, sync, head, tail, &inside));
  DSM_TRY(dsm__ranked_count(call, sync, &ranked));
  out->due_ns = DSM_SYNC_NEVER;
  if (ranked) DSM_TRY(dsm__ranked_earliest(call, sync, &out->due_ns));
  inside += ranked;
  out->waiting = inside + again;
  if (shutdown & DSM__QUEUE_IMMEDIATE) out->waiting = 0;
  if (!dsm__queue_acknowledges(sync)) return count_not_done(call, sync, &out->unfinished);
  uint64_t held = out->claimed - again - out->reserved - abandoned;
  out->unfinished = out->waiting + held;
  return DSM_OK;
}

dsm_status dsm_sync_queue_count(dsm_call *call, const dsm_sync *sync, dsm_sync_queue_counts *out) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = count_locked(call, sync, out);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

static dsm_status done_locked(dsm_call *call, const dsm_sync *sync, uint64_t *left) {
  uint64_t done;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_DONE], &done));
  DSM_TRY(count_not_done(call, sync, left));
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

static dsm_status shut_down_locked(dsm_call *call, const dsm_sync *sync, bool immediate) {
  uint64_t shutdown;
  dsm_sync_queue_counts counts;
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_SHUTDOWN, &shutdown));
  DSM_TRY(count_locked(call, sync, &counts));
  if (immediate) shutdown |= counts.waiting << DSM__QUEUE_DROPPED_SHIFT | DSM__QUEUE_IMMEDIATE;
  dsm_sync_set(call->space, &sync->record->rare_words[DSM__QUEUE_SHUTDOWN], shutdown | 1);
  DSM_CRASH_POINT("sync.queue.shut");
  return DSM_OK;
}

dsm_status dsm_sync_queue_shut_down(dsm_call *call, const dsm_sync *sync, bool immediate) {
  dsm_sync_await_pause(call->space, sync);
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = shut_down_locked(call, sync, immediate);
  dsm_lock_drop(&sync->record->lock);
  dsm_sync_wake(sync, 0, DSM_SYNC_EVERYONE);
  dsm_sync_wake(sync, 1, DSM_SYNC_EVERYONE);
  return status;
}
