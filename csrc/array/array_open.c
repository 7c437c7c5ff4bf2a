/* Maps the surviving copies of an array, by name or through processes that have them open. */
#include <string.h>

#include "../mem/nodes.h"
#include "array.h"
#include "array_directory.h"
#include "array_notifier.h"

static dsm_status unopened(dsm_call *call, dsm_status status, const dsm_array *array,
                           uint32_t copy) {
  return dsm_fail(call, status, "cannot open the array's segment", -1, -1, array->number, copy);
}

/* Maps an unlinked copy through a participant that has it open. Returns DSM_NOT_FOUND if none has.
 * Returns DSM_LOCK_TIMEOUT if a participant denies access to its files. It may be writing to that
 * copy, so the copy must not be treated as lost. */
static dsm_status borrow(dsm_call *call, dsm_array *out, uint32_t copy) {
  const dsm_space *space = call->space;
  char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
  bool hidden = false;
  dsm_array_segment_name(name, space, out->number, copy);
  for (uint32_t i = 0; i < dsm_space_slots(space); i++) {
    dsm_os_process process;
    if (!dsm_space_living(space, i, &process)) continue;
    dsm_status status = dsm_os_segment_borrow(name, &process, 0, &out->segments[copy]);
    if (status == DSM_OK) {
      out->unnamed |= 1u << copy;
      return DSM_OK;
    }
    if (status == DSM_NOT_FOUND) continue;
    if (status != DSM_NOT_OWNER) return unopened(call, status, out, copy);
    hidden = true;
    call->fault.process = process;
  }
  if (!hidden) return DSM_NOT_FOUND;
  dsm_os_process process = call->fault.process;
  dsm_fail(call, DSM_LOCK_TIMEOUT,
           "the array's file was unlinked, and a process that may have it open denies access", -1,
           -1, copy, out->number);
  call->fault.process = process;
  return DSM_LOCK_TIMEOUT;
}

static dsm_status map_copy(dsm_call *call, dsm_array *out, uint32_t copy) {
  char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
  if (out->segments[copy].base) return DSM_OK;
  dsm_array_segment_name(name, call->space, out->number, copy);
  dsm_status status = dsm_os_segment_open(name, &out->segments[copy]);
  return status == DSM_CORRUPT ? DSM_OK : status; /* truncated to zero: lost, but the file exists */
}

/* True if the copy has a valid header of this array. The first such header supplies the
 * geometry. */
static bool has_valid_header(dsm_call *call, dsm_array *out, uint32_t copy, bool *has_geometry,
                             uint64_t *bytes) {
  if (!out->segments[copy].base || dsm_array_valid(call, out, copy) != DSM_OK) return false;
  const dsm_array_geometry_shm *geometry = &dsm_array_header(out, copy)->geometry;
  if (geometry->segment_number > out->number || geometry->copies <= copy ||
      geometry->cluster_id != call->space->config.cluster_id)
    return false;
  if (!*has_geometry) {
    out->geometry = *geometry;
    *has_geometry = dsm_array_lay_out(out, bytes);
  }
  return *has_geometry && out->segments[copy].bytes == *bytes &&
         memcmp(geometry, &out->geometry, sizeof *geometry) == 0;
}

static dsm_status map_copies(dsm_call *call, dsm_array *out) {
  bool has_geometry = false;
  uint64_t bytes = 0;
  uint32_t copies = DSM_ARRAY_COPIES_MAX;
  for (uint32_t copy = 0; copy < copies; copy++) {
    dsm_status status = map_copy(call, out, copy);
    if (status != DSM_OK && status != DSM_NO_CLUSTER) return unopened(call, status, out, copy);
    has_valid_header(call, out, copy, &has_geometry, &bytes);
    if (has_geometry) copies = out->geometry.copies;
  }
  for (uint32_t copy = 0; copy < copies; copy++) {
    char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
    uint64_t unused;
    if (out->segments[copy].base) continue;
    dsm_array_segment_name(name, call->space, out->number, copy);
    dsm_status status = dsm_os_segment_size(name, &unused);
    if (status == DSM_OK) continue;
    if (status != DSM_NO_CLUSTER) return unopened(call, status, out, copy);
    status = borrow(call, out, copy);
    if (status != DSM_OK && status != DSM_NOT_FOUND) return status;
    has_valid_header(call, out, copy, &has_geometry, &bytes);
    if (has_geometry) copies = out->geometry.copies;
  }
  if (!has_geometry)
    return dsm_fail(call, DSM_NO_REPLICAS, "no replica of the array has a valid header", -1, -1,
                    out->number, 0);
  for (uint32_t copy = 0; copy < copies; copy++)
    if (!has_valid_header(call, out, copy, &has_geometry, &bytes)) out->lost |= 1u << copy;
  for (uint32_t copy = 0; copy < copies; copy++) /* never access beyond the end of a file */
    if (out->segments[copy].base && out->segments[copy].bytes != bytes)
      dsm_os_segment_close(&out->segments[copy]);
  return DSM_OK;
}

dsm_status dsm_array_inspect(dsm_call *call, uint32_t entry, uint64_t number, dsm_array *out) {
  *out = (dsm_array){.entry = entry, .number = number};
  for (uint32_t copy = 0; copy < DSM_ARRAY_COPIES_MAX; copy++) out->segments[copy].handle = -1;
  dsm_status status = map_copies(call, out);
  bool intact = status == DSM_OK && out->lost == 0 && out->unnamed == 0;
  if (!intact && dsm_array_current(call->space, entry) != number) status = DSM_RETRY;
  if (status != DSM_OK) dsm_array_close(out);
  return status;
}

dsm_status dsm_array_open(dsm_call *call, uint32_t entry, uint64_t number, dsm_array *out) {
  DSM_TRY(dsm_array_inspect(call, entry, number, out));
  if (out->lost == 0) return DSM_OK;
  uint32_t copy = (uint32_t)__builtin_ctz(out->lost);
  dsm_array_close(out);
  return dsm_fail(call, DSM_CORRUPT, "a replica of the array is lost", -1, -1, copy, number);
}

dsm_status dsm_array_notifier_open(dsm_call *call, const dsm_array *array,
                                   dsm_array_notifier *out) {
  *out = (dsm_array_notifier){.file.handle = -1};
  DSM_TRY(dsm_registry_take(call));
  bool current = array->entry < DSM_ARRAYS_MAX && dsm_array_is_current(call->space, array);
  dsm_status status = current ? dsm_array_notifier_create(call, array->entry, out) : DSM_RETRY;
  dsm_registry_drop(call);
  return status;
}
