/* Changes objects: put, delete and add. Each is one intent over all replicas, backups first (I-3).
 *
 *   1 lock the stripe
 *   2 find the key at every replica
 *   3 check the condition
 *   4 reserve a slot and an extent at every replica (may fail; has no visible effect)
 *   5 fill the extents
 *   6 list the stores, arm the intent, apply it, clear it
 *   7 release unused space and unlock
 *
 * A kill leaves the old value before the intent is armed, and the new value afterwards. A failed
 * change has no effect. Step 5 copies the value under the stripe's lock and without the GIL.
 */
#ifndef DSM_OBJECT_WRITE_H
#define DSM_OBJECT_WRITE_H

#include "../stripe/change.h"

/* Replicas wanted (at most those of the route) and the condition: DSM_ANY_VERSION, 0 for "only if
 * absent", or the version that the object must have. */
typedef struct dsm_condition {
  uint32_t replicas;
  uint64_t if_version;
} dsm_condition;

/* DSM_VERSION_CONFLICT: *version is what the key has now (0: absent). Blocks for the stripe's lock
 * at most call->wait_ms, then DSM_LOCK_TIMEOUT with nothing changed. */
dsm_status dsm_put(dsm_call *call, const dsm_key *key, const dsm_value *value,
                   dsm_condition condition, uint64_t *version);
/* DSM_NOT_FOUND if absent. *version: the version at which the key ceased to be. */
dsm_status dsm_delete(dsm_call *call, const dsm_key *key, dsm_condition condition,
                      uint64_t *version);
/* Adds to a signed 64-bit counter; an absent key counts as 0. DSM_OVERFLOW, DSM_WRONG_TYPE. */
dsm_status dsm_add(dsm_call *call, const dsm_key *key, int64_t difference, uint32_t replicas,
                   int64_t *result, uint64_t *version);

/* For a cluster that is being filled from a checkpoint: puts the object with the version that it
 * had, if the key is absent; *stored tells. The stripe's generation grows beyond it. */
dsm_status dsm_put_back(dsm_call *call, const dsm_key *key, const dsm_value *value,
                        uint64_t version, uint32_t replicas, bool *stored);

/* Puts an older copy in the place of an object that was lost: with a new version, and only if the
 * key is marked as lost, or is absent while the stripe has lost keys that nobody knows; those are
 * then one fewer, by the same store. *stored tells. What was put meanwhile is never replaced. */
dsm_status dsm_put_lost(dsm_call *call, const dsm_key *key, const dsm_value *value,
                        uint32_t replicas, bool *stored);

#endif
