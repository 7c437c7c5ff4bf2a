/* Appends to the tail of a channel, copies it, and finds the messages of a pack. */
#include "tail.h"

#include <string.h>

#include "../base/crash.h"
#include "../base/hash.h"
#include "../sync/sync_block.h"

#define HEAD_BYTES sizeof(dsm_pack_head_shm)

static uint32_t checksum(const uint8_t *bytes, uint64_t length, uint8_t codec, uint64_t number) {
  return (uint32_t)dsm_hash64(bytes, length, number << 8 | codec);
}

static uint64_t offset_of(const uint8_t *lengths, unsigned slot) {
  uint64_t offset = HEAD_BYTES;
  for (unsigned i = 0; i < slot; i++) offset += lengths[i];
  return offset;
}

uint8_t dsm_pack_find(const uint8_t *pack, uint64_t length, uint64_t number, dsm_part *out) {
  uint32_t check;
  unsigned slot = number % DSM_PACK_MESSAGES;
  if (length < HEAD_BYTES) return 0;
  uint8_t codec = pack[offsetof(dsm_pack_head_shm, codecs) + slot];
  uint64_t offset = offset_of(pack, slot);
  if (!codec || offset + pack[slot] > length) return 0;
  *out = (dsm_part){pack + offset, pack[slot]};
  memcpy(&check, pack + offsetof(dsm_pack_head_shm, checks) + slot * sizeof check, sizeof check);
  return check == checksum(pack + offset, pack[slot], codec, number) ? codec : 0;
}

/* NULL if the channel has no block. */
static dsm_pack_head_shm *find_block(const dsm_space *space, const dsm_sync *sync) {
  uint32_t block = (uint32_t)dsm_sync_channel_far(space, sync->record, DSM_SYNC_CHANNEL_BLOCK);
  return dsm_sync_block_ours(space, sync, block) ? (void *)dsm_sync_block(space, block) : NULL;
}

uint64_t dsm__tail_pack(const dsm_space *space, const dsm_sync *sync) {
  return dsm_sync_channel_far(space, sync->record, DSM_SYNC_CHANNEL_TAIL);
}

uint64_t dsm_tail_copy(const dsm_space *space, const dsm_sync *sync, uint64_t pack, uint8_t *out) {
  if (!pack || dsm__tail_pack(space, sync) != pack) return 0;
  const uint8_t *block = (const uint8_t *)find_block(space, sync);
  if (!block) return 0;
  dsm_copy_out(out, block, HEAD_BYTES);
  uint64_t length = offset_of(out, DSM_PACK_MESSAGES);
  if (length > DSM_PACK_BYTES_MAX) length = DSM_PACK_BYTES_MAX;
  dsm_copy_out(out + HEAD_BYTES, block + HEAD_BYTES, length - HEAD_BYTES);
  dsm_fence_acquire();
  return dsm__tail_pack(space, sync) == pack ? length : 0;
}

/* Frees the block of the latest note, if the channel owns it. That is its only block. */
static void drop_noted_block(const dsm_space *space, const dsm_sync *sync) {
  uint64_t note = dsm_sync_channel_far(space, sync->record, DSM_SYNC_CHANNEL_NOTE);
  uint32_t block = (uint32_t)(note / dsm_sync_note_make(1, 0));
  if (dsm_sync_block_ours(space, sync, block)) dsm_sync_block_drop(space, sync, block);
  DSM_CRASH_POINT("channel.block.dropped");
  dsm_sync_channel_far_set(space, sync->record, DSM_SYNC_CHANNEL_NOTE, 0);
}

static dsm_pack_head_shm *take_block(dsm_call *call, const dsm_sync *sync) {
  uint32_t block, count = 1;
  dsm_call own = dsm_call_make(call->space, 0);
  drop_noted_block(own.space, sync); /* a killed writer may have taken one */
  if (dsm_sync_blocks_take(&own, sync, &sync->record->far_words[DSM_SYNC_CHANNEL_NOTE], &block,
                           &count) != DSM_OK)
    return NULL;
  dsm_sync_channel_far_set(own.space, sync->record, DSM_SYNC_CHANNEL_BLOCK, block);
  return find_block(own.space, sync);
}

bool dsm__tail_start(dsm_call *call, const dsm_sync *sync, uint64_t pack) {
  static const dsm_pack_head_shm empty;
  dsm_sync_channel_far_set(call->space, sync->record, DSM_SYNC_CHANNEL_TAIL, 0);
  if (!pack) return true;
  dsm_pack_head_shm *head = find_block(call->space, sync);
  if (!head && !(head = take_block(call, sync))) return false;
  dsm_fence_release();
  dsm_copy_in(head, &empty, sizeof empty);
  DSM_CRASH_POINT("channel.tail.cleared");
  dsm_sync_channel_far_set(call->space, sync->record, DSM_SYNC_CHANNEL_TAIL, pack);
  return true;
}

bool dsm__tail_append(const dsm_space *space, const dsm_sync *sync, uint64_t number,
                      const dsm_value *value) {
  uint8_t bytes[DSM_PACK_MESSAGE_BYTES_MAX], length = 0;
  unsigned slot = number % DSM_PACK_MESSAGES;
  dsm_pack_head_shm *head = find_block(space, sync);
  uint64_t offset = head ? offset_of(head->lengths, slot) : DSM_PACK_BYTES_MAX + 1;
  if (offset + value->length > DSM_PACK_BYTES_MAX) return false;
  for (uint32_t i = 0; i < value->part_count; length += (uint8_t)value->parts[i++].length)
    if (value->parts[i].length)
      memcpy(bytes + length, value->parts[i].bytes, value->parts[i].length);
  uint32_t check = checksum(bytes, length, value->codec, number);
  dsm_copy_in((uint8_t *)head + offset, bytes, length);
  dsm_copy_in(&head->lengths[slot], &length, 1);
  DSM_CRASH_POINT("channel.tail.appending");
  dsm_copy_in(&head->codecs[slot], &value->codec, 1);
  dsm_copy_in(&head->checks[slot], &check, sizeof check);
  return true;
}

void dsm__tail_discard(const dsm_space *space, const dsm_sync *sync, uint64_t number) {
  const uint8_t zero = 0;
  dsm_pack_head_shm *head = find_block(space, sync);
  if (!head || dsm__tail_pack(space, sync) != dsm_pack_of(number)) return;
  dsm_copy_in(&head->codecs[number % DSM_PACK_MESSAGES], &zero, 1);
  dsm_copy_in(&head->lengths[number % DSM_PACK_MESSAGES], &zero, 1);
}

void dsm__tail_free(dsm_call *call, const dsm_sync *sync) {
  dsm_sync_channel_far_set(call->space, sync->record, DSM_SYNC_CHANNEL_BLOCK, 0);
  drop_noted_block(call->space, sync);
}
