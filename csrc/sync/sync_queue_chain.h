/* A queue's memory: its words, its chain of item blocks, and the claims that hold taken items.
 * Internal to sync_queue*.c.
 *
 *   I  the first block holds the head item or directly precedes it. The last block holds the newest
 *      item. `first` and `last` each give a block and the positions that it covers
 *   I  an item may end in the block after `last`. `last` then advances right after the commit, or
 *      during repair
 *   I  blocks after the last are spares for future items. A queue keeps as many as its items fill,
 *      or 8 if it is short, so that a fluctuating queue rarely allocates memory
 *   I  blocks of claims, with 51 each, form a separate chain. Its first block exists before any
 *      item needs a claim, so items can be taken even when memory is exhausted. The others are
 *      freed once no claim is in use
 */
#ifndef DSM_SYNC_SYNC_QUEUE_CHAIN_H
#define DSM_SYNC_SYNC_QUEUE_CHAIN_H

#include "../mem/lock.h"
#include "../mem/store_file.h"
#include "sync_block.h"
#include "sync_queue.h"

#define DSM__QUEUE_HEAD 0  /* record words, which consumers write */
#define DSM__QUEUE_TAKEN 1 /* derived: claims in use */
#define DSM__QUEUE_AGAIN 2 /* derived: claims whose item awaits redelivery */
#define DSM__QUEUE_DONE 3  /* calls of task_done, less the ranked items that were put */
#define DSM__QUEUE_FREE 4  /* derived: first free claim, or 0; its `position` links the next */
#define DSM__QUEUE_FIRST 5
#define DSM__QUEUE_TAIL 0 /* far words, which producers write */
#define DSM__QUEUE_LAST 1
#define DSM__QUEUE_NOTE 2   /* blocks that may be in no chain (sync_block.h); 0 when unlocked */
#define DSM__QUEUE_CLAIMS 3 /* the first block with claims, or 0 */
#define DSM__QUEUE_SPARES 4 /* derived: blocks after the last one */
#define DSM__QUEUE_FIRST_AGAIN 5 /* derived: the next claim to redeliver, or 0 */
#define DSM__QUEUE_EXTRA_PUT 6   /* derived: continuation slots before the tail */
#define DSM__QUEUE_EXTRA_TAKEN 7 /* derived: continuation slots before the head */
#define DSM__QUEUE_SHUTDOWN 0    /* rare words; 0, or dropped items 42 | immediate 1 | 1 */
#define DSM__QUEUE_RESERVED 1    /* derived: abandoned claims 22 | live reservations 22 */
#define DSM__QUEUE_TREE 2        /* the block with the header of the ranked items, or 0 */

#define DSM__QUEUE_IMMEDIATE 2u
#define DSM__QUEUE_DROPPED_SHIFT 2
#define DSM__QUEUE_ABANDONED_SHIFT 22

#define DSM__QUEUE_WIDE_BITS 8u   /* log2 of a slot's size */
#define DSM__QUEUE_NARROW_BITS 6u /* the same for a slot with a shorter `bytes` */

#define DSM__CLAIM_FREE 0u
#define DSM__CLAIM_TAKEN 1u
#define DSM__CLAIM_REQUEUED 2u
#define DSM__CLAIM_RESERVED 3u /* without a party, it is abandoned */
#define DSM__CLAIM_PARTICIPANT_SHIFT 2
#define DSM__CLAIM_INCARNATION_SHIFT 13
#define DSM__CLAIM_INCARNATION_BITS 11
#define DSM__CLAIM_INCARNATION_MASK ((1u << DSM__CLAIM_INCARNATION_BITS) - 1)
#define DSM__CLAIM_SERIAL_MASK ((1u << 20) - 1)
#define DSM__CLAIM_SERIAL_SHIFT 24

#define DSM__CLAIMS_PER_BLOCK                                                                      \
  (DSM_SYNC_BLOCK_BYTES / (sizeof(dsm_sync_claim_shm) + sizeof(dsm_sync_slot_shm)))
#define DSM__CLAIM_BITS 6 /* a claim's id is block | index in the block */

static inline bool dsm__queue_acknowledges(const dsm_sync *sync) {
  return sync->settings[DSM_SYNC_QUEUE_ACKNOWLEDGE];
}

/* The queues of mp.Manager have narrow slots, so that a small item takes about as much memory as
 * its Python object. The format of every other cluster has wide slots. */
static inline unsigned dsm__queue_slot_bits(const dsm_space *space, const dsm_sync *sync) {
  bool is_narrow = space->config.node_count == 1 && !dsm__queue_acknowledges(sync) &&
                   dsm_store_file_used(&space->config);
  return is_narrow ? DSM__QUEUE_NARROW_BITS : DSM__QUEUE_WIDE_BITS;
}

