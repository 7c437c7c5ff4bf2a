/* Limits the free memory of a nearly empty arena, so that many nodes fit into a small store. */
#ifndef DSM_MEM_GROWTH_H
#define DSM_MEM_GROWTH_H

#include "../base/sizes.h"
#include "space.h"

#define DSM_FIRST_CHUNKS_PAGES 1024u /* the first chunks of all arenas together, at most */

/* The largest chunk that an arena with `backed` pages obtains in advance, or retains when idle. */
static inline uint64_t dsm_growth_limit(const dsm_space *space, uint64_t backed) {
  return dsm_max(DSM_FIRST_CHUNKS_PAGES / space->config.node_count, backed / 2);
}

#endif
