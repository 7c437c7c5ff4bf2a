/* Creates, finds and maps the store file, and directs requests for memory to it. */
#include "store_file.h"

#include <stdio.h>
#include <string.h>

#include "../base/sizes.h"
#include "../os/os_held_file.h"

#define NAME_SUFFIX ".memfd.mp.private" /* dsm_native/_base/lifetime/stale_segments.py */
#define LABEL_BYTES 32
#define CAPACITY_BYTES_MAX ((uint64_t)256 << 30) /* it limits the reserved address space */

bool dsm_store_file_used(const dsm_config_shm *config) {
  const char *end = memchr(config->name, 0, sizeof config->name);
  size_t length = strlen(NAME_SUFFIX);
  return config->node_count == 1 && end && (size_t)(end - config->name) >= length &&
         memcmp(end - length, NAME_SUFFIX, length) == 0;
}

uint64_t dsm_store_capacity_bytes(const dsm_config_shm *config) {
  return dsm_store_file_used(config)
             ? dsm_min(dsm_os_held_file_capacity_bytes(), CAPACITY_BYTES_MAX)
             : dsm_os_capacity_bytes();
}

uint64_t dsm_store_available_bytes(const dsm_space *space) {
  return dsm_store_file_used(&space->config) ? dsm_os_held_file_available_bytes()
                                             : dsm_os_available_bytes();
}

/* The part of the control segment that is in the file. */
typedef struct overlay {
  uint64_t first, end; /* in the control segment */
  uint64_t offset;     /* of `first` in the file */
} overlay;

/* The gap is needed because dsm_os_segment_can_discard zeroes the byte after a segment. */
static overlay locate_overlay(const dsm_layout *layout) {
  return (overlay){.first = dsm_round_up(layout->syncs, DSM_KERNEL_PAGE_BYTES_MAX),
                   .end = layout->links,
                   .offset = dsm_round_up(layout->node_bytes + 1, DSM_KERNEL_PAGE_BYTES_MAX)};
}

static uint64_t file_bytes_of(overlay part) {
  return part.offset + part.end - part.first;
}

/* The whole file as a segment. Its base is valid only for offsets within the overlay. */
static dsm_os_segment view_file(const dsm_space *space, overlay part) {
  dsm_os_segment file = space->nodes[0];
  file.base = (uint8_t *)((uintptr_t)space->control.base + part.first - part.offset);
  file.bytes = file_bytes_of(part);
  return file;
}

static void format_label(const dsm_space *space, char label[LABEL_BYTES]) {
  snprintf(label, LABEL_BYTES, "dsm-store-%016llx", (unsigned long long)space->config.cluster_id);
}

static dsm_status map_overlay(const dsm_space *space, dsm_os_segment *file) {
  overlay part = locate_overlay(&space->layout);
  dsm_status status = dsm_os_held_file_overlay(file, part.offset, part.end - part.first,
                                               space->control.base + part.first);
  if (status != DSM_OK) dsm_os_segment_close(file);
  return status;
}

dsm_status dsm_store_file_create(const dsm_space *space, dsm_os_segment *out) {
  char label[LABEL_BYTES];
  format_label(space, label);
  DSM_TRY(dsm_os_held_file_create(label, file_bytes_of(locate_overlay(&space->layout)),
                                  space->layout.node_bytes, out));
  return map_overlay(space, out);
}

/* Guards, and forked children that have not used the cluster yet, have no slot. Only a search of
 * all processes finds them. The request to a guard comes last, because it waits for a reply. */
dsm_status dsm_store_file_open(const dsm_space *space, dsm_os_segment *out) {
  char label[LABEL_BYTES];
  uint64_t bytes = space->layout.node_bytes;
  dsm_status status = DSM_NOT_FOUND;
  format_label(space, label);
  for (uint32_t i = 0; status == DSM_NOT_FOUND && i < dsm_space_slots(space); i++) {
    dsm_os_process process;
    if (dsm_space_living(space, i, &process) && process.pid)
      status = dsm_os_held_file_open(label, process.pid, bytes, out);
  }
  if (status == DSM_NOT_FOUND) status = dsm_os_held_file_open(label, 0, bytes, out);
  if (status == DSM_NOT_FOUND) status = dsm_os_held_file_request(&space->control, bytes, out);
  DSM_TRY(status);
  return map_overlay(space, out);
}

dsm_status dsm_store_populate(const dsm_space *space, const dsm_os_segment *segment,
                              uint64_t offset, uint64_t bytes) {
  overlay part = locate_overlay(&space->layout);
  if (segment != &space->control || offset >= part.end || offset + bytes <= part.first ||
      !dsm_store_file_used(&space->config))
    return dsm_os_segment_populate(segment, offset, bytes);
  /* The overlay starts among the records, and ends with an area. */
  uint64_t before = offset < part.first ? part.first - offset : 0;
  if (before) DSM_TRY(dsm_os_segment_populate(segment, offset, before));
  dsm_os_segment file = view_file(space, part);
  return dsm_os_segment_populate(&file, part.offset + offset + before - part.first, bytes - before);
}

void dsm_store_discard_sync(const dsm_space *space, uint64_t offset, uint64_t bytes) {
  if (!dsm_store_file_used(&space->config)) {
    dsm_os_segment_discard(&space->control, offset, bytes);
    return;
  }
  overlay part = locate_overlay(&space->layout);
  dsm_os_segment file = view_file(space, part);
  dsm_os_segment_discard(&file, part.offset + offset - part.first, bytes);
}