/* The number of slots in a block, which is a power of two. */
static inline uint64_t dsm__queue_block_slots(unsigned bits) {
  return DSM_SYNC_BLOCK_BYTES >> bits;
}

static inline dsm_sync_claim_shm *dsm__queue_claim(const dsm_space *space, uint32_t claim) {
  uint8_t *block = dsm_sync_block(space, claim >> DSM__CLAIM_BITS);
  return (dsm_sync_claim_shm *)(void *)block + (claim & ((1u << DSM__CLAIM_BITS) - 1));
}

static inline dsm_sync_slot_shm *dsm__queue_claim_slot(const dsm_space *space, uint32_t claim) {
  uint8_t *block = dsm_sync_block(space, claim >> DSM__CLAIM_BITS);
  return (dsm_sync_slot_shm *)(void *)(block + DSM__CLAIMS_PER_BLOCK * sizeof(dsm_sync_claim_shm)) +
         (claim & ((1u << DSM__CLAIM_BITS) - 1));
}

static inline uint64_t dsm__queue_serial_of(uint64_t state) {
  return state >> DSM__CLAIM_SERIAL_SHIFT & DSM__CLAIM_SERIAL_MASK;
}

/* A free claim keeps its serial and each delivery increments it, so that old receipts are
 * rejected. */
static inline uint64_t dsm__queue_taken_state(const dsm_space *space, uint64_t before) {
  dsm_sync_party self = dsm_sync_party_self(space);
  return ((dsm__queue_serial_of(before) + 1) & DSM__CLAIM_SERIAL_MASK) << DSM__CLAIM_SERIAL_SHIFT |
         (uint64_t)(self >> DSM_SYNC_SLOT_BITS & DSM__CLAIM_INCARNATION_MASK)
             << DSM__CLAIM_INCARNATION_SHIFT |
         (uint64_t)(self & DSM_SYNC_SLOT_MASK) << DSM__CLAIM_PARTICIPANT_SHIFT | DSM__CLAIM_TAKEN;
}

static inline uint64_t dsm__queue_with_state(uint64_t before, uint64_t state) {
  return dsm__queue_serial_of(before) << DSM__CLAIM_SERIAL_SHIFT | state;
}

static inline int dsm_sync_priority_compare(dsm_sync_priority one, dsm_sync_priority other) {
  if (one.high != other.high) return one.high < other.high ? -1 : 1;
  return (one.low > other.low) - (one.low < other.low);
}

static inline dsm_status dsm__queue_read(dsm_call *call, const dsm_sync *sync,
                                         const dsm_atomic_u64 *word, uint64_t *value) {
  return dsm_sync_read(call, sync, word, "the queue's state is corrupt", value);
}

static inline dsm_status dsm__queue_read_rare(dsm_call *call, const dsm_sync *sync, unsigned word,
                                              uint64_t *value) {
  return dsm__queue_read(call, sync, &sync->record->rare_words[word], value);
}

static inline dsm_status dsm__queue_count_reserved(dsm_call *call, const dsm_sync *sync,
                                                   uint64_t *reserved, uint64_t *abandoned) {
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_RESERVED, reserved));
  *abandoned = *reserved >> DSM__QUEUE_ABANDONED_SHIFT;
  *reserved &= (1u << DSM__QUEUE_ABANDONED_SHIFT) - 1;
  return DSM_OK;
}

/* Fills one slot. If `continued`, it must be full. */
void dsm__queue_slot_write(const dsm_space *space, const dsm_sync *sync, dsm_sync_slot_shm *slot,
                           uint64_t position, uint8_t codec, const void *bytes, uint32_t size,
                           bool continued);
/* Fills the slots from `tail` on, without committing them. *end: the position after the item. */
dsm_status dsm__queue_item_write(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                                 uint8_t codec, const void *bytes, uint32_t length, uint64_t *end);
/* Copies the item at `head`. *end: the position after the item, also if it is corrupted; `head` if
 * the chain is corrupted. */
dsm_status dsm__queue_item_read(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                                dsm_sync_item *out, uint64_t *end);
/* Copies any waiting item and advances past it. `block` is as for dsm__queue_following. */
dsm_status dsm__queue_item_peek(dsm_call *call, const dsm_sync *sync, uint64_t tail,
                                uint64_t *position, uint32_t *block, dsm_sync_item *out);
/* Copies one slot, if its checksum matches that queue and position. */
dsm_status dsm__queue_slot_read(dsm_call *call, const dsm_sync *sync, const dsm_sync_slot_shm *slot,
                                uint64_t position, dsm_sync_item *out);
/* Counts the continuation slots between two positions. */
dsm_status dsm__queue_count_continuations(dsm_call *call, const dsm_sync *sync, uint64_t head,
                                          uint64_t tail, uint64_t *count);
/* The number of items between head and tail. */
dsm_status dsm__queue_length(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                             uint64_t *length);

