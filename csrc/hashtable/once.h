/* Calls that take effect once, however often they are repeated.
 *
 * The registry maps a call's `once` to its *record*, which has a checksum of the batch and one bit
 * for each shard. The part of the batch in one shard is a transaction: it logs each old value, and
 * setting the bit commits it. A repeated call skips the shards whose bits are set, so the order of
 * its keys does not matter. A claim also appends the hashes of the keys that it has added to the
 * shard's `answers`. Its answer thus stays the same, whatever happens to those keys.
 *
 *   I  the undo log names slots by their words, so the shard may grow during a transaction
 *   I  a record never moves, and only a clear frees it
 *
 * All functions need the shard's lock.
 */
#ifndef DSM_HASHTABLE_ONCE_H
#define DSM_HASHTABLE_ONCE_H

#include "shard.h"

#define DSM_HT_WAS_ABSENT UINT64_C(1) /* in the word of an entry of the undo log */

typedef struct dsm_ht_record_shm {
  uint64_t checksum; /* 0 until the record is complete */
  dsm_atomic_u64 done;
  uint64_t answers[]; /* of a claim: an offset in `answers` for each shard that has a key of it */
} dsm_ht_record_shm;

bool dsm_ht_once_is_done(const dsm_ht *table, const dsm_ht_shard_shm *shard, uint64_t record);
void dsm_ht_once_begin(dsm_ht_shard_shm *shard, uint64_t record);
void dsm_ht_once_commit(dsm_ht *table, dsm_ht_shard_shm *shard);
/* Ends the transaction that a kill or a failure has left, if any. The caller must then recount. */
dsm_status dsm_ht_once_recover(dsm_ht *table, dsm_ht_shard_shm *shard);

/* The unused entries in the undo log's current page. It starts empty. */
typedef struct dsm_ht_undo {
  dsm_ht_slot_shm *next, *end;
} dsm_ht_undo;

/* Extends the log, and sets *undo to its next entries. */
dsm_status dsm_ht_undo_extend(dsm_ht *table, dsm_ht_shard_shm *shard, dsm_ht_undo *undo);

#endif
