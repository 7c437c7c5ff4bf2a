/* Blocks of memory that queues are made of: taken as items come, given back as they go.
 *
 * A word per block says whose it is, and which one follows it in a chain of that queue. The words
 * are all there is to know: no list of free blocks that a kill could tear.
 *
 *   I  a queue notes the blocks that it is about to take, or the one that it is about to leave, in
 *      a word of its own before it does. So whoever inherits its lock finds all that may be in no
 *      chain, and gives them back.
 *   I  a block loses its memory before it counts as free, and has memory before it is in a chain.
 *
 * All are called with the lock of the queue's record held, and may be killed anywhere.
 */
#ifndef DSM_SYNC_SYNC_BLOCK_H
#define DSM_SYNC_SYNC_BLOCK_H

#include "sync.h"

#define DSM_SYNC_BLOCKS_AT_ONCE 64u /* asking for memory costs as much as some hundred items */

/* A note: the first block | how many follow each other by number. */
static inline uint64_t dsm_sync_note_make(uint32_t block, uint32_t count) {
  return (uint64_t)block << 8 | count;
}

/* Takes up to *count blocks, chained, with memory, and noted: to be put into a chain by one store,
 * then the note is to be 0. DSM_STORE_FULL, DSM_TOO_MANY. */
dsm_status dsm_sync_blocks_take(dsm_call *call, const dsm_sync *sync, dsm_atomic_u64 *note,
                                uint32_t *first, uint32_t *count);
/* Gives the block back, with its memory. */
void dsm_sync_block_drop(const dsm_space *space, uint32_t block);
/* The block that follows, or 0; DSM_CORRUPT if the block is not this queue's. */
dsm_status dsm_sync_block_next(dsm_call *call, const dsm_sync *sync, uint32_t block,
                               uint32_t *next);
void dsm_sync_block_link(const dsm_space *space, const dsm_sync *sync, uint32_t block,
                         uint32_t next);
bool dsm_sync_block_ours(const dsm_space *space, const dsm_sync *sync, uint32_t block);

static inline uint8_t *dsm_sync_block(const dsm_space *space, uint32_t block) {
  return space->control.base + space->layout.sync_block_data +
         (uint64_t)(block - 1) * DSM_SYNC_BLOCK_BYTES;
}

#endif
