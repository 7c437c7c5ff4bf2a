/* The file lock that retains a stopped cluster for its final checkpoint. */
#include "ending.h"

#include "lifetime.h"

#define RETAINING (2u + DSM_NODES_MAX) /* the lock before it is that of the guard in charge */

/* If several processes leave at once, the last one to unlock gets the exclusive lock. */
bool dsm_ending_is_due(const dsm_cluster *cluster) {
  const dsm_space *space = &cluster->space;
  if (!cluster->keeps || dsm_lifetime_linger_ms(space) != 0) return false;
  if (dsm_os_file_lock(&space->control, 0, DSM_OS_EXCLUSIVE)) return true;
  dsm_os_file_lock(&space->control, 0, DSM_OS_UNLOCKED);
  return dsm_os_file_lock(&space->control, 0, DSM_OS_EXCLUSIVE);
}

bool dsm_ending_retain(const dsm_cluster *cluster) {
  return dsm_os_file_lock(&cluster->space.control, RETAINING, DSM_OS_EXCLUSIVE);
}

/* A descriptor that the program has closed reports every lock as held, even the unused next one. */
bool dsm_ending_is_retained(const dsm_cluster *cluster) {
  const dsm_os_segment *control = &cluster->space.control;
  return dsm_os_file_locked(control, RETAINING) && !dsm_os_file_locked(control, RETAINING + 1);
}
