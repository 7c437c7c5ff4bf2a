/* Region records, and their copies in the node segments.
 *
 * A record and its copies are written once, before the region count includes the record. Any
 * process that finds a corrupt record rewrites it from a valid copy, always with the same bytes. A
 * corrupt count is recomputed from the records.
 */
#ifndef DSM_MEM_REGION_RECORD_H
#define DSM_MEM_REGION_RECORD_H

#include "space.h"

/* The record, verified; NULL if neither it nor a copy verifies. */
const dsm_region_shm *dsm_region_record(const dsm_space *space, uint32_t region);
/* Memory for a new record and its copies. */
dsm_status dsm_region_record_back(dsm_call *call, uint32_t region);
/* Writes the copies of a record. Under the registry lock, as the next. */
void dsm_region_record_copy(const dsm_space *space, uint32_t region);
/* Writes copies of all records into the segment of a new node. */
dsm_status dsm_region_records_copy(dsm_call *call, unsigned node);
/* How many regions there are; DSM_CORRUPT if that cannot be told. */
dsm_status dsm_region_count(dsm_call *call, uint64_t *count);

/* Whether checkpoints hold the region's objects: not those of the package's own, but for those
 * whose name goes on with a plus, and the first copy of a replicated region (replica/group.h), from
 * which the others are made. */
static inline bool dsm_region_is_saved(const dsm_space *space, uint32_t region) {
  const dsm_region_shm *record = dsm_space_region(space, region);
  if (record->name_bytes == 0 || record->name[0] != 0) return true;
  if (record->name_bytes > 1 && record->name[1] == '+') return true;
  return region >= DSM_FIRST_COPY && dsm_space_region(space, region - DSM_FIRST_COPY)->level != 0;
}

#endif
