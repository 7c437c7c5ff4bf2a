/* The memory that replicated regions leave free, so that deletes can store their tombstones.
 *
 * Writers stop at the reserve (append.h), and repairs stop at half of it (difference.h). Other data
 * can take this memory. Only the arenas' own reserve is then left for deletes (mem/arena.h).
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
/* Evicts cache entries until every node can allocate `bytes`. Returns false if that fails. */
bool dsm_reserve_obtain(dsm_space *space, uint64_t bytes);
/* Whether every arena would still have half of its own reserve after taking `bytes` from it. */
bool dsm_reserve_has_half_left(dsm_space *space, uint64_t bytes);

#endif
