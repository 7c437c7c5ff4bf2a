/* Writes and reads the slots of a queue's items. The caller holds the queue's lock, and commits. */
#include "sync_queue_chain.h"

#include <stddef.h>
#include <string.h>

#include "../base/hash.h"

#define SLOT_POSITION_MASK ((1ull << 28) - 1)
#define CHECK_SEED 0x51554555ull
#define CAPACITY(bits) ((1u << (bits)) - (uint32_t)offsetof(dsm_sync_slot_shm, bytes))

_Static_assert(DSM_SYNC_SLOT_BYTES < DSM_SYNC_CONTINUED, "the length fits eight bits");
_Static_assert(DSM_SYNC_REFERENCE_BYTES <= CAPACITY(DSM__QUEUE_NARROW_BITS), "one slot");
_Static_assert(sizeof(dsm_sync_slot_shm) == 1u << DSM__QUEUE_WIDE_BITS, "a wide slot is complete");
_Static_assert(DSM_SYNC_ITEM_BYTES / CAPACITY(DSM__QUEUE_NARROW_BITS) < DSM_SYNC_BLOCK_BYTES >>
                   DSM__QUEUE_NARROW_BITS,
               "an item spans at most two blocks");

static uint64_t after(uint64_t position) {
  return (position + 1) & DSM_SEAL_VALUE_MASK;
}

static dsm_sync_slot_shm *slot_after(dsm_sync_slot_shm *slot, unsigned bits) {
  return (dsm_sync_slot_shm *)(void *)((uint8_t *)slot + (1u << bits));
}

static bool starts_block(uint64_t position, unsigned bits) {
  return (position & (dsm__queue_block_slots(bits) - 1)) == 0;
}

static uint64_t check_of(const dsm_sync *sync, uint64_t position, const void *bytes,
                         uint64_t length) {
  return dsm_hash64(bytes, length, CHECK_SEED + ((uint64_t)sync->index << 44) + position);
}

void dsm__queue_slot_write(const dsm_space *space, const dsm_sync *sync, dsm_sync_slot_shm *slot,
                           uint64_t position, uint8_t codec, const void *bytes, uint32_t size,
                           bool continued) {
  memcpy(slot->bytes, bytes, size);
  dsm_store_relaxed_u64(&slot->check, check_of(sync, position, bytes, size));
  dsm_sync_set(space, &slot->head,
               (uint64_t)(continued ? DSM_SYNC_CONTINUED : size) << 36 | (uint64_t)codec << 28 |
                   (position & SLOT_POSITION_MASK));
}

dsm_status dsm__queue_item_write(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                                 uint8_t codec, const void *bytes, uint32_t length, uint64_t *end) {
  dsm_sync_slot_shm *slot;
  DSM_TRY(dsm__queue_last(call, sync, head, tail, &slot));
  unsigned bits = dsm__queue_slot_bits(call->space, sync);
  for (const uint8_t *source = bytes;; source += CAPACITY(bits)) {
    bool continued = length > CAPACITY(bits);
    uint32_t size = continued ? CAPACITY(bits) : length;
    dsm__queue_slot_write(call->space, sync, slot, tail, codec, source, size, continued);
    *end = tail = after(tail);
    if (!continued) return DSM_OK;
    length -= size;
    codec = DSM_SYNC_CONTINUATION;
    slot = slot_after(slot, bits);
    if (starts_block(tail, bits)) DSM_TRY(dsm__queue_beyond_last(call, sync, head, tail, &slot));
  }
}

/* Appends the bytes of the slot to `out`, which must have space for them. */
static dsm_status append_slot(dsm_call *call, const dsm_sync *sync, const dsm_sync_slot_shm *slot,
                              uint64_t position, unsigned bits, dsm_sync_item *out, uint8_t *codec,
                              bool *continued) {
  uint64_t head;
  DSM_TRY(dsm__queue_read(call, sync, &slot->head, &head));
  *continued = head >> 36 == DSM_SYNC_CONTINUED;
  *codec = (uint8_t)(head >> 28);
  uint64_t size = *continued ? CAPACITY(bits) : head >> 36;
  if (size > CAPACITY(bits) || size > DSM_SYNC_ITEM_BYTES - out->length ||
      (head & SLOT_POSITION_MASK) != (position & SLOT_POSITION_MASK))
    return dsm_sync_fail_corrupt(call, sync, "the header of a queue item is corrupt");
  uint8_t *target = out->bytes + out->length;
  memcpy(target, slot->bytes, size);
  if (check_of(sync, position, target, size) != dsm_load_relaxed_u64(&slot->check))
    return dsm_sync_fail_corrupt(call, sync, "checksum mismatch in a queue item");
  out->length += (uint32_t)size;
  return DSM_OK;
}

