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
#include "../stripe/value_source.h"

/* The number of replicas, limited by the route, and the condition. `if_version` is DSM_ANY_VERSION,
 * 0 for "only if absent", or the version that the object must have. */
typedef struct dsm_condition {
  uint32_t replicas;
  uint64_t if_version;
} dsm_condition;

/* On DSM_VERSION_CONFLICT, *version is the key's current version (0 if absent). Waits at most
 * call->wait_ms for the stripe's lock, then returns DSM_LOCK_TIMEOUT with nothing changed. */
dsm_status dsm_put(dsm_call *call, const dsm_key *key, const dsm_value *value,
                   dsm_condition condition, uint64_t *version);
/* Returns DSM_NOT_FOUND if the key is absent. Sets *version to the version of the deletion. */
dsm_status dsm_delete(dsm_call *call, const dsm_key *key, dsm_condition condition,
                      uint64_t *version);
/* Adds to a signed 64-bit counter. An absent key counts as 0. Fails with DSM_OVERFLOW or
 * DSM_WRONG_TYPE. */
dsm_status dsm_add(dsm_call *call, const dsm_key *key, int64_t difference, uint32_t replicas,
                   int64_t *result, uint64_t *version);

/* For restoring a checkpoint: puts the object with its original version if the key is absent, and
 * sets *stored accordingly. The stripe's generation advances past that version. Unless `source` is
 * NULL, it supplies the bytes, under the stripe's lock. If it ends early, nothing is stored. */
dsm_status dsm_put_restored(dsm_call *call, const dsm_key *key, const dsm_value *value,
                            const dsm_value_source *source, uint64_t version, uint32_t replicas,
                            bool *stored);

/* Replaces a lost object with an older value under a new version, and sets *stored accordingly. The
 * key must be marked as lost, or be absent while the stripe has unknown lost keys. In the second
 * case, the same change decrements their count. A value written since the loss is never
 * replaced. */
dsm_status dsm_put_lost(dsm_call *call, const dsm_key *key, const dsm_value *value,
                        uint32_t replicas, bool *stored);

#endif
