/* Copies counters, atomic arrays and queues into an image, and puts saved items back. */
#include "sync_image.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "sync_event.h"
#include "sync_limit.h"
#include "sync_names.h"
#include "sync_queue_ranked.h"
#include "sync_record.h"

#define SLICE_ITEMS 256u /* copied per hold of a queue's lock, at first */
#define SLICE_NODES 2048u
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

static dsm_status append_ranked(dsm_call *call, const dsm_sync *sync, dsm_image_part *part,
                                uint64_t position, const dsm_ranked_item *item) {
  dsm_image_item head = {sync->check,      position,
                         item->deliveries, (uint16_t)(sizeof item->key + item->length),
                         item->codec,      0};
  DSM_TRY(append(call, part, &head, sizeof head));
  DSM_TRY(append(call, part, &item->key, sizeof item->key));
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
    if (!dsm__queue_acknowledges(sync)) times = 0;
    dsm_ranked_item ranked = {
        {at->priority, 0, at->turn}, item.bytes, item.length, (uint32_t)times, item.codec};
    DSM_TRY(at->turn ? append_ranked(call, sync, table, position, &ranked)
                     : append_item(call, sync, table, &item, times, 1));
  }
}

/* The copying of one queue. */
typedef struct queue_walk {
  dsm_call *call;
  const dsm_sync *sync;
  dsm_sync_image *image;
  uint64_t head, tail;
  uint32_t block;  /* that holds the slot before the cursor; 0: not known */
  uint32_t budget; /* grows, so that the walk overtakes the producers */
  dsm_ranked_pass pass;
  uint64_t revision; /* at the start of the pass */
} queue_walk;

static dsm_status seek(dsm_call *call, const dsm_sync *sync, queue_walk *walk,
                       dsm_image_cursor *cursor) {
  dsm_sync_slot_shm *slot;
  uint64_t copied = distance(walk->head, cursor->position);
  bool is_other = cursor->identity != sync->check;
  if (is_other || !copied || copied > distance(walk->head, walk->tail)) {
    *cursor = (dsm_image_cursor){sync->check, walk->head, is_other ? 0 : cursor->revision};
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

static dsm_status copy_node(void *context, uint64_t index, const dsm_ranked_item *item) {
  queue_walk *walk = context;
  return append_ranked(walk->call, walk->sync, &walk->image->parts[DSM_IMAGE_ITEMS], index, item);
}

/* Each pass copies the changes since the start of the previous one. Returns DSM_RETRY until a pass
 * has ended at the revision at which it started. */
static dsm_status copy_nodes(dsm_call *call, const dsm_sync *sync, queue_walk *walk,
                             uint64_t revision) {
  dsm_image_cursor *cursor = &walk->image->cursors[sync->index];
  if (walk->pass.end == UINT64_MAX) walk->revision = revision;
  walk->pass.since = cursor->revision;
  if (revision != cursor->revision) DSM_TRY(dsm__ranked_walk(call, sync, &walk->pass));
  cursor->revision = walk->revision;
  walk->pass.end = UINT64_MAX;
  walk->pass.budget *= 2;
  return walk->revision == revision ? DSM_OK : DSM_RETRY;
}

/* The lock is held. The slice that reaches the tail also writes the queue's entry. */
static dsm_status copy_slice(dsm_call *call, const dsm_sync *sync, queue_walk *walk) {
  dsm_image_part *table = &walk->image->parts[DSM_IMAGE_QUEUES];
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_HEAD], &walk->head));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_TAIL], &walk->tail));
  uint64_t ranked, revision;
  DSM_TRY(dsm__ranked_count(call, sync, &ranked));
  DSM_TRY(dsm__ranked_revision(call, sync, &revision));
  if (walk->image->cursors) {
    DSM_TRY(copy_items(call, sync, walk));
    DSM_TRY(copy_nodes(call, sync, walk, revision));
  }
  dsm_image_entry entry = describe(sync);
  uint64_t start = table->used;
  DSM_TRY(dsm_sync_limit(call, sync, &entry.words[DSM_SYNC_QUEUE_MAXSIZE]));
  entry.words[1] = ranked << 1 | dsm__queue_acknowledges(sync);
  entry.words[2] = walk->head;
  entry.words[3] = walk->tail;
  entry.words[4] = sync->settings[DSM_SYNC_QUEUE_REPLICAS];
  entry.words[5] = revision;
  DSM_TRY(append(call, table, &entry, sizeof entry));
  DSM_TRY(copy_claims(call, sync, table));
  entry.bytes = table->used - start - sizeof entry;
  memcpy(table->bytes + start, &entry, sizeof entry);
  return DSM_OK;
}

static dsm_status copy_queue(dsm_call *call, const dsm_sync *sync, dsm_sync_image *image) {
  queue_walk walk = {.call = call, .sync = sync, .image = image, .budget = SLICE_ITEMS};
  walk.pass = (dsm_ranked_pass){0, UINT64_MAX, SLICE_NODES, copy_node, &walk};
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

static dsm_status check_saved(dsm_call *call, const dsm_sync *sync, const dsm_image_item *item,
                              bool is_valid) {
  bool acknowledges = dsm__queue_acknowledges(sync);
  if (!is_valid || item->bytes > (acknowledges ? DSM_SYNC_SLOT_BYTES : DSM_SYNC_ITEM_BYTES) ||
      (item->codec == DSM_SYNC_REFERENCE && item->bytes > DSM_SYNC_REFERENCE_BYTES) ||
      item->codec == DSM_SYNC_CONTINUATION || (item->deliveries && !acknowledges))
    return dsm_sync_fail_corrupt(call, sync, "a saved queue item is invalid");
  return DSM_OK;
}

static dsm_status put_ranked_locked(dsm_call *call, const dsm_sync *sync, dsm_ranked_item item,
                                    bool was_taken) {
  int64_t earliest;
  DSM_TRY(dsm__queue_prepare_claims(call, sync));
  if (was_taken) {
    int64_t now = (int64_t)dsm_os_monotonic_ns();
    DSM_TRY(dsm__ranked_earliest(call, sync, &earliest));
    item.key.due_ns = (earliest < now ? earliest : now) - 1;
  }
  return dsm__ranked_add(call, sync, item, 0);
}

dsm_status dsm_sync_image_put_ranked(dsm_call *call, const dsm_sync *sync,
                                     const dsm_image_item *item, const uint8_t *bytes,
                                     dsm_sync_key key, bool was_taken) {
  bool is_valid = item->bytes <= DSM_SYNC_SLOT_BYTES && !isnan(key.priority.high) &&
                  !isnan(key.priority.low) && key.due_ns >= -DSM_SYNC_DELAY_NS_MAX &&
                  key.due_ns != DSM_SYNC_NEVER;
  DSM_TRY(check_saved(call, sync, item, is_valid));
  dsm_ranked_item ranked = {key, bytes, item->bytes, item->deliveries, item->codec};
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = put_ranked_locked(call, sync, ranked, was_taken);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

dsm_status dsm_sync_image_put(dsm_call *call, const dsm_sync *sync, const dsm_image_item *item,
                              const uint8_t *bytes) {
  bool more;
  dsm_sync_item taken;
  DSM_TRY(check_saved(call, sync, item, true));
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
