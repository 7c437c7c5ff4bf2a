/* Overwrites a small value in a single pass, which is the usual put.
 *
 * It applies if every replica has the key, and has space for the new object in the old one's narrow
 * slab. The intent has the same stores in the same order as that of dsm_put_locked, so a kill has
 * the same effects. In every other case, including corruption and a running checkpoint, nothing is
 * changed. Both functions then return 0, and otherwise the new version.
 */
#ifndef DSM_OBJECT_OVERWRITE_H
#define DSM_OBJECT_OVERWRITE_H

#include "../stripe/change.h"

/* Whether the new object can be written in a single pass. */
static inline bool dsm_overwrite_suits(const dsm_key *key, const dsm_value *value) {
  return value->part_count == 1 && value->codec < DSM_CODEC_ABSENT &&
         !dsm_slab_is_wide(sizeof(dsm_object_shm) + key->length + value->length);
}

/* Follows dsm_change_fetch, for a value that suits. The caller holds the stripe's lock. */
uint64_t dsm_overwrite_locked(const dsm_change *change, const dsm_table *tables,
                              const dsm_value *value);

/* For one key of a batch, whose route and tables a prefetch has decoded (stripe/prefetch.h). It
 * takes the lock if that needs no wait, and uses them if they are still the same. */
uint64_t dsm_batch_overwrite(dsm_space *space, const dsm_ahead *ahead, const dsm_key *key,
                             const dsm_value *value, uint32_t replicas);

#endif
