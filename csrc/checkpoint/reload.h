/* Loads the contents of a checkpoint into a cluster.
 *
 * The payload of a verified frame is still input. Every length is bounds-checked, every key must
 * belong to the frame's stripe, and every region must be known. Otherwise the result is DSM_CORRUPT
 * with the offset in the payload. Existing keys are not overwritten, so the newest file of a chain
 * is loaded first. Its marks identify the objects of older files that still existed.
 *
 * Any thread may call this. It waits at most call->wait_ms for a stripe's lock. A kill leaves only
 * complete objects.
 */
#ifndef DSM_CHECKPOINT_RELOAD_H
#define DSM_CHECKPOINT_RELOAD_H

#include "../object/write.h"
#include "frame.h"

#define DSM_RELOAD_SKIPPED UINT32_MAX /* in place of a region's copies: leave its objects out */

typedef struct dsm_reload {
  uint32_t stripe;
  const uint32_t *replicas; /* of each region, DSM_REGIONS_MAX of them; 0: no such region */
  const dsm_mark *marks;    /* sorted; what may be put back. NULL: everything */
  uint64_t mark_count;
  bool lost_only; /* into a cluster that lives, with new versions (dsm_put_lost); else a new one */
  bool absent_only; /* into a cluster that lives, with new versions, wherever the key is absent */
  uint64_t objects, value_bytes; /* out: put back so far */
} dsm_reload;

void dsm_marks_sort(dsm_mark *marks, uint64_t count);
/* All records of an OBJECTS payload. */
dsm_status dsm_reload_objects(dsm_call *call, dsm_reload *reload, const uint8_t *payload,
                              uint64_t bytes);
/* One record whose key and whole value are at hand. */
dsm_status dsm_reload_object(dsm_call *call, dsm_reload *reload, const dsm_record *record,
                             const uint8_t *key, const uint8_t *value);
/* No version up to `gen` will be given to a key of the stripe any more. */
dsm_status dsm_reload_gen(dsm_call *call, uint32_t stripe, uint64_t gen);

#endif
