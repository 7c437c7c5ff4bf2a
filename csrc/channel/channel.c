/* Commits and drops the messages of channels, and frees abandoned channels. */
#include "channel.h"

#include "../base/crash.h"
#include "../base/sizes.h"
#include "../mem/lock.h"
#include "../sync/sync_limit.h"
#include "../sync/sync_names.h"

#define BATCH 256u                      /* messages deleted per hold of the lock */
#define PACKED_BOUND_MIN (64 * DSM_KIB) /* a pack would be too coarse a unit for a lower bound */

static void set_word(const dsm_space *space, const dsm_sync *sync, unsigned word, uint64_t value) {
  dsm_sync_set(space, &sync->record->words[word], value);
}

/* Deletes the committed messages up to `number`, and then all but the newest while they exceed
 * `bytes`. DSM_RETRY if that takes more than `most` deletions. */
static dsm_status drop_locked(dsm_call *call, const dsm_sync *sync, uint64_t number, uint64_t bytes,
                              uint64_t most) {
  uint64_t dropped, last;
  DSM_TRY(dsm__channel_read(call, sync, DSM_SYNC_CHANNEL_DROPPED, &dropped));
  DSM_TRY(dsm__channel_read(call, sync, DSM_SYNC_CHANNEL_LAST, &last));
  while (dropped < dsm_min(number, last) ||
         (dropped + 1 < last && dsm__channel_bytes(call->space, sync->record) > bytes)) {
    if (most-- == 0) return DSM_RETRY;
    DSM_TRY(dsm__message_drop(call, sync, ++dropped, last));
    DSM_CRASH_POINT("channel.deleted");
    set_word(call->space, sync, DSM_SYNC_CHANNEL_DROPPED, dropped);
  }
  return DSM_OK;
}

/* Deletes the message of a put that failed or was killed. Sets *last. */
static dsm_status discard_uncommitted(dsm_call *call, const dsm_sync *sync, uint64_t *last) {
  uint64_t started;
  DSM_TRY(dsm__channel_read(call, sync, DSM_SYNC_CHANNEL_LAST, last));
  DSM_TRY(dsm__channel_read(call, sync, DSM_SYNC_CHANNEL_STARTED, &started));
  if (DSM_LIKELY(started == *last)) return DSM_OK;
  DSM_TRY(dsm__message_discard(call, sync, *last + 1));
  DSM_CRASH_POINT("channel.discarded");
  set_word(call->space, sync, DSM_SYNC_CHANNEL_STARTED, *last);
  return DSM_OK;
}

static dsm_status put_locked(dsm_call *call, const dsm_sync *sync, const dsm_value *value,
                             uint64_t *number) {
  uint64_t last, history, bound;
  DSM_TRY(discard_uncommitted(call, sync, &last));
  DSM_TRY(dsm_sync_limit(call, sync, &history));
  DSM_TRY(dsm_channel_bound(call, sync, &bound));
  if (bound == DSM_SYNC_CHANNEL_SHARED) bound = UINT64_MAX;
  *number = last + 1;
  bool may_pack = bound != DSM_SYNC_CHANNEL_UNMANAGED && bound >= PACKED_BOUND_MIN &&
                  dsm_min(*number, history) >= DSM_PACK_RETAINED_MIN;
  set_word(call->space, sync, DSM_SYNC_CHANNEL_STARTED, *number);
  DSM_TRY(dsm__message_store(call, sync, *number, value, may_pack));
  DSM_CRASH_POINT("channel.stored");
  set_word(call->space, sync, DSM_SYNC_CHANNEL_LAST, *number);
  DSM_CRASH_POINT("channel.committed");
  /* A later put repeats a failed drop. A message displaces at most a pack for each header. */
  dsm_call own = dsm_call_make(call->space, 0);
  uint64_t displaced = DSM_PACK_MESSAGES * (2 + value->length / DSM_CHANNEL_OVERHEAD_BYTES);
  drop_locked(&own, sync, *number - dsm_min(*number, history), bound, displaced);
  return DSM_OK;
}

