/* Stores and deletes the messages of channels. */
#include "channel.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../object/write.h"
#include "../sync/sync_limit.h"
#include "../sync/sync_names.h"

#define BATCH 256u       /* messages deleted per hold of the lock */
#define DROPS_PER_PUT 4u /* more than one, to catch up after a stripe was busy */

static dsm_status read_word(dsm_call *call, const dsm_sync *sync, unsigned word, uint64_t *value) {
  return dsm_sync_read(call, sync, &sync->record->words[word], "the channel's state is corrupt",
                       value);
}

static void set_word(const dsm_space *space, const dsm_sync *sync, unsigned word, uint64_t value) {
  dsm_sync_set(space, &sync->record->words[word], value);
}

static dsm_key key_of(const dsm_space *space, const dsm_sync *sync, const dsm_channel_key *bytes) {
  uint16_t region = (uint16_t)sync->settings[DSM_SYNC_CHANNEL_REGION];
  return (dsm_key){.bytes = bytes,
                   .length = sizeof *bytes,
                   .kind = DSM_KEY_BYTES,
                   .region = region,
                   .hash = dsm_key_hash(space, bytes, sizeof *bytes, DSM_KEY_BYTES, region)};
}

static dsm_condition condition_of(const dsm_sync *sync) {
  return (dsm_condition){(uint32_t)sync->settings[DSM_SYNC_CHANNEL_REPLICAS], DSM_ANY_VERSION};
}

/* Succeeds also if the message is absent or was lost with a node. */
static dsm_status delete_message(dsm_call *call, const dsm_sync *sync, uint64_t number) {
  uint64_t version;
  dsm_channel_key bytes = {sync->index, number};
  dsm_key key = key_of(call->space, sync, &bytes);
  dsm_status status = dsm_delete(call, &key, condition_of(sync), &version);
  return status == DSM_NOT_FOUND || status == DSM_NO_REPLICAS ? DSM_OK : status;
}

/* Deletes at most `most` committed messages up to `number`. DSM_RETRY if some remain. */
static dsm_status drop_locked(dsm_call *call, const dsm_sync *sync, uint64_t number,
                              uint32_t most) {
  uint64_t dropped;
  DSM_TRY(read_word(call, sync, DSM_SYNC_CHANNEL_DROPPED, &dropped));
  for (; dropped < number; most--) {
    if (most == 0) return DSM_RETRY;
    DSM_TRY(delete_message(call, sync, ++dropped));
    DSM_CRASH_POINT("channel.deleted");
    set_word(call->space, sync, DSM_SYNC_CHANNEL_DROPPED, dropped);
  }
  return DSM_OK;
}

static dsm_status put_locked(dsm_call *call, const dsm_sync *sync, const dsm_value *value,
                             uint64_t *number) {
  uint64_t last, history, version;
  DSM_TRY(read_word(call, sync, DSM_SYNC_CHANNEL_LAST, &last));
  DSM_TRY(dsm_sync_limit(call, sync, &history));
  *number = last + 1;
  dsm_channel_key bytes = {sync->index, *number};
  dsm_key key = key_of(call->space, sync, &bytes);
  set_word(call->space, sync, DSM_SYNC_CHANNEL_STARTED, *number);
  DSM_TRY(dsm_put(call, &key, value, condition_of(sync), &version));
  DSM_CRASH_POINT("channel.stored");
  set_word(call->space, sync, DSM_SYNC_CHANNEL_LAST, *number);
  DSM_CRASH_POINT("channel.committed");
  if (*number <= history) return DSM_OK;
  dsm_call own = dsm_call_make(call->space, 0);
  drop_locked(&own, sync, *number - history, DROPS_PER_PUT); /* a later put repeats a failed one */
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
  DSM_TRY(read_word(call, sync, DSM_SYNC_CHANNEL_DROPPED, &dropped));
  DSM_TRY(read_word(call, sync, DSM_SYNC_CHANNEL_LAST, &out->last));
  DSM_TRY(dsm_sync_limit(call, sync, &history));
  out->oldest = 1 + (out->last > dropped + history ? out->last - history : dropped);
  return DSM_OK;
}

static dsm_status trim_locked(dsm_call *call, const dsm_sync *sync, uint64_t number) {
  uint64_t last, started;
  DSM_TRY(read_word(call, sync, DSM_SYNC_CHANNEL_LAST, &last));
  DSM_TRY(read_word(call, sync, DSM_SYNC_CHANNEL_STARTED, &started));
  if (started != last) {
    DSM_TRY(delete_message(call, sync, started));
    set_word(call->space, sync, DSM_SYNC_CHANNEL_STARTED, last);
  }
  return drop_locked(call, sync, number < last ? number : last, BATCH);
}

dsm_status dsm_channel_trim(dsm_call *call, const dsm_sync *sync, uint64_t number) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = trim_locked(call, sync, number);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

dsm_status dsm_channel_remove(dsm_call *call, const dsm_sync *sync, uint64_t number) {
  dsm_channel_span span;
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = dsm_channel_read_span(call, sync, &span);
  if (status == DSM_OK && (number != span.oldest || number > span.last)) status = DSM_NOT_FOUND;
  if (status == DSM_OK) status = drop_locked(call, sync, number, UINT32_MAX);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

dsm_status dsm_channel_ttl(dsm_call *call, const dsm_sync *sync, uint64_t *ttl_ms) {
  return read_word(call, sync, DSM_SYNC_CHANNEL_TTL, ttl_ms);
}

void dsm_channel_ttl_set(const dsm_space *space, const dsm_sync *sync, uint64_t ttl_ms) {
  set_word(space, sync, DSM_SYNC_CHANNEL_TTL, ttl_ms);
}

/* Deletes one batch of an abandoned channel. The check is repeated under the lock, because the
 * record may have been given to a new channel with the same name and checksum. */
static dsm_status free_batch(dsm_call *call, uint32_t index) {
  dsm_sync sync;
  DSM_TRY(dsm_sync_at(call, index, &sync));
  DSM_TRY(dsm_sync_take(call, &sync));
  dsm_status status = dsm_sync_channel_abandoned(call->space, index)
                          ? trim_locked(call, &sync, UINT64_MAX)
                          : DSM_NOT_FOUND;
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
