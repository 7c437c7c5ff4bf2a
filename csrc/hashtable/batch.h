/* One call on many keys.
 *
 * The call hashes a *chunk* of its keys, and sorts them by shard without a lock. It then applies
 * the *portion* of each shard under that shard's lock, in the order of the batch. It skips a locked
 * shard and returns to it later, so writers do not queue behind each other. A chunk fits the CPU's
 * cache, except with `once`, where it is the whole batch.
 *
 * A batch belongs to one thread. It holds no lock between two calls of dsm_ht_batch_run.
 */
#ifndef DSM_HASHTABLE_BATCH_H
#define DSM_HASHTABLE_BATCH_H

#include "hashtable.h"
#include "request.h"

void dsm_ht_batch_begin(dsm_ht_batch *batch, dsm_ht *table);
/* Continues the call. Run it again after DSM_RETRY, which allows for signals during a long call,
 * and after DSM_LOCK_TIMEOUT. It can fail with DSM_OVERFLOW, or as once.h and pool.h do. */
dsm_status dsm_ht_batch_run(dsm_ht_batch *batch, uint32_t wait_ms);
/* The index of the key whose sum has overflowed. */
uint64_t dsm_ht_batch_find_failed(const dsm_ht_batch *batch);
void dsm_ht_batch_end(dsm_ht_batch *batch);

#endif
