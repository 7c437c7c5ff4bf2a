/* Copies counters, atomic arrays and queues into an image, and puts saved items back. */
#include "sync_image.h"

#include <stdlib.h>
#include <string.h>

#include "sync_event.h"
#include "sync_limit.h"
#include "sync_names.h"
#include "sync_queue_chain.h"
#include "sync_record.h"

#define SLICE_ITEMS 256u /* copied per hold of a queue's lock, at first */
#define CLAIM_STATE_MASK 3u

static uint64_t distance(uint64_t from, uint64_t to) {
  return (to - from) & DSM_SEAL_VALUE_MASK;
}

static dsm_status reserve(dsm_call *call, dsm_image_part *part, uint64_t bytes) {
  if (part->capacity - part->used >= bytes) return DSM_OK;
  uint64_t capacity = 2 * part->used + bytes + DSM_PAGE_BYTES;
  uint8_t *larger = realloc(part->bytes, capacity);
  if (!larger)
    return dsm_fail(call, DSM_OS, "no memory for the checkpoint's copy of queues and counters", -1,
                    -1, capacity, 0);
  part->bytes = larger;
  part->capacity = capacity;
  return DSM_OK;
}

static dsm_status append(dsm_call *call, dsm_image_part *part, const void *bytes, uint64_t length) {
  DSM_TRY(reserve(call, part, length));
  memcpy(part->bytes + part->used, bytes, length);
  part->used += length;
  return DSM_OK;
}

static dsm_image_entry describe(const dsm_sync *sync) {
  dsm_image_entry entry = {.identity = sync->check, .name_bytes = sync->record->name_bytes};
  memcpy(entry.words, sync->settings, sizeof entry.words);
  memcpy(entry.name, sync->record->name, sizeof entry.name);
  return entry;
}

static dsm_status copy_counter(dsm_call *call, const dsm_sync *sync, dsm_image_part *table) {
  dsm_image_entry entry = describe(sync);
  entry.words[0] = (uint64_t)dsm_sync_counter_read(sync);
  return append(call, table, &entry, sizeof entry);
}

static dsm_status copy_atomics(dsm_call *call, const dsm_sync *sync, dsm_image_part *table) {
  dsm_image_entry entry = describe(sync);
  entry.bytes = sync->heap_bytes;
  DSM_TRY(reserve(call, table, sizeof entry + entry.bytes));
  DSM_TRY(dsm_sync_take(call, sync)); /* so that the heap is not freed */
  memcpy(table->bytes + table->used, &entry, sizeof entry);
  uint64_t *target = (uint64_t *)(void *)(table->bytes + table->used + sizeof entry);
  const dsm_atomic_u64 *words = (const dsm_atomic_u64 *)(const void *)sync->heap;
  for (uint64_t i = 0; i < entry.bytes / 8; i++) target[i] = dsm_load_relaxed_u64(&words[i]);
  dsm_lock_drop(&sync->record->lock);
  table->used += sizeof entry + entry.bytes;
  return DSM_OK;
}

static dsm_status append_item(dsm_call *call, const dsm_sync *sync, dsm_image_part *part,
                              const dsm_sync_item *item, uint64_t deliveries, uint64_t slots) {
  dsm_image_item head = {sync->check, item->position, (uint32_t)deliveries, (uint16_t)item->length,
                         item->codec, (uint8_t)slots};
  DSM_TRY(append(call, part, &head, sizeof head));
  return append(call, part, item->bytes, item->length);
}

static dsm_status copy_claims(dsm_call *call, const dsm_sync *sync, dsm_image_part *table) {
  dsm_sync_item item;
  uint64_t state, position, times;
  for (uint32_t claim = 0;;) {
    DSM_TRY(dsm__queue_claim_next(call, sync, &claim));
    if (claim == 0) return DSM_OK;
    const dsm_sync_claim_shm *at = dsm__queue_claim(call->space, claim);
    DSM_TRY(dsm__queue_read(call, sync, &at->state, &state));
    state &= CLAIM_STATE_MASK;
    if (state == DSM__CLAIM_FREE || state == DSM__CLAIM_RESERVED) continue;
    DSM_TRY(dsm__queue_read(call, sync, &at->position, &position));
    DSM_TRY(dsm__queue_read(call, sync, &at->times, &times));
    DSM_TRY(dsm__queue_slot_read(call, sync, dsm__queue_claim_slot(call->space, claim), position,
                                 &item));
    DSM_TRY(append_item(call, sync, table, &item, dsm__queue_acknowledges(sync) ? times : 0, 1));
  }
}

/* The copying of one queue. */
typedef struct queue_walk {
  dsm_sync_image *image;
  uint64_t head, tail;
  uint32_t block;  /* that holds the slot before the cursor; 0: not known */
  uint32_t budget; /* grows, so that the walk overtakes the producers */
} queue_walk;

static dsm_status seek(dsm_call *call, const dsm_sync *sync, queue_walk *walk,
                       dsm_image_cursor *cursor) {
  dsm_sync_slot_shm *slot;
  uint64_t copied = distance(walk->head, cursor->position);
  if (cursor->identity != sync->check || !copied || copied > distance(walk->head, walk->tail)) {
    *cursor = (dsm_image_cursor){sync->check, walk->head};
    walk->block = 0;
  } else if (walk->block == 0 && cursor->position != walk->tail) {
    uint64_t slots = dsm__queue_block_slots(dsm__queue_slot_bits(call->space, sync));
    for (uint64_t at = walk->head; at - walk->head < copied; at = (at | (slots - 1)) + 1)
      DSM_TRY(dsm__queue_following(call, sync, at, &walk->block, &slot));
  }
  return DSM_OK;
}

