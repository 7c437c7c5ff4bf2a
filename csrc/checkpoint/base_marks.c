/* Collects the marks in a stripe's extents. */
#include "base_marks.h"

#include <stdlib.h>
#include <string.h>

#include "../stripe/object.h"

typedef struct collection {
  const dsm_space *space;
  dsm_mark_list *added, *gone;
  uint8_t *frame;   /* space for the largest frame */
  bool is_complete; /* a file has listed all live objects, so older files are not needed */
} collection;

static bool append(dsm_mark_list *list, const void *marks, uint64_t count) {
  if (count == 0) return true;
  if (count > list->capacity - list->count) {
    uint64_t capacity = 2 * (list->count + count);
    dsm_mark *larger = realloc(list->marks, capacity * sizeof *larger);
    if (!larger) return false;
    list->marks = larger;
    list->capacity = capacity;
  }
  memcpy(list->marks + list->count, marks, count * sizeof(dsm_mark));
  list->count += count;
  return true;
}

static bool take_records(collection *found, const dsm_frame *head, const uint8_t *payload) {
  bool complete = head->kind == DSM_FRAME_OBJECTS;
  uint64_t at = 0;
  dsm_record record;
  const uint8_t *key, *value;
  while (dsm_record_next(payload, head->bytes, complete, &at, &record, &key, &value)) {
    dsm_mark mark = {record.version, dsm_key_hash(found->space, key, record.key_bytes,
                                                  record.key_kind, record.region)};
    if (!append(found->added, &mark, 1)) return false;
    if (!complete) return true;
  }
  return at == head->bytes;
}

static bool take_frame(collection *found, const dsm_frame *head, const uint8_t *payload) {
  if (head->kind == DSM_FRAME_OBJECTS || head->kind == DSM_FRAME_VALUE)
    return take_records(found, head, payload);
  found->is_complete |= head->kind == DSM_FRAME_LIVE;
  dsm_mark_list *list = head->kind == DSM_FRAME_GONE ? found->gone : found->added;
  return append(list, payload, head->bytes / sizeof(dsm_mark));
}

static bool take_extent(collection *found, const dsm_base *base, const dsm_base_file *file,
                        const dsm_file_extent *extent) {
  uint8_t *payload = found->frame + sizeof(dsm_frame);
  for (uint64_t at = extent->start, size; at < extent->end; at += size) {
    dsm_frame head;
    if (!base->read(file->descriptor, found->frame, sizeof head, at) ||
        dsm_frame_head(found->frame, at, file->file, &head) != DSM_OK)
      return false;
    size = dsm_frame_bytes_padded(head.bytes);
    if (!base->read(file->descriptor, payload, size - sizeof head, at + sizeof head) ||
        !dsm_frame_valid(found->frame, &head) || !take_frame(found, &head, payload))
      return false;
  }
  return true;
}

static const dsm_file_extent *find_extent(const dsm_base_file *file, uint32_t stripe) {
  uint64_t low = 0, high = file->index_count;
  while (low < high) {
    uint64_t middle = low + (high - low) / 2;
    if (file->index[middle].stripe == stripe) return &file->index[middle];
    if (file->index[middle].stripe < stripe)
      low = middle + 1;
    else
      high = middle;
  }
  return NULL;
}

bool dsm_base_read_marks(const dsm_space *space, const dsm_base *base, uint32_t stripe,
                         dsm_mark_list *added, dsm_mark_list *gone) {
  collection found = {.space = space, .added = added, .gone = gone};
  found.frame = malloc(dsm_frame_bytes_padded(DSM_FRAME_BYTES_MAX));
  bool ok = found.frame != NULL;
  for (uint32_t i = 0; ok && i < base->count && !found.is_complete; i++) {
    const dsm_file_extent *extent = find_extent(&base->files[i], stripe);
    ok = !extent || take_extent(&found, base, &base->files[i], extent);
  }
  free(found.frame);
  return ok;
}
