/* The file lock that retains a stopped cluster for its final checkpoint. */
#include "ending.h"

#include "file_locks.h"
#include "lifetime.h"

bool dsm_ending_is_due(const dsm_cluster *cluster) {
  const dsm_space *space = &cluster->space;
  if (!cluster->keeps || dsm_lifetime_linger_ms(space) != 0) return false;
  return dsm_file_lock_as_last(&space->control);
}

bool dsm_ending_retain(const dsm_cluster *cluster) {
  return dsm_os_file_lock(&cluster->space.control, DSM_FILE_LOCK_RETAINING, DSM_OS_EXCLUSIVE);
}

/* A descriptor that the program has closed reports every lock as held, even the unused one. */
bool dsm_ending_is_retained(const dsm_cluster *cluster) {
  const dsm_os_segment *control = &cluster->space.control;
  return dsm_os_file_locked(control, DSM_FILE_LOCK_RETAINING) &&
         !dsm_os_file_locked(control, DSM_FILE_LOCK_UNUSED);
}
