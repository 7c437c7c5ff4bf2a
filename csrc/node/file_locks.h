/* The numbers of the control segment's file locks. The kernel releases a lock with its holder.
 *
 * lifetime/header.py repeats those that the guard uses, because it runs without the core. The
 * locks of units (dsm_native/_base/lifetime/unit.py) have much higher numbers.
 */
#ifndef DSM_NODE_FILE_LOCKS_H
#define DSM_NODE_FILE_LOCKS_H

#include "../base/limits.h"
#include "../os/os.h"

enum {
  DSM_FILE_LOCK_KEEPING = 0,  /* shared by the processes that keep the cluster alive (lifetime.h) */
  DSM_FILE_LOCK_STARTING = 1, /* plus a node's id: the right to start that node (spawner.h) */
  DSM_FILE_LOCK_IN_CHARGE = DSM_FILE_LOCK_STARTING + DSM_NODES_MAX, /* held by one guard */
  DSM_FILE_LOCK_RETAINING,      /* held during the final checkpoint (ending.h) */
  DSM_FILE_LOCK_UNUSED,         /* never held, so it appears locked only if the query fails */
  DSM_FILE_LOCK_GUARDED,        /* shared by all guards */
  DSM_FILE_LOCK_FORKING = 1024, /* plus a slot: held until a child has taken it (fork_pins.h) */
};
_Static_assert(DSM_FILE_LOCK_IN_CHARGE == 64 && DSM_FILE_LOCK_GUARDED == 67, "update header.py");

/* For a process that leaves. If several do so at once, the last one to unlock gets the lock. */
static inline bool dsm_file_lock_as_last(const dsm_os_segment *control) {
  if (dsm_os_file_lock(control, DSM_FILE_LOCK_KEEPING, DSM_OS_EXCLUSIVE)) return true;
  dsm_os_file_lock(control, DSM_FILE_LOCK_KEEPING, DSM_OS_UNLOCKED);
  return dsm_os_file_lock(control, DSM_FILE_LOCK_KEEPING, DSM_OS_EXCLUSIVE);
}

#endif
