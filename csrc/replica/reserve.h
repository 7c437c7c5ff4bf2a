/* The memory that replicated regions leave free, so that deletes can store their tombstones.
 *
 * Writers stop at the reserve (append.h), and repairs stop at half of it (difference.h). Both
 * functions take no lock and change nothing.
 */
#ifndef DSM_REPLICA_RESERVE_H
#define DSM_REPLICA_RESERVE_H

#include "../mem/space.h"

#define DSM_RESERVE_BYTES_MAX (4u << 20)

static inline uint64_t dsm_reserve_bytes(const dsm_space *space) {
  uint64_t bytes = space->layout.node_bytes / 16;
  return bytes < DSM_RESERVE_BYTES_MAX ? bytes : DSM_RESERVE_BYTES_MAX;
}

/* The bytes that the fullest node can still allocate. It makes system calls. */
uint64_t dsm_reserve_measure_free(dsm_space *space);

#endif
