/* This process's copy of the control header, which it uses to repair a corrupt header.
 *
 * The configuration never changes, and the process keeps a verified copy. For the other header
 * words and its own participant slot, it keeps the last valid values that it saw. The service
 * thread checks every heartbeat_ms. A caller that finds a corrupt state repairs it immediately.
 *
 *   I  a valid word is never overwritten, because each repair swaps against the corrupt value
 *   I  a slot is written under the registry lock, and only if no other process has taken it
 *   I  a word with no known value gets the value that preserves the data: running, detached
 *
 * Only the service thread calls dsm_header_guard_check. Any thread may call the other functions.
 */
#ifndef DSM_NODE_HEADER_GUARD_H
#define DSM_NODE_HEADER_GUARD_H

#include "../mem/space.h"

typedef struct dsm_header_guard {
  dsm_atomic_u32 revealed; /* 1: the header was seen complete, so it is not under construction */
  dsm_atomic_u32 stopped;  /* 1: this process has asked the cluster to stop */
  dsm_atomic_u32 detached; /* the last valid value of that word; 0: none seen */
  dsm_atomic_u64 epoch;
  uint32_t kind, incarnation, node; /* of this process's slot; kind 0: not known yet */
  dsm_os_process self;
} dsm_header_guard;

/* Checks the header and the slot, and restores corrupt words. Takes a lock only for a corrupt
 * slot. */
void dsm_header_guard_check(dsm_header_guard *guard, dsm_space *space);

/* Returns the cluster's state, after restoring it if it is corrupt. */
dsm_cluster_state dsm_header_guard_state(const dsm_header_guard *guard, const dsm_space *space);

/* Whether the cluster outlives its owner. */
bool dsm_header_guard_detached(const dsm_header_guard *guard, const dsm_space *space);

#endif
