/* Blocks: reused ranges of a memory file, each of which carries one large buffer of a message.
 *
 * A sender fills a block, and its receiver may use the bytes in place. Each block has a fixed place
 * far out in the sparse file, so only its pages are allocated. One word holds its state:
 *
 *   state         next                                     a kill here leaves
 *   free          held, by dsm_blocks_take                 nothing
 *   held(process) sent, or free by dsm_blocks_release      a block that a trim or a take empties
 *   sent(ticket)  held by dsm_blocks_claim, or dropped     nothing, if its message was published
 *
 * The carrier of the messages chooses the tickets. It drops the ticket of a message that was never
 * published, or whose receiver has died before its claim. A free block with pages is *idle*.
 *
 *   I  each change of state is one compare-and-swap, so no process ever waits for another
 *   I  only its holder changes a block's pages, size or epoch. A free or sent block has all pages
 *   I  a block is at most twice as large as its buffer
 *   I  the file never shrinks, because that would also take the pages of a detached mapping
 *   I  only processes of one pid namespace declare each other dead
 */
#ifndef DSM_MEM_BLOCKS_H
#define DSM_MEM_BLOCKS_H

#include "../os/os.h"

#define DSM_BLOCKS 512u                        /* also returned if there is no block */
#define DSM_BLOCK_BYTES_MIN (256u << 10)       /* a smaller buffer is cheaper to copy */
#define DSM_BLOCK_STRIDE (UINT64_C(1) << 38)   /* the distance of two blocks */
#define DSM_BLOCKS_START (UINT64_C(1) << 60)   /* the file's other contents end here */
#define DSM_BLOCKS_TABLE_ALIGNMENT (64u << 10) /* the largest page */

typedef struct dsm_block_shm {
  dsm_atomic_u64 state;
  dsm_atomic_u64 bytes;   /* of its pages, or 0 */
  dsm_atomic_u64 epoch;   /* changes when it gets new pages */
  dsm_atomic_u64 used_ns; /* when it last became free */
} dsm_block_shm;

/* Zeros are an empty table. */
typedef struct dsm_blocks_shm {
  dsm_atomic_u64 pid_namespace; /* of the first process that has identified itself */
  dsm_atomic_u64 trim_ns;       /* when the next trim is due, or 0 */
  dsm_atomic_u64 count;         /* no later block has ever been taken */
  dsm_atomic_u64 next_check;    /* the block whose holder a take checks next */
  dsm_block_shm blocks[DSM_BLOCKS];
} dsm_blocks_shm;

_Static_assert(sizeof(dsm_blocks_shm) == 32 + DSM_BLOCKS * 32, "no block straddles a cache line");

/* The calling process, which is read on first use. A forked child must zero it. */
typedef struct dsm_holder {
  dsm_atomic_u64 word, pid_namespace;
} dsm_holder;

/* A process's handle. Any of its threads may use it. */
typedef struct dsm_blocks {
  dsm_blocks_shm *shared;
  dsm_holder *holder;
  int file;
} dsm_blocks;

static inline uint64_t dsm_block_offset(uint32_t index) {
  return DSM_BLOCKS_START + index * DSM_BLOCK_STRIDE;
}

/* The state of a block that the calling process holds, which is never 0. */
uint64_t dsm_blocks_self(const dsm_blocks *table);
/* Whether the process with that result of dsm_blocks_self has exited. */
bool dsm_blocks_is_dead(const dsm_blocks *table, uint64_t holder);

/* Takes a block for a buffer of this size. With *is_new, the caller must back it, or else release
 * it as empty. There is none if the kernel cannot punch holes. */
uint32_t dsm_blocks_take(const dsm_blocks *table, uint64_t bytes, bool *is_new);
bool dsm_blocks_holds(const dsm_blocks *table, uint32_t index);
/* Whether another process holds the block. */
bool dsm_blocks_is_lent(const dsm_blocks *table, uint32_t index);
/* The size of all blocks, in any state. */
uint64_t dsm_blocks_count_bytes(const dsm_blocks *table);
/* These three do nothing if the block is not in the state that they expect. */
void dsm_blocks_send(const dsm_blocks *table, uint32_t index, uint64_t ticket);
bool dsm_blocks_claim(const dsm_blocks *table, uint32_t index, uint64_t ticket);
void dsm_blocks_release(const dsm_blocks *table, uint32_t index, bool is_empty);
/* Frees the blocks that were sent with this ticket, which is below 2^62, and are unclaimed. */
void dsm_blocks_drop(const dsm_blocks *table, uint64_t ticket);
/* Whether a block that the caller is about to release should retain its pages. The idle blocks get
 * at most `bound` bytes. */
bool dsm_blocks_may_idle(const dsm_blocks *table, uint32_t index, uint64_t bound);

/* A trim empties the blocks of dead processes, and those that have been idle for a second. With
 * `is_complete`, it empties all idle ones. */
bool dsm_blocks_trim_due(const dsm_blocks *table);
void dsm_blocks_trim(const dsm_blocks *table, bool is_complete);
/* Frees the file from `start` on, because no message will be read any more. Only the blocks that
 * live processes hold stay. Their mappings keep the file alive. */
void dsm_blocks_end(const dsm_blocks *table, uint64_t start);

#endif
