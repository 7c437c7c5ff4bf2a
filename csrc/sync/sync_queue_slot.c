/* Writing and reading a queue's slots. */
#include "sync_queue_chain.h"

#include <string.h>

#include "../base/hash.h"

#define SLOT_POSITION_MASK ((1ull << 28) - 1)
#define CHECK_SEED 0x51554555ull

static uint64_t check_of(const dsm_sync *sync, uint64_t position, const void *bytes,
                         uint64_t length) {
  return dsm_hash64(bytes, length, CHECK_SEED + ((uint64_t)sync->index << 44) + position);
}

void dsm__queue_slot_write(const dsm_space *space, const dsm_sync *sync, dsm_sync_slot_shm *slot,
                           uint64_t position, uint8_t codec, const void *bytes, uint32_t length) {
  memcpy(slot->bytes, bytes, length);
  dsm_store_relaxed_u64(&slot->check, check_of(sync, position, bytes, length));
  dsm_sync_set(space, &slot->head,
               (uint64_t)length << 36 | (uint64_t)codec << 28 | (position & SLOT_POSITION_MASK));
}

dsm_status dsm__queue_slot_read(dsm_call *call, const dsm_sync *sync, const dsm_sync_slot_shm *slot,
                                uint64_t position, dsm_sync_item *out) {
  uint64_t head;
  DSM_TRY(dsm__queue_read(call, sync, &slot->head, &head));
  uint64_t length = head >> 36;
  if (length > DSM_SYNC_ITEM_BYTES ||
      (head & SLOT_POSITION_MASK) != (position & SLOT_POSITION_MASK))
    return dsm_sync_damaged(call, sync, "item of a queue");
  memcpy(out->bytes, slot->bytes, length);
  if (check_of(sync, position, out->bytes, length) != dsm_load_relaxed_u64(&slot->check))
    return dsm_sync_damaged(call, sync, "bytes of an item of a queue");
  out->length = (uint8_t)length;
  out->codec = (uint8_t)(head >> 28);
  out->position = position;
  return DSM_OK;
}
