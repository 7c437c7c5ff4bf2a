/* Stores the objects of a checkpoint in one stripe of a new cluster, and decides which cache
 * entries to drop if they do not all fit.
 *
 * Small objects are loaded in bulk (stripe/bulk.h). Evictable entries are optional. The first lack
 * of memory ends their loading, and a required object then drops a share of those that are loaded.
 * A restore therefore evicts each entry at most once, and fails as soon as none is left.
 *
 * One thread uses a loader. No other process can attach to the cluster, and a kill discards it.
 */
#ifndef DSM_CHECKPOINT_LOADER_H
#define DSM_CHECKPOINT_LOADER_H

#include "../stripe/bulk.h"
#include "reload.h"

typedef struct dsm_loader {
  dsm_reload *reload;
  dsm_bulk bulk;
  bool is_locked; /* it holds the stripe's lock, and `bulk` may have unflushed changes */
  int64_t now_ns; /* the monotonic time by which entries have expired */
} dsm_loader;

typedef enum dsm_load_need { DSM_LOAD_REQUIRED, DSM_LOAD_OPTIONAL, DSM_LOAD_NEVER } dsm_load_need;

static inline dsm_loader dsm_loader_make(dsm_call *call, dsm_reload *reload) {
  return (dsm_loader){.reload = reload,
                      .bulk = {.call = call, .stripe = reload->stripe},
                      .now_ns = (int64_t)dsm_os_monotonic_ns()};
}

dsm_load_need dsm_loader_need(const dsm_loader *self, const dsm_record *record,
                              const uint8_t *value);
/* Sizes the tables for the records that follow. `keys` has their number for each replica. */
dsm_status dsm_loader_presize(dsm_loader *self, const uint64_t *keys);
/* Stores an object unless its key exists. The value has one part, or none if it is streamed. */
dsm_status dsm_loader_put(dsm_loader *self, const dsm_key *key, const dsm_value *value,
                          uint64_t version);
/* Unlocks the stripe, and returns `status` or else its own error. The loader stays usable. */
dsm_status dsm_loader_finish(dsm_loader *self, dsm_status status);

#endif
