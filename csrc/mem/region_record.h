/* Region records, and their copies in the node segments.
 *
 * A record and its copies are written once, before the region count includes the record. Any
 * process that finds a corrupt record rewrites it from a valid copy, always with the same bytes. A
 * corrupt count is recomputed from the records.
 */
#ifndef DSM_MEM_REGION_RECORD_H
#define DSM_MEM_REGION_RECORD_H

#include "space.h"

/* Returns the verified record, or NULL if the record and all its copies are corrupt. */
const dsm_region_shm *dsm_region_record(const dsm_space *space, uint32_t region);
/* Backs a new record and its copies with memory. */
dsm_status dsm_region_record_populate(dsm_call *call, uint32_t region);
/* Writes the copies of a record. This function and the next need the registry lock. */
void dsm_region_record_copy(const dsm_space *space, uint32_t region);
/* Writes copies of all records into the segment of a new node. */
dsm_status dsm_region_records_copy(dsm_call *call, unsigned node);
/* Reads the number of regions. Returns DSM_CORRUPT if it cannot be determined. */
dsm_status dsm_region_count(dsm_call *call, uint64_t *count);

/* Hidden regions that the Python package creates, without the zero byte that starts their names. */
#define DSM_REGION_DECISIONS "decisions" /* replica/prepared.h */
#define DSM_REGION_KEY_LOCKS "locks"     /* object/key_lock.h */

/* Whether the region is the hidden one with this name. */
bool dsm_region_is_hidden_as(const dsm_space *space, uint32_t region, const char *name);
/* Finds a hidden region. Returns DSM_NOT_FOUND if it does not exist. */
dsm_status dsm_region_find_hidden(dsm_call *call, const char *name, uint16_t *region);

/* True if checkpoints include the region's objects. Hidden regions are excluded, with two
 * exceptions: those whose name continues with "+", and the first replica of a replicated region
 * (replica/group.h), from which the other replicas are restored. */
static inline bool dsm_region_is_saved(const dsm_space *space, uint32_t region) {
  const dsm_region_shm *record = dsm_space_region(space, region);
  if (record->name_bytes == 0 || record->name[0] != 0) return true;
  if (record->name_bytes > 1 && record->name[1] == '+') return true;
  return region >= DSM_FIRST_COPY && dsm_space_region(space, region - DSM_FIRST_COPY)->level != 0;
}

#endif
