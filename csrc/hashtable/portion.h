/* Applies the keys of a batch that belong to one shard. These are the hot loops of the table. */
#ifndef DSM_HASHTABLE_PORTION_H
#define DSM_HASHTABLE_PORTION_H

#include "request.h"

/* Needs the shard's lock, and releases it. After a failure, the keys before the failing one have
 * been applied, or none of them if the call has `once`. */
dsm_status dsm_ht_portion_apply(dsm_ht_batch *batch, dsm_ht_shard_shm *shard);

#endif
