/* An approximate snapshot of the recovery counters, as plain numbers. */
#ifndef DSM_MEM_REPAIR_COUNTS_H
#define DSM_MEM_REPAIR_COUNTS_H

#include "space.h"

typedef struct dsm_repair_counts {
  uint64_t stripes_repaired, objects_copied, objects_attached, objects_lost, objects_filled;
  uint64_t copies_repaired, arrays_lost; /* of arrays */
} dsm_repair_counts;

typedef struct dsm_scrubbed {
  uint64_t rounds, bytes, found, rebuilds, takeovers, takeover_ns;
  uint32_t takeover_repaired, takeover_left;
} dsm_scrubbed;

static inline void dsm_repair_counts_read(const dsm_space *space, dsm_repair_counts *out) {
  const dsm_repair_counts_shm *counts = dsm_space_repair_counts(space);
  const dsm_array_directory_shm *arrays = dsm_space_arrays(space);
  *out = (dsm_repair_counts){.stripes_repaired = dsm_load_relaxed_u64(&counts->stripes_repaired),
                             .objects_copied = dsm_load_relaxed_u64(&counts->objects_copied),
                             .objects_attached = dsm_load_relaxed_u64(&counts->objects_attached),
                             .objects_lost = dsm_load_relaxed_u64(&counts->objects_lost),
                             .objects_filled = dsm_load_relaxed_u64(&counts->objects_filled),
                             .copies_repaired = dsm_load_relaxed_u64(&arrays->repaired),
                             .arrays_lost = dsm_load_relaxed_u64(&arrays->lost)};
}

static inline void dsm_scrubbed_read(const dsm_space *space, unsigned node, dsm_scrubbed *out) {
  const dsm_scrub_shm *counts = &dsm_space_repair_counts(space)->scrubs[node];
  *out = (dsm_scrubbed){.rounds = dsm_load_relaxed_u64(&counts->rounds),
                        .bytes = dsm_load_relaxed_u64(&counts->bytes),
                        .found = dsm_load_relaxed_u64(&counts->found),
                        .rebuilds = dsm_load_relaxed_u64(&counts->rebuilds),
                        .takeovers = dsm_load_relaxed_u64(&counts->takeovers),
                        .takeover_ns = dsm_load_relaxed_u64(&counts->takeover_ns),
                        .takeover_repaired = dsm_load_relaxed_u32(&counts->takeover_repaired),
                        .takeover_left = dsm_load_relaxed_u32(&counts->takeover_left)};
}

#endif
