/* The memory blocks of queues, allocated as items arrive and freed as they leave.
 *
 * One word per block holds its owning queue and the next block of its chain. These words are the
 * only state, so there is no free list that a kill could corrupt.
 *
 *   I  before a queue takes blocks or leaves one, it records them in a word of its own. The process
 *      that inherits its lock can thus find and free all blocks that may be outside a chain
 *   I  a block's memory is released before it counts as free, and is backed before it joins a chain
 *   I  a kernel page that holds several blocks is released with the last of them. The queue borrows
 *      the free ones meanwhile. After a kill, dropping its own block again returns them
 *
 * All functions that take a queue need the lock of its record. All may be killed anywhere.
 */
#ifndef DSM_SYNC_SYNC_BLOCK_H
#define DSM_SYNC_SYNC_BLOCK_H

#include "sync.h"

/* One request for memory costs as much as a few hundred items. */
#define DSM_SYNC_BLOCKS_AT_ONCE 64u

/* A note records the first block and the number of consecutive blocks. */
static inline uint64_t dsm_sync_note_make(uint32_t block, uint32_t count) {
  return (uint64_t)block << 8 | count;
}

/* Allocates up to *count backed, linked blocks and records them in *note. The caller adds them to a
 * chain with one store and then clears the note. Can fail with DSM_STORE_FULL or DSM_TOO_MANY. */
dsm_status dsm_sync_blocks_take(dsm_call *call, const dsm_sync *sync, dsm_atomic_u64 *note,
                                uint32_t *first, uint32_t *count);
/* Frees the block and releases its memory. */
void dsm_sync_block_drop(const dsm_space *space, const dsm_sync *sync, uint32_t block);
/* Frees all blocks of a record without following its chains, by reading every block's word. */
void dsm_sync_blocks_drop_all(dsm_call *call, const dsm_sync *sync);
/* The block that follows, or 0; DSM_CORRUPT if the block is not this queue's. */
dsm_status dsm_sync_block_next(dsm_call *call, const dsm_sync *sync, uint32_t block,
                               uint32_t *next);
void dsm_sync_block_link(const dsm_space *space, const dsm_sync *sync, uint32_t block,
                         uint32_t next);
bool dsm_sync_block_ours(const dsm_space *space, const dsm_sync *sync, uint32_t block);
/* Adds the size of each block to its owner's element of `bytes`, and returns the sum. */
uint64_t dsm_sync_blocks_measure(const dsm_space *space, uint64_t *bytes, uint32_t records);

static inline uint8_t *dsm_sync_block(const dsm_space *space, uint32_t block) {
  return space->control.base + space->layout.sync_block_data +
         (uint64_t)(block - 1) * DSM_SYNC_BLOCK_BYTES;
}

#endif
