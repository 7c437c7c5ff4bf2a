/* The memory of a hash table: blocks whose sizes are powers of two, and the locks.
 *
 * A *place* names a byte of the file by its window, in the top byte, and its offset there. A
 * *block* is a place whose low six bits hold the logarithm of its size, the *order*. Nearly all
 * blocks are pages, so the smaller ones are never merged.
 *
 *   I  each block is in a free list, or exactly one word of a shard or of its arrays owns it
 *   I  ownership changes only through the pool's intent, a redo record of a few words. Every holder
 *      of the pool's lock completes an armed intent first
 *   I  no block is beyond `backed`, so no access raises SIGBUS (I-9)
 *
 * The caller holds the lock of the shard that has the owning words. The pool's lock is held only
 * for a few stores, so the wait for it has no limit. A function fails with DSM_STORE_FULL or DSM_OS
 * if the file cannot grow, or if this process cannot map it.
 */
#ifndef DSM_HASHTABLE_POOL_H
#define DSM_HASHTABLE_POOL_H

#include "table_layout.h"

#define DSM_HT_WINDOW_SHIFT 56
#define DSM_HT_BLOCK_BYTES_MIN UINT64_C(64)

typedef struct dsm_ht_change {
  uint64_t *word;
  uint64_t value;
} dsm_ht_change;

static inline void *dsm_ht_address(const dsm_ht *table, uint64_t block) {
  uint64_t offset = block & ((UINT64_C(1) << DSM_HT_WINDOW_SHIFT) - DSM_HT_BLOCK_BYTES_MIN);
  return (void *)(dsm_load_relaxed_u64(&table->windows[block >> DSM_HT_WINDOW_SHIFT]) + offset);
}

static inline unsigned dsm_ht_order(uint64_t block) {
  return block % DSM_HT_BLOCK_BYTES_MIN;
}

static inline uint64_t dsm_ht_block_bytes(uint64_t block) {
  return block ? UINT64_C(1) << dsm_ht_order(block) : 0;
}

/* The size of the smallest block that holds `bytes`. */
static inline uint64_t dsm_ht_round_to_block(uint64_t bytes) {
  return UINT64_C(2) << (63 - __builtin_clzll(dsm_max(bytes, DSM_HT_BLOCK_BYTES_MIN) - 1));
}

/* Returns false if the lock stays busy. Records a dead holder in `must_repair`. */
bool dsm_ht_lock(dsm_ht_lock_shm *lock, uint32_t wait_ms);

static inline void dsm_ht_unlock(dsm_ht_lock_shm *lock) {
  dsm_os_mutex_unlock(&lock->mutex);
}

/* Maps the windows up to that offset. */
dsm_status dsm_ht_map_windows(dsm_ht *table, uint64_t end);
void dsm_ht_unmap_windows(dsm_ht *table);

/* Maps every block that exists. */
static inline dsm_status dsm_ht_map_blocks(dsm_ht *table) {
  uint64_t backed = dsm_load_acquire_u64(&table->shared->backed);
  return backed <= dsm_load_acquire_u64(&table->mapped) ? DSM_OK
                                                        : dsm_ht_map_windows(table, backed);
}

dsm_status dsm_ht_pool_create(dsm_ht *table);
/* Completes what a dead process has left of a change or of a clear. */
dsm_status dsm_ht_pool_recover(dsm_ht *table);
/* Stores a new block in *owner, which is 0. Only the first word of the block is 0. */
dsm_status dsm_ht_pool_take(dsm_ht *table, uint64_t bytes, uint64_t *owner);
/* Frees the block of *owner, if it has one. */
dsm_status dsm_ht_pool_give(dsm_ht *table, uint64_t *owner);
/* Changes at most DSM_HT_INTENT_WORDS words atomically. */
dsm_status dsm_ht_pool_commit(dsm_ht *table, const dsm_ht_change *changes, unsigned count);

#endif
