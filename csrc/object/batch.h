/* Puts one key of a batch, whose cache lines the caller has prefetched (stripe/prefetch.h).
 *
 * The prefetch has decoded the key's route and tables already. If they are still the same under the
 * lock, and a small value replaces one in the same slab, the put lists its stores in a single pass.
 * The intent has the same stores in the same order as that of dsm_put, so a kill has the same
 * effects. In every other case, including corruption, nothing is changed.
 */
#ifndef DSM_OBJECT_BATCH_H
#define DSM_OBJECT_BATCH_H

#include "../stripe/prefetch.h"

/* Returns the new version, or 0 if the caller must use dsm_put. It does not wait for the lock. */
uint64_t dsm_batch_overwrite(dsm_space *space, const dsm_ahead *ahead, const dsm_key *key,
                             const dsm_value *value, uint32_t replicas);

#endif
