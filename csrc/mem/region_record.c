/* Verifies and restores region records. */
#include "region_record.h"

#include <string.h>

#include "../base/copy.h"
#include "../base/crash.h"
#include "backing.h"

const dsm_region_shm *dsm_region_record(const dsm_space *space, uint32_t region) {
  dsm_region_shm *record = dsm_space_region(space, region);
  if (DSM_LIKELY(dsm_region_record_valid(record))) return record;
  for (uint32_t node = 0; node < space->node_count; node++) {
    if (!dsm_space_present(space, node)) continue;
    const dsm_region_shm *copy = dsm_space_node_region(space, node, region);
    if (!dsm_region_record_valid(copy)) continue;
    dsm_copy_in(record, copy, sizeof *record);
    DSM_CRASH_POINT("region.restored");
    return dsm_region_record_valid(record) ? record : NULL;
  }
  return NULL;
}

static dsm_status populate_record(dsm_call *call, const dsm_os_segment *segment, uint64_t records,
                                  uint32_t first, uint32_t end) {
  uint64_t bytes = (uint64_t)(end - first) * sizeof(dsm_region_shm);
  return bytes ? dsm_backing_acquire(call, segment, records + first * sizeof(dsm_region_shm), bytes)
               : DSM_OK;
}

dsm_status dsm_region_record_populate(dsm_call *call, uint32_t region) {
  const dsm_space *space = call->space;
  DSM_TRY(populate_record(call, &space->control, space->layout.regions, region, region + 1));
  for (uint32_t node = 0; node < space->node_count; node++)
    if (dsm_space_present(space, node))
      DSM_TRY(populate_record(call, &space->nodes[node], space->layout.node_regions, region,
                              region + 1));
  return DSM_OK;
}

dsm_status dsm_region_records_copy(dsm_call *call, unsigned node) {
  const dsm_space *space = call->space;
  uint64_t count;
  DSM_TRY(dsm_region_count(call, &count));
  DSM_TRY(
      populate_record(call, &space->nodes[node], space->layout.node_regions, 0, (uint32_t)count));
  for (uint32_t region = 0; region < count; region++)
    dsm_copy_in(dsm_space_node_region(space, node, region), dsm_space_region(space, region),
                sizeof(dsm_region_shm));
  return DSM_OK;
}

void dsm_region_record_copy(const dsm_space *space, uint32_t region) {
  for (uint32_t node = 0; node < space->node_count; node++) {
    if (!dsm_space_present(space, node)) continue;
    dsm_copy_in(dsm_space_node_region(space, node, region), dsm_space_region(space, region),
                sizeof(dsm_region_shm));
    DSM_CRASH_POINT("region.copied");
  }
}

dsm_status dsm_region_count(dsm_call *call, uint64_t *count) {
  const dsm_space *space = call->space;
  bool ok;
  dsm_atomic_u64 *word = &dsm_space_control(space)->region_count;
  dsm_locator locator = dsm_space_locator(space, DSM_CONTROL_SEGMENT, word);
  uint64_t raw = dsm_load_acquire_u64(word);
  *count = dsm_unseal(raw, locator, &ok);
  if (DSM_LIKELY(ok && *count <= space->layout.region_max)) return DSM_OK;
  for (*count = 0; *count < space->layout.region_max; ++*count)
    if (dsm_region_record_populate(call, (uint32_t)*count) != DSM_OK ||
        !dsm_region_record(space, (uint32_t)*count))
      break;
  if (*count == 0)
    return dsm_fail(call, DSM_CORRUPT, "the region count is corrupt", -1, -1, raw, 0);
  dsm_cas_acq_rel_u64(word, &raw, dsm_seal(*count, locator));
  return DSM_OK;
}

bool dsm_region_is_hidden_as(const dsm_space *space, uint32_t region, const char *name) {
  const dsm_region_shm *record = dsm_region_record(space, region);
  return record && record->name_bytes == 1 + strlen(name) && record->name[0] == 0 &&
         memcmp(record->name + 1, name, strlen(name)) == 0;
}

dsm_status dsm_region_find_hidden(dsm_call *call, const char *name, uint16_t *region) {
  uint64_t count;
  DSM_TRY(dsm_region_count(call, &count));
  for (uint32_t index = 0; index < count; index++) {
    *region = (uint16_t)index;
    if (dsm_region_is_hidden_as(call->space, index, name)) return DSM_OK;
  }
  return DSM_NOT_FOUND;
}