/* Returns DSM_RETRY if items remain. */
static dsm_status copy_items(dsm_call *call, const dsm_sync *sync, queue_walk *walk) {
  dsm_sync_item item;
  dsm_image_cursor *cursor = &walk->image->cursors[sync->index];
  DSM_TRY(seek(call, sync, walk, cursor));
  for (uint32_t left = walk->budget++; cursor->position != walk->tail; left--) {
    if (left == 0) return DSM_RETRY;
    DSM_TRY(dsm__queue_item_peek(call, sync, walk->tail, &cursor->position, &walk->block, &item));
    DSM_TRY(append_item(call, sync, &walk->image->parts[DSM_IMAGE_ITEMS], &item, 0,
                        distance(item.position, cursor->position)));
  }
  return DSM_OK;
}

/* The lock is held. The slice that reaches the tail also writes the queue's entry. */
static dsm_status copy_slice(dsm_call *call, const dsm_sync *sync, queue_walk *walk) {
  dsm_image_part *table = &walk->image->parts[DSM_IMAGE_QUEUES];
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_HEAD], &walk->head));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_TAIL], &walk->tail));
  if (walk->image->cursors) DSM_TRY(copy_items(call, sync, walk));
  dsm_image_entry entry = describe(sync);
  uint64_t start = table->used;
  DSM_TRY(dsm_sync_limit(call, sync, &entry.words[DSM_SYNC_QUEUE_MAXSIZE]));
  entry.words[2] = walk->head;
  entry.words[3] = walk->tail;
  entry.words[4] = sync->settings[DSM_SYNC_QUEUE_REPLICAS];
  DSM_TRY(append(call, table, &entry, sizeof entry));
  DSM_TRY(copy_claims(call, sync, table));
  entry.bytes = table->used - start - sizeof entry;
  memcpy(table->bytes + start, &entry, sizeof entry);
  return DSM_OK;
}

static dsm_status copy_queue(dsm_call *call, const dsm_sync *sync, dsm_sync_image *image) {
  queue_walk walk = {.image = image, .budget = SLICE_ITEMS};
  dsm_status status;
  uint64_t shutdown;
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_SHUTDOWN, &shutdown));
  if (shutdown & DSM__QUEUE_IMMEDIATE) return DSM_OK; /* none of its items will be delivered */
  do {
    DSM_TRY(dsm_sync_take(call, sync));
    status = copy_slice(call, sync, &walk);
    dsm_lock_drop(&sync->record->lock);
  } while (status == DSM_RETRY);
  return status;
}

static dsm_status copy_record(dsm_call *call, uint32_t index, dsm_sync_image *image) {
  dsm_sync sync;
  DSM_TRY(dsm_sync_at(call, index, &sync));
  if (sync.record->name[0] == 0 || dsm_sync_is_deleted(call->space, index) ||
      !dsm__sync_keeps(call->space, &sync))
    return DSM_OK;
  switch (sync.kind) {
  case DSM_SYNC_COUNTER:
    return copy_counter(call, &sync, &image->parts[DSM_IMAGE_COUNTERS]);
  case DSM_SYNC_ATOMIC:
    return copy_atomics(call, &sync, &image->parts[DSM_IMAGE_ATOMICS]);
  case DSM_SYNC_QUEUE:
    return copy_queue(call, &sync, image);
  default:
    return DSM_OK;
  }
}

dsm_status dsm_sync_image_capture(dsm_call *call, dsm_sync_image *image) {
  DSM_TRY(dsm_sync_count(call, &image->records));
  for (unsigned part = 0; part < DSM_IMAGE_ITEMS; part++) image->parts[part].used = 0;
  for (uint32_t index = 0; index < image->records; index++) {
    dsm_status status = copy_record(call, index, image);
    if (status != DSM_NOT_FOUND) DSM_TRY(status);
  }
  return DSM_OK;
}

void dsm_sync_image_free(dsm_sync_image *image) {
  for (unsigned part = 0; part < DSM_IMAGE_PARTS; part++) free(image->parts[part].bytes);
}

dsm_status dsm_sync_image_put(dsm_call *call, const dsm_sync *sync, const dsm_image_item *item,
                              const uint8_t *bytes) {
  bool more, acknowledges = dsm__queue_acknowledges(sync);
  dsm_sync_item taken;
  if (item->bytes > (acknowledges ? DSM_SYNC_SLOT_BYTES : DSM_SYNC_ITEM_BYTES) ||
      (item->codec == DSM_SYNC_REFERENCE && item->bytes > DSM_SYNC_REFERENCE_BYTES) ||
      item->codec == DSM_SYNC_CONTINUATION || (item->deliveries && !acknowledges))
    return dsm_sync_fail_corrupt(call, sync, "a saved queue item is invalid");
  DSM_TRY(dsm_sync_queue_put(call, sync, item->codec, bytes, item->bytes, &more));
  if (item->deliveries == 0) return DSM_OK;
  DSM_TRY(dsm_sync_queue_get(call, sync, &taken));
  dsm_sync_set(call->space, &dsm__queue_claim(call->space, taken.claim)->times, item->deliveries);
  return DSM_OK;
}

dsm_status dsm_sync_image_finish_queue(dsm_call *call, const dsm_sync *sync, uint64_t maxsize) {
  uint64_t previous;
  uint32_t incarnation = dsm_sync_party_self(call->space) >> DSM_SYNC_SLOT_BITS;
  DSM_TRY(dsm_sync_reap(call, sync, call->space->participant, incarnation, false));
  return dsm_sync_limit_set(call, sync, maxsize, &previous);
}
