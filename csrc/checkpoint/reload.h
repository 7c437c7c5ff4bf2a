/* Loads the contents of a checkpoint into a cluster.
 *
 * The payload of a verified frame is still input. Every length is bounds-checked, every key must
 * belong to the frame's stripe, and every region must be known. Otherwise the result is DSM_CORRUPT
 * with the offset in the payload. Existing keys are not overwritten, so the newest file of a chain
 * is loaded first. Its marks identify the objects of older files that still existed.
 *
 * Any thread may call this. It waits at most call->wait_ms for a stripe's lock. In a live cluster,
 * a kill leaves only complete objects. A new cluster is discarded after a kill (loader.h).
 */
#ifndef DSM_CHECKPOINT_RELOAD_H
#define DSM_CHECKPOINT_RELOAD_H

#include "../cache/tickets.h"
#include "../object/write.h"
#include "frame.h"

#define DSM_RELOAD_SKIPPED UINT32_MAX /* in `replicas`: skip the region's objects */

/* A cache whose entries get their tickets as they are loaded. */
typedef struct dsm_reload_cache {
  dsm_cache cache;
  bool backed;    /* it has a backing store, so only its dirty entries are restored */
  bool evictable; /* its clean entries are dropped if memory is short */
} dsm_reload_cache;

typedef struct dsm_reload {
  uint32_t stripe;
  const uint32_t *replicas; /* per region (DSM_REGIONS_MAX entries); 0: no such region */
  const dsm_mark *marks;    /* sorted list of the objects to restore; NULL: all */
  uint64_t mark_count;
  const dsm_mark *gone; /* sorted list of the objects to skip */
  uint64_t gone_count;
  dsm_reload_cache *const *caches; /* new cluster: NULL, or per region a cache or NULL */
  bool lost_only;   /* live cluster: replace lost objects, with new versions (dsm_put_lost) */
  bool absent_only; /* live cluster: fill in absent keys, with new versions */
  const dsm_value_source *source; /* new cluster: NULL, or it replaces the pointer to the value */
  bool is_full;                  /* new cluster, in and out: no more evictable entries are loaded */
  uint64_t objects, value_bytes; /* out: restored so far */
} dsm_reload;

void dsm_marks_sort(dsm_mark *marks, uint64_t count);
/* Opens a cache for `caches`. `shift` is as in dsm_cache. */
dsm_status dsm_reload_cache_open(dsm_call *call, uint32_t region, uint32_t replicas, bool evictable,
                                 int64_t shift, dsm_reload_cache *out);
/* Restores all records of one or more OBJECTS payloads. A new cluster sizes the stripe's tables for
 * them, so it is fastest to pass all records of the stripe at once. */
dsm_status dsm_reload_objects(dsm_call *call, dsm_reload *reload, const uint8_t *payload,
                              uint64_t bytes);
/* Restores one record, given its key and its complete value. */
dsm_status dsm_reload_object(dsm_call *call, dsm_reload *reload, const dsm_record *record,
                             const uint8_t *key, const uint8_t *value);
/* Ensures that the stripe never again issues a version up to `gen`. */
dsm_status dsm_reload_gen(dsm_call *call, uint32_t stripe, uint64_t gen);
/* Records that the stripe had lost `count` objects with their keys (stripe/losses.h), and counts
 * the stripe as one with losses even if that is 0. */
dsm_status dsm_reload_losses(dsm_call *call, uint32_t stripe, uint64_t count);

#endif