/* The slot at the head of a queue that is not empty. */
dsm_status dsm__queue_first(dsm_call *call, const dsm_sync *sync, uint64_t head,
                            dsm_sync_slot_shm **slot);
/* Finds the slot for the next item. Can fail with DSM_STORE_FULL or DSM_TOO_MANY. */
dsm_status dsm__queue_last(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                           dsm_sync_slot_shm **slot);
/* The first slot of the block after the last one, which starts at `position`. */
dsm_status dsm__queue_beyond_last(dsm_call *call, const dsm_sync *sync, uint64_t head,
                                  uint64_t position, dsm_sync_slot_shm **slot);
/* Advances `last` if the newest item ends in the block after it. */
dsm_status dsm__queue_follow_tail(dsm_call *call, const dsm_sync *sync, uint64_t tail);
/* Advances from the slot of `position` to the slot of the next position. */
dsm_status dsm__queue_following(dsm_call *call, const dsm_sync *sync, uint64_t position,
                                uint32_t *block, dsm_sync_slot_shm **slot);
/* After a death: frees the blocks that are in no chain, and recounts the spare blocks. */
dsm_status dsm__queue_chain_repair(dsm_call *call, const dsm_sync *sync);

/* These two lend the spares to another chain, and need the chain of items. The first notes the
 * block, and allocates more spares for a queue with many `items`. The caller links the block and
 * clears the note. The second takes a block that the caller has noted and unlinked. */
dsm_status dsm__queue_block_take(dsm_call *call, const dsm_sync *sync, uint64_t items,
                                 uint32_t *block);
dsm_status dsm__queue_block_release(dsm_call *call, const dsm_sync *sync, uint32_t block);

/* Advances *claim to the next claim. 0 stands for both the start and the end. */
dsm_status dsm__queue_claim_next(dsm_call *call, const dsm_sync *sync, uint32_t *claim);
/* Finds the first free claim, which stays in the list until the caller takes it. */
dsm_status dsm__queue_next_free(dsm_call *call, const dsm_sync *sync, uint32_t *claim);
/* Frees a claim with one store, and leaves the derived words to the caller. */
dsm_status dsm__queue_mark_free(dsm_call *call, const dsm_sync *sync, uint32_t claim);
/* Adds a block of free claims. */
dsm_status dsm__queue_claims_add(dsm_call *call, const dsm_sync *sync);
/* Creates both chains, so that a reference or a ranked item is deliverable even if memory is
 * exhausted by then (I-9). */
dsm_status dsm__queue_prepare_claims(dsm_call *call, const dsm_sync *sync);
/* Call this when no claim is in use. All blocks of claims except one become spares. */
dsm_status dsm__queue_claims_release(dsm_call *call, const dsm_sync *sync, bool *released);

/* Add an item to the redelivery heap, and remove the first one. The caller updates their count. */
dsm_status dsm__queue_again_add(dsm_call *call, const dsm_sync *sync, uint32_t claim);
dsm_status dsm__queue_again_take(dsm_call *call, const dsm_sync *sync, uint32_t *claim);
/* The priority of the first one. The heap must not be empty. */
dsm_status dsm__queue_again_priority(dsm_call *call, const dsm_sync *sync, dsm_sync_priority *out);

/* Takes the next item into a claim. The lock must be held, as for all functions below. */
dsm_status dsm__queue_take(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                           bool may_redeliver, dsm_sync_item *out);
/* Turns the item of a claim into a ranked one. A taken item retains its priority.
 * Fails as dsm__queue_complete and dsm__ranked_add do. */
dsm_status dsm__queue_rank_claim(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                 uint64_t receipt, dsm_sync_key key);
/* Takes a claim as the reservation of a reference. */
dsm_status dsm__queue_reserve(dsm_call *call, const dsm_sync *sync, const void *bytes,
                              uint32_t length, dsm_sync_item *out);
/* Copies an abandoned claim, and sets out->is_dropped to whether there is one. */
dsm_status dsm__queue_find_abandoned(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out);
/* Notes that the reservation ends when the tail leaves that position. DSM_NOT_OWNER. */
dsm_status dsm__queue_begin_put(dsm_call *call, const dsm_sync *sync,
                                const dsm_sync_item *reservation, uint64_t tail);
/* Frees a claim if `done`. Otherwise its item is requeued, or its reservation is abandoned. */
dsm_status dsm__queue_complete(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                               uint64_t receipt, bool done);
/* Recomputes the derived words. It frees claims that the head has not passed, and reservations that
 * the tail has passed. */
dsm_status dsm__queue_count_claims(dsm_call *call, const dsm_sync *sync);
/* Frees all claims, regardless of their holders. */
dsm_status dsm__queue_free_claims(dsm_call *call, const dsm_sync *sync);

#endif
