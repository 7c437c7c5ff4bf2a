/* Counts the processes that died while they held locks, so that old deaths can be forgotten.
 *
 * A lock reports its holder's death to the next holder. If its name is never used again, that
 * record would stay forever. Each such record therefore stores the number of its death, and may be
 * freed once DSM_DEAD_HOLDERS_REMEMBERED other holders have died.
 *
 * No function takes a lock. A kill or a race can only omit a death from the count or repeat it.
 */
#ifndef DSM_MEM_DEAD_HOLDERS_H
#define DSM_MEM_DEAD_HOLDERS_H

#include "space.h"

#define DSM_DEAD_HOLDERS_REMEMBERED 1024u

/* Returns the number of this death. All locks of one process count as one death. */
static inline uint64_t dsm_dead_holders_add(const dsm_space *space, uint32_t pid) {
  dsm_control_shm *control = dsm_space_control(space);
  size_t count = sizeof control->recent_dead_holders / sizeof *control->recent_dead_holders;
  if (dsm_exchange_acq_rel_u32(&control->recent_dead_holders[pid % count], pid) != pid)
    dsm_fetch_add_relaxed_u64(&control->dead_holders, 1);
  return dsm_load_relaxed_u64(&control->dead_holders);
}

static inline bool dsm_dead_holder_is_forgotten(const dsm_space *space, uint64_t number) {
  return dsm_load_relaxed_u64(&dsm_space_control(space)->dead_holders) - number >=
         DSM_DEAD_HOLDERS_REMEMBERED;
}

#endif
