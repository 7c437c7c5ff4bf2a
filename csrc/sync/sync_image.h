/* An image: a private copy of the counters, atomic arrays and queues that hold data, in the form in
 * which checkpoints store it (docs/formats.md).
 *
 * A queue's item never changes and is identified by its position. Each capture therefore replaces
 * the three tables, but only appends the items beyond each queue's cursor. A checkpoint captures
 * once while all processes continue, and again during the pause (sync_pause.h), when few items are
 * left to copy. An incremental checkpoint starts with the cursors of its base.
 *
 * A ranked item is identified by the index of its node, which other items get later. A capture
 * appends the nodes that have changed since the cursor's revision, and the last copy counts.
 *
 * One thread at a time. A capture changes nothing in the cluster, and may be killed anywhere.
 */
#ifndef DSM_SYNC_SYNC_IMAGE_H
#define DSM_SYNC_SYNC_IMAGE_H

#include "sync_queue.h"

enum { DSM_IMAGE_ATOMICS, DSM_IMAGE_COUNTERS, DSM_IMAGE_QUEUES, DSM_IMAGE_ITEMS, DSM_IMAGE_PARTS };

/* An entry of a table. An array's elements or a queue's unacknowledged items follow it. */
typedef struct dsm_image_entry {
  uint64_t bytes; /* that follow */
  uint64_t identity;
  /* An array's settings; a counter's value; or maxsize, ranked items | acknowledge 1, head, tail,
   * replicas and revision. */
  uint64_t words[DSM_SYNC_SETTINGS];
  uint64_t name_bytes;
  char name[DSM_SYNC_NAME_BYTES];
} dsm_image_entry;
_Static_assert(sizeof(dsm_image_entry) == 136, "no padding enters a file");

/* A queue's item. Its bytes follow unpadded. If `slots` is 0, a dsm_sync_key starts them. */
typedef struct dsm_image_item {
  uint64_t identity; /* of the queue */
  uint64_t position;
  uint32_t deliveries;
  uint16_t bytes;
  uint8_t codec, slots;
} dsm_image_item;
_Static_assert(sizeof(dsm_image_item) == 24, "no padding enters a file");

typedef struct dsm_image_cursor {
  uint64_t identity; /* of the queue that had the record; 0: none */
  uint64_t position; /* the waiting items before it are copied */
  uint64_t revision; /* the ranked items of that time are copied */
} dsm_image_cursor;

typedef struct dsm_image_part {
  uint8_t *bytes;
  uint64_t used, capacity;
} dsm_image_part;

/* All zeros is an empty image. */
typedef struct dsm_sync_image {
  dsm_image_part parts[DSM_IMAGE_PARTS];
  dsm_image_cursor *cursors; /* the caller's, one per possible record; NULL: omit waiting items */
  uint32_t records;          /* out: the cursors from this one on were not used */
} dsm_sync_image;

/* After DSM_LOCK_TIMEOUT, call it again. Also fails with DSM_CORRUPT or DSM_OS (no memory). */
dsm_status dsm_sync_image_capture(dsm_call *call, dsm_sync_image *image);
void dsm_sync_image_free(dsm_sync_image *image);

/* Appends an item to an unbounded queue that only the caller uses. Items with deliveries must come
 * first, and stay taken until dsm_sync_image_finish_queue. */
dsm_status dsm_sync_image_put(dsm_call *call, const dsm_sync *sync, const dsm_image_item *item,
                              const uint8_t *bytes);
/* Adds a ranked item with its key, after all calls of dsm_sync_image_put. If it `was_taken`, it
 * goes before all ranked items of its priority instead. */
dsm_status dsm_sync_image_put_ranked(dsm_call *call, const dsm_sync *sync,
                                     const dsm_image_item *item, const uint8_t *bytes,
                                     dsm_sync_key key, bool was_taken);
dsm_status dsm_sync_image_finish_queue(dsm_call *call, const dsm_sync *sync, uint64_t maxsize);

#endif