dsm_status dsm_channel_put(dsm_call *call, const dsm_sync *sync, const dsm_value *value,
                           uint64_t *number) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = put_locked(call, sync, value, number);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK) dsm_sync_wake(sync, 0, DSM_SYNC_EVERYONE);
  return status;
}

dsm_status dsm_channel_read_span(dsm_call *call, const dsm_sync *sync, dsm_channel_span *out) {
  uint64_t dropped, history;
  DSM_TRY(dsm__channel_read(call, sync, DSM_SYNC_CHANNEL_DROPPED, &dropped));
  DSM_TRY(dsm__channel_read(call, sync, DSM_SYNC_CHANNEL_LAST, &out->last));
  DSM_TRY(dsm_sync_limit(call, sync, &history));
  out->oldest = 1 + (out->last > dropped + history ? out->last - history : dropped);
  return DSM_OK;
}

static dsm_status trim_locked(dsm_call *call, const dsm_sync *sync, uint64_t number,
                              uint64_t bytes) {
  uint64_t last;
  DSM_TRY(discard_uncommitted(call, sync, &last));
  return drop_locked(call, sync, number, bytes, BATCH);
}

dsm_status dsm_channel_trim(dsm_call *call, const dsm_sync *sync, uint64_t number, uint64_t bytes) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = trim_locked(call, sync, number, bytes);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

dsm_status dsm_channel_remove(dsm_call *call, const dsm_sync *sync, uint64_t number) {
  dsm_channel_span span;
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = dsm_channel_read_span(call, sync, &span);
  if (status == DSM_OK && (number != span.oldest || number > span.last)) status = DSM_NOT_FOUND;
  if (status == DSM_OK) status = drop_locked(call, sync, number, UINT64_MAX, UINT64_MAX);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

dsm_status dsm_channel_ttl(dsm_call *call, const dsm_sync *sync, uint64_t *ttl_ms) {
  return dsm__channel_read(call, sync, DSM_SYNC_CHANNEL_TTL, ttl_ms);
}

void dsm_channel_ttl_set(const dsm_space *space, const dsm_sync *sync, uint64_t ttl_ms) {
  set_word(space, sync, DSM_SYNC_CHANNEL_TTL, ttl_ms);
}

dsm_status dsm_channel_bound(dsm_call *call, const dsm_sync *sync, uint64_t *bytes) {
  return dsm__channel_read(call, sync, DSM_SYNC_CHANNEL_MAX_BYTES, bytes);
}

void dsm_channel_bound_set(const dsm_space *space, const dsm_sync *sync, uint64_t bytes) {
  set_word(space, sync, DSM_SYNC_CHANNEL_MAX_BYTES, bytes);
}

/* Deletes one batch of an abandoned channel. The check is repeated under the lock, because the
 * record may have been given to a new channel with the same name and checksum. */
static dsm_status free_batch(dsm_call *call, uint32_t index) {
  dsm_sync sync;
  DSM_TRY(dsm_sync_at(call, index, &sync));
  DSM_TRY(dsm_sync_take(call, &sync));
  dsm_status status = dsm_sync_channel_abandoned(call->space, index)
                          ? trim_locked(call, &sync, UINT64_MAX, 0)
                          : DSM_NOT_FOUND;
  if (status == DSM_OK) dsm__tail_free(call, &sync);
  dsm_lock_drop(&sync.record->lock);
  return status;
}

bool dsm_channels_sweep(dsm_space *space, uint32_t *cursor, uint32_t records, uint32_t batches) {
  uint32_t count;
  dsm_call call = dsm_call_make(space, 0);
  if (dsm_sync_count(&call, &count) != DSM_OK) return false;
  for (uint32_t step = 0; step < records && step < count; step++, ++*cursor) {
    uint32_t index = *cursor %= count;
    if (dsm_sync_channel_expired(space, index)) dsm_sync_expire(&call, index);
    if (!dsm_sync_channel_abandoned(space, index)) continue;
    do {
      if (batches-- == 0) return true;
    } while (free_batch(&call, index) == DSM_RETRY);
    dsm_sync_release_deleted(&call, index);
  }
  return false;
}
