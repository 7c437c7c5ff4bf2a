/* The lock of a shard, whose next holder repairs what a killed process has left.
 *
 *   change     a kill leaves                                    the repair
 *   a value    the old or the new one
 *   insertion  no key, or the key: its word is stored last      counts keys and garbage again
 *   removal    a `hole`, into which later keys are moving       moves the rest of them
 *   rebuild    the old arrays or the new ones, and spare ones   frees the spare ones
 *   `once`     an undo log (once.h)                             undoes an uncommitted call
 *
 * A repair may itself be killed, and then starts again.
 */
#ifndef DSM_HASHTABLE_SHARD_LOCK_H
#define DSM_HASHTABLE_SHARD_LOCK_H

#include "shard.h"

/* Locks a shard, and repairs it if necessary. After a failure, such as DSM_LOCK_TIMEOUT, the lock
 * is not held. */
dsm_status dsm_ht_shard_take(dsm_ht *table, dsm_ht_shard_shm *shard, uint32_t wait_ms);
/* Undoes what a failed change has left, as after a kill, and releases the lock. */
void dsm_ht_shard_abandon(dsm_ht *table, dsm_ht_shard_shm *shard);

#endif
