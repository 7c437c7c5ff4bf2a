/* Counts the processes that died while they held locks, so that old deaths can be forgotten.
 *
 * A lock reports its holder's death to the next holder. If its name is never used again, that
 * record would stay forever. Each such record therefore stores the number of its death, and may be
 * freed once `dead_holders_max` other holders have died. By default there is no such limit.
 *
 * No function takes a lock. A kill or a race can only omit a death from the count or repeat it.
 */
#ifndef DSM_MEM_DEAD_HOLDERS_H
#define DSM_MEM_DEAD_HOLDERS_H

#include "space.h"

/* Returns the number of later deaths after which a death may be forgotten, or 0 for never. */
static inline uint64_t dsm_dead_holders_limit(const dsm_space *space) {
  return dsm_load_relaxed_u64(&dsm_space_control(space)->dead_holders_max);
}

static inline void dsm_dead_holders_set_limit(const dsm_space *space, uint64_t limit) {
  dsm_store_relaxed_u64(&dsm_space_control(space)->dead_holders_max, limit);
}

/* Returns the number of this death. All locks of one process count as one death. */
static inline uint64_t dsm_dead_holders_add(const dsm_space *space, uint32_t pid) {
  dsm_control_shm *control = dsm_space_control(space);
  size_t count = sizeof control->recent_dead_holders / sizeof *control->recent_dead_holders;
  if (dsm_exchange_acq_rel_u32(&control->recent_dead_holders[pid % count], pid) != pid)
    dsm_fetch_add_relaxed_u64(&control->dead_holders, 1);
  return dsm_load_relaxed_u64(&control->dead_holders);
}

static inline bool dsm_dead_holder_is_forgotten(const dsm_space *space, uint64_t number) {
  uint64_t limit = dsm_dead_holders_limit(space);
  return limit && dsm_load_relaxed_u64(&dsm_space_control(space)->dead_holders) - number >= limit;
}

#endif
