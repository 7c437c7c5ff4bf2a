/* Stores and deletes single messages and packs, and counts their bytes. */
#include "messages.h"

#include "../base/crash.h"
#include "../base/sizes.h"
#include "../object/read.h"
#include "../object/write.h"

#define CODEC_BYTES 6u /* of the bindings, which read a pack as a bytes object */
#define LAST_SLOT (DSM_PACK_MESSAGES - 1)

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

/* ---- the count of bytes ---- */

static void change_count(const dsm_space *space, const dsm_sync *sync, unsigned word,
                         uint64_t added, uint64_t removed) {
  uint64_t sum = dsm_sync_channel_far(space, sync->record, word) + added;
  dsm_sync_channel_far_set(space, sync->record, word, sum - dsm_min(sum, removed));
}

/* Records that the object of a message has changed its size. */
static void count_bytes(const dsm_space *space, const dsm_sync *sync, uint64_t number,
                        uint64_t added, uint64_t removed) {
  if (added == removed) return;
  change_count(space, sync, DSM_SYNC_CHANNEL_BYTES, added, removed);
  DSM_CRASH_POINT("channel.counted");
  if (number > dsm_sync_channel_far(space, sync->record, DSM_SYNC_CHANNEL_MARK))
    change_count(space, sync, DSM_SYNC_CHANNEL_NEWER, added, removed);
}

/* The new mark is the end of a pack, so that no object has messages on both of its sides. */
static void renew_count(const dsm_space *space, const dsm_sync *sync, uint64_t dropped,
                        uint64_t last) {
  if (dropped == last) {
    dsm_sync_channel_far_set(space, sync->record, DSM_SYNC_CHANNEL_NEWER, 0);
  } else if (dropped < dsm_sync_channel_far(space, sync->record, DSM_SYNC_CHANNEL_MARK)) {
    return;
  }
  dsm_sync_channel_far_set(space, sync->record, DSM_SYNC_CHANNEL_BYTES,
                           dsm_sync_channel_far(space, sync->record, DSM_SYNC_CHANNEL_NEWER));
  dsm_sync_channel_far_set(space, sync->record, DSM_SYNC_CHANNEL_MARK, last | LAST_SLOT);
  DSM_CRASH_POINT("channel.marked");
  dsm_sync_channel_far_set(space, sync->record, DSM_SYNC_CHANNEL_NEWER, 0);
}

/* ---- objects ---- */

static dsm_status put_object(dsm_call *call, const dsm_sync *sync, uint64_t key_number,
                             const dsm_value *value) {
  uint64_t version;
  dsm_channel_key bytes = {sync->index, key_number};
  dsm_key key = key_of(call->space, sync, &bytes);
  return dsm_put(call, &key, value, condition_of(sync), &version);
}

/* Succeeds also if the object is absent or was lost with a node, and sets *size to its counted
 * bytes. Unless `is_settled`, a killed writer may have left a put that shows only under the
 * stripe's lock. */
static dsm_status delete_object(dsm_call *call, const dsm_sync *sync, uint64_t key_number,
                                bool is_settled, uint64_t *size) {
  uint64_t version;
  dsm_read read;
  dsm_channel_key bytes = {sync->index, key_number};
  dsm_key key = key_of(call->space, sync, &bytes);
  dsm_status status = dsm_read_begin(call, &key, &read);
  *size = status == DSM_OK ? read.header.value_bytes + DSM_CHANNEL_OVERHEAD_BYTES : 0;
  if (status != DSM_NOT_FOUND || !is_settled)
    status = dsm_delete(call, &key, condition_of(sync), &version);
  return status == DSM_NOT_FOUND || status == DSM_NO_REPLICAS ? DSM_OK : status;
}

/* ---- packs ---- */

/* Stores the tail's pack as an object, and starts the pack of this message if that is possible. */
static dsm_status start_pack(dsm_call *call, const dsm_sync *sync, uint64_t number) {
  uint8_t bytes[DSM_PACK_BYTES_MAX];
  uint64_t full = dsm__tail_pack(call->space, sync);
  dsm_part part = {bytes, dsm_tail_copy(call->space, sync, full, bytes)};
  dsm_value value = {&part, 1, CODEC_BYTES, part.length};
  if (part.length) DSM_TRY(put_object(call, sync, DSM_PACK_FLAG | full, &value));
  DSM_CRASH_POINT("channel.packed");
  if (dsm__tail_start(call, sync, dsm_pack_of(number)))
    count_bytes(call->space, sync, number, sizeof(dsm_pack_head_shm) + DSM_CHANNEL_OVERHEAD_BYTES,
                0);
  return DSM_OK;
}

/* After a kill, the pack may be both an object and in the tail. */
static dsm_status delete_pack(dsm_call *call, const dsm_sync *sync, uint64_t number) {
  uint8_t bytes[DSM_PACK_BYTES_MAX];
  uint64_t pack = dsm_pack_of(number), size;
  DSM_TRY(delete_object(call, sync, DSM_PACK_FLAG | pack, false, &size));
  if (dsm__tail_pack(call->space, sync) == pack) {
    size = dsm_tail_copy(call->space, sync, pack, bytes) + DSM_CHANNEL_OVERHEAD_BYTES;
    dsm__tail_start(call, sync, 0);
  }
  count_bytes(call->space, sync, number, 0, size);
  return DSM_OK;
}

/* ---- messages ---- */

/* A channel looks for a block only once per pack, because that is slow when none is free. */
static bool can_pack(const dsm_space *space, const dsm_sync *sync, uint64_t number) {
  return dsm_sync_channel_far(space, sync->record, DSM_SYNC_CHANNEL_BLOCK) ||
         number % DSM_PACK_MESSAGES == 0;
}

dsm_status dsm__message_store(dsm_call *call, const dsm_sync *sync, uint64_t number,
                              const dsm_value *value, bool may_pack) {
  const dsm_space *space = call->space;
  uint64_t pack = dsm_pack_of(number), size = value->length;
  bool packs =
      may_pack && pack && size <= DSM_PACK_MESSAGE_BYTES_MAX && can_pack(space, sync, number);
  if (packs && dsm__tail_pack(space, sync) != pack) DSM_TRY(start_pack(call, sync, number));
  if (!packs || !dsm__tail_append(space, sync, number, value)) {
    DSM_TRY(put_object(call, sync, number, value));
    size += DSM_CHANNEL_OVERHEAD_BYTES;
  }
  count_bytes(space, sync, number, size, 0);
  return DSM_OK;
}

dsm_status dsm__message_drop(dsm_call *call, const dsm_sync *sync, uint64_t number, uint64_t last) {
  uint64_t size;
  DSM_TRY(delete_object(call, sync, number, true, &size));
  count_bytes(call->space, sync, number, 0, size);
  if (dsm_sync_channel_far(call->space, sync->record, DSM_SYNC_CHANNEL_BLOCK) &&
      dsm_pack_of(number) && (number % DSM_PACK_MESSAGES == LAST_SLOT || number == last))
    DSM_TRY(delete_pack(call, sync, number));
  renew_count(call->space, sync, number, last);
  return DSM_OK;
}

dsm_status dsm__message_discard(dsm_call *call, const dsm_sync *sync, uint64_t number) {
  uint64_t size;
  dsm__tail_discard(call->space, sync, number);
  DSM_TRY(delete_object(call, sync, number, false, &size));
  count_bytes(call->space, sync, number, 0, size);
  return DSM_OK;
}