dsm_status dsm__queue_slot_read(dsm_call *call, const dsm_sync *sync, const dsm_sync_slot_shm *slot,
                                uint64_t position, dsm_sync_item *out) {
  bool continued;
  out->length = 0;
  out->position = position;
  unsigned bits = dsm__queue_slot_bits(call->space, sync);
  return append_slot(call, sync, slot, position, bits, out, &out->codec, &continued);
}

dsm_status dsm__queue_item_peek(dsm_call *call, const dsm_sync *sync, uint64_t tail,
                                uint64_t *position, uint32_t *block, dsm_sync_item *out) {
  dsm_sync_slot_shm *slot;
  uint8_t codec;
  out->length = 0;
  out->position = *position;
  unsigned bits = dsm__queue_slot_bits(call->space, sync);
  for (bool continued = true; continued; *position = after(*position)) {
    if (*position == tail)
      return dsm_sync_fail_corrupt(call, sync, "the last part of a queue item is missing");
    DSM_TRY(dsm__queue_following(call, sync, *position, block, &slot));
    DSM_TRY(append_slot(call, sync, slot, *position, bits, out, out->length ? &codec : &out->codec,
                        &continued));
  }
  return DSM_OK;
}

static bool is_continuation(const dsm_space *space, const dsm_sync_slot_shm *slot) {
  bool ok;
  uint64_t head = dsm_sync_get(space, &slot->head, &ok);
  return ok && (uint8_t)(head >> 28) == DSM_SYNC_CONTINUATION;
}

/* Moves to the slot of `position` from the one before it. */
static dsm_status step(dsm_call *call, const dsm_sync *sync, uint64_t position, unsigned bits,
                       dsm_sync_slot_shm **slot) {
  uint32_t block = 0;
  if (starts_block(position, bits)) return dsm__queue_following(call, sync, position, &block, slot);
  *slot = slot_after(*slot, bits);
  return DSM_OK;
}

dsm_status dsm__queue_item_read(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                                dsm_sync_item *out, uint64_t *end) {
  dsm_sync_slot_shm *slot;
  bool continued = false;
  uint8_t codec;
  *end = head;
  DSM_TRY(dsm__queue_first(call, sync, head, &slot));
  out->length = 0;
  out->position = head;
  unsigned bits = dsm__queue_slot_bits(call->space, sync);
  dsm_status status = append_slot(call, sync, slot, head, bits, out, &out->codec, &continued);
  if (status == DSM_OK && out->codec == DSM_SYNC_CONTINUATION)
    status = dsm_sync_fail_corrupt(call, sync, "the first part of a queue item is missing");
  uint64_t position = after(head);
  for (uint32_t seen = CAPACITY(bits); seen < DSM_SYNC_ITEM_BYTES && position != tail;
       seen += CAPACITY(bits)) {
    if (status == DSM_OK && !continued) break;
    DSM_TRY(step(call, sync, position, bits, &slot));
    if (status == DSM_OK)
      status = append_slot(call, sync, slot, position, bits, out, &codec, &continued);
    else if (!is_continuation(call->space, slot)) /* the rest of a corrupted item is skipped */
      break;
    position = after(position);
  }
  *end = position;
  return status == DSM_OK && continued
             ? dsm_sync_fail_corrupt(call, sync, "the last part of a queue item is missing")
             : status;
}

dsm_status dsm__queue_count_continuations(dsm_call *call, const dsm_sync *sync, uint64_t head,
                                          uint64_t tail, uint64_t *count) {
  dsm_sync_slot_shm *slot;
  uint32_t block = 0;
  for (*count = 0; head != tail; head = after(head)) {
    DSM_TRY(dsm__queue_following(call, sync, head, &block, &slot));
    *count += is_continuation(call->space, slot);
  }
  return DSM_OK;
}
