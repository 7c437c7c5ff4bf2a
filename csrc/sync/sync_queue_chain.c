/* Advances both ends of a queue's chain of blocks. */
#include "sync_queue_chain.h"

#include "../base/crash.h"
#include "sync_kind.h"

#define BLOCK_BITS 14
#define TURN_BITS 20 /* an end is block | low bits of position / slots per block */
#define TURN_MASK ((1u << TURN_BITS) - 1)
#define SPARES_MAX 8u

_Static_assert(DSM_SYNC_BLOCK_BYTES == 1u << BLOCK_BITS, "positions are divided by shifting");
_Static_assert(DSM__CLAIMS_PER_BLOCK <= 1u << DSM__CLAIM_BITS, "a claim's number fits");

/* `bits` is always the result of dsm__queue_slot_bits. */
static uint64_t whole_blocks(uint64_t slots, unsigned bits) {
  return slots >> (BLOCK_BITS - bits);
}

static uint64_t end_of(uint32_t block, uint64_t position, unsigned bits) {
  return (uint64_t)block << TURN_BITS | (whole_blocks(position, bits) & TURN_MASK);
}

static bool is_for(uint64_t end, uint64_t position, unsigned bits) {
  return end >> TURN_BITS && (end & TURN_MASK) == (whole_blocks(position, bits) & TURN_MASK);
}

static dsm_status slot_of(dsm_call *call, const dsm_sync *sync, uint64_t end, uint64_t position,
                          unsigned bits, dsm_sync_slot_shm **slot) {
  uint64_t block = end >> TURN_BITS;
  if (DSM_UNLIKELY(block == 0 || block > call->space->layout.sync_block_count))
    return dsm_sync_fail_corrupt(call, sync, "the queue's head or tail is corrupt");
  uint64_t offset = (position << bits) % DSM_SYNC_BLOCK_BYTES;
  *slot = (dsm_sync_slot_shm *)(void *)(dsm_sync_block(call->space, (uint32_t)block) + offset);
  return DSM_OK;
}

/* Links a noted block after the last one, as a spare. */
static dsm_status keep(dsm_call *call, const dsm_sync *sync, uint32_t block) {
  const dsm_space *space = call->space;
  dsm_sync_shm *record = sync->record;
  uint64_t spares, last;
  uint32_t next;
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_SPARES], &spares));
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_LAST], &last));
  DSM_TRY(dsm_sync_block_next(call, sync, (uint32_t)(last >> TURN_BITS), &next));
  dsm_sync_block_link(space, sync, block, next);
  DSM_CRASH_POINT("sync.queue.keeping");
  dsm_sync_block_link(space, sync, (uint32_t)(last >> TURN_BITS), block);
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_SPARES], spares + 1);
  DSM_CRASH_POINT("sync.queue.kept");
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_NOTE], 0);
  return DSM_OK;
}

/* Unlinks a spare block and notes it. *block is 0 if there is none. */
static dsm_status take_spare(dsm_call *call, const dsm_sync *sync, uint32_t *block) {
  const dsm_space *space = call->space;
  dsm_sync_shm *record = sync->record;
  uint64_t spares, last;
  uint32_t next;
  *block = 0;
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_SPARES], &spares));
  if (spares == 0) return DSM_OK;
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_LAST], &last));
  DSM_TRY(dsm_sync_block_next(call, sync, (uint32_t)(last >> TURN_BITS), block));
  DSM_TRY(dsm_sync_block_next(call, sync, *block, &next));
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_NOTE], dsm_sync_note_make(*block, 1));
  dsm_sync_block_link(space, sync, (uint32_t)(last >> TURN_BITS), next);
  DSM_CRASH_POINT("sync.queue.unspared");
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_SPARES], spares - 1);
  return DSM_OK;
}

/* Frees the spare blocks that exceed the number of blocks that the items fill. */
static dsm_status trim(dsm_call *call, const dsm_sync *sync) {
  const dsm_space *space = call->space;
  dsm_sync_shm *record = sync->record;
  uint64_t head, tail, spares;
  uint32_t block;
  DSM_TRY(dsm__queue_read(call, sync, &record->words[DSM__QUEUE_HEAD], &head));
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_TAIL], &tail));
  uint64_t most =
      whole_blocks((tail - head) & DSM_SEAL_VALUE_MASK, dsm__queue_slot_bits(space, sync));
  if (most > DSM_SYNC_BLOCKS_AT_ONCE) most = DSM_SYNC_BLOCKS_AT_ONCE;
  if (most < SPARES_MAX) most = SPARES_MAX;
  for (;;) {
    DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_SPARES], &spares));
    if (spares <= most) return DSM_OK;
    DSM_TRY(take_spare(call, sync, &block));
    dsm_sync_block_drop(space, sync, block);
    dsm_sync_set(space, &record->far_words[DSM__QUEUE_NOTE], 0);
  }
}

static dsm_status leave_first(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t *end) {
  const dsm_space *space = call->space;
  dsm_atomic_u64 *note = &sync->record->far_words[DSM__QUEUE_NOTE];
  uint32_t old = (uint32_t)(*end >> TURN_BITS), next;
  DSM_TRY(dsm_sync_block_next(call, sync, old, &next));
  if (next == 0) return dsm_sync_fail_corrupt(call, sync, "the queue's block chain is corrupt");
  dsm_sync_set(space, note, dsm_sync_note_make(old, 1));
  DSM_CRASH_POINT("sync.queue.leaving");
  *end = end_of(next, head, dsm__queue_slot_bits(space, sync));
  dsm_sync_set(space, &sync->record->words[DSM__QUEUE_FIRST], *end);
  DSM_CRASH_POINT("sync.queue.left");
  DSM_TRY(keep(call, sync, old));
  return trim(call, sync);
}

dsm_status dsm__queue_first(dsm_call *call, const dsm_sync *sync, uint64_t head,
                            dsm_sync_slot_shm **slot) {
  uint64_t end;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_FIRST], &end));
  unsigned bits = dsm__queue_slot_bits(call->space, sync);
  if (DSM_UNLIKELY(!is_for(end, head, bits))) DSM_TRY(leave_first(call, sync, head, &end));
  return slot_of(call, sync, end, head, bits, slot);
}

/* Appends blocks, or creates the first. It adds as many as the items fill, within limits. */
static dsm_status grow(dsm_call *call, const dsm_sync *sync, uint64_t items, uint64_t tail,
                       uint32_t last, uint32_t *block) {
  const dsm_space *space = call->space;
  dsm_sync_shm *record = sync->record;
  unsigned bits = dsm__queue_slot_bits(space, sync);
  uint64_t filled = whole_blocks(items, bits);
  uint32_t count = filled < DSM_SYNC_BLOCKS_AT_ONCE ? (uint32_t)filled : DSM_SYNC_BLOCKS_AT_ONCE;
  if (count == 0) count = 1;
  DSM_TRY(dsm_sync_blocks_take(call, sync, &record->far_words[DSM__QUEUE_NOTE], block, &count));
  DSM_CRASH_POINT("sync.queue.growing");
  if (last)
    dsm_sync_block_link(space, sync, last, *block);
  else
    dsm_sync_set(space, &record->words[DSM__QUEUE_FIRST], end_of(*block, tail, bits));
  DSM_CRASH_POINT("sync.queue.grown");
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_SPARES], count);
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_NOTE], 0);
  return DSM_OK;
}

dsm_status dsm__queue_block_take(dsm_call *call, const dsm_sync *sync, uint64_t items,
                                 uint32_t *block) {
  uint64_t last;
  DSM_TRY(take_spare(call, sync, block));
  if (*block) return DSM_OK;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_LAST], &last));
  DSM_TRY(grow(call, sync, items, 0, (uint32_t)(last >> TURN_BITS), block));
  return take_spare(call, sync, block);
}

dsm_status dsm__queue_block_release(dsm_call *call, const dsm_sync *sync, uint32_t block) {
  DSM_TRY(keep(call, sync, block));
  return trim(call, sync);
}

static dsm_status append(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                         uint64_t *end) {
  const dsm_space *space = call->space;
  dsm_sync_shm *record = sync->record;
  uint32_t last = (uint32_t)(*end >> TURN_BITS), next = 0;
  uint64_t spares, claims;
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_CLAIMS], &claims));
  /* An item that was put must be deliverable even if memory is exhausted by then (I-9). */
  if (claims == 0 && dsm__queue_acknowledges(sync)) DSM_TRY(dsm__queue_claims_add(call, sync));
  if (last) DSM_TRY(dsm_sync_block_next(call, sync, last, &next));
  if (next == 0) DSM_TRY(grow(call, sync, (tail - head) & DSM_SEAL_VALUE_MASK, tail, last, &next));
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_SPARES], &spares));
  *end = end_of(next, tail, dsm__queue_slot_bits(space, sync));
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_LAST], *end);
  DSM_CRASH_POINT("sync.queue.appended");
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_SPARES], spares - 1);
  return DSM_OK;
}

dsm_status dsm__queue_last(dsm_call *call, const dsm_sync *sync, uint64_t head, uint64_t tail,
                           dsm_sync_slot_shm **slot) {
  uint64_t end;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_LAST], &end));
  unsigned bits = dsm__queue_slot_bits(call->space, sync);
  if (DSM_UNLIKELY(!is_for(end, tail, bits))) DSM_TRY(append(call, sync, head, tail, &end));
  return slot_of(call, sync, end, tail, bits, slot);
}

dsm_status dsm__queue_beyond_last(dsm_call *call, const dsm_sync *sync, uint64_t head,
                                  uint64_t position, dsm_sync_slot_shm **slot) {
  uint64_t end;
  uint32_t next;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_LAST], &end));
  uint32_t last = (uint32_t)(end >> TURN_BITS);
  DSM_TRY(dsm_sync_block_next(call, sync, last, &next));
  if (next == 0)
    DSM_TRY(grow(call, sync, (position - head) & DSM_SEAL_VALUE_MASK, position, last, &next));
  unsigned bits = dsm__queue_slot_bits(call->space, sync);
  return slot_of(call, sync, end_of(next, position, bits), position, bits, slot);
}

dsm_status dsm__queue_follow_tail(dsm_call *call, const dsm_sync *sync, uint64_t tail) {
  uint64_t end, latest = (tail - 1) & DSM_SEAL_VALUE_MASK;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_LAST], &end));
  unsigned bits = dsm__queue_slot_bits(call->space, sync);
  if (!is_for(end, latest - dsm__queue_block_slots(bits), bits)) return DSM_OK;
  return append(call, sync, latest, latest, &end); /* the block is linked, so it takes no memory */
}

dsm_status dsm__queue_following(dsm_call *call, const dsm_sync *sync, uint64_t position,
                                uint32_t *block, dsm_sync_slot_shm **slot) {
  unsigned bits = dsm__queue_slot_bits(call->space, sync);
  if (*block == 0) {
    uint64_t end;
    DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_FIRST], &end));
    *block = (uint32_t)(end >> TURN_BITS);
    if (!is_for(end, position, bits)) DSM_TRY(dsm_sync_block_next(call, sync, *block, block));
  } else if ((position & (dsm__queue_block_slots(bits) - 1)) == 0) {
    DSM_TRY(dsm_sync_block_next(call, sync, *block, block));
  }
  return slot_of(call, sync, end_of(*block, position, bits), position, bits, slot);
}

dsm_status dsm__queue_chain_repair(dsm_call *call, const dsm_sync *sync) {
  const dsm_space *space = call->space;
  dsm_sync_shm *record = sync->record;
  uint64_t first, last, claims, tree, note, spares = 0;
  uint32_t next = 0, nodes = 0;
  DSM_TRY(dsm__queue_read(call, sync, &record->words[DSM__QUEUE_FIRST], &first));
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_LAST], &last));
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_CLAIMS], &claims));
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_NOTE], &note));
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_TREE, &tree));
  if (tree) DSM_TRY(dsm_sync_block_next(call, sync, (uint32_t)tree, &nodes));
  if (last == 0) dsm_sync_set(space, &record->far_words[DSM__QUEUE_LAST], last = first);
  if (last) DSM_TRY(dsm_sync_block_next(call, sync, (uint32_t)(last >> TURN_BITS), &next));
  uint64_t block = note >> 8;
  bool chained = block == first >> TURN_BITS || block == next || block == claims || block == tree ||
                 block == nodes;
  for (uint64_t i = 0; i < (note & 255) && !chained; i++)
    if (dsm_sync_block_ours(space, sync, (uint32_t)(block + i)))
      dsm_sync_block_drop(space, sync, (uint32_t)(block + i));
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_NOTE], 0);
  for (; next; spares++) DSM_TRY(dsm_sync_block_next(call, sync, next, &next));
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_SPARES], spares);
  return DSM_OK;
}

static dsm_status free_chain(dsm_call *call, const dsm_sync *sync, uint32_t block) {
  for (uint32_t next; block; block = next) {
    DSM_TRY(dsm_sync_block_next(call, sync, block, &next));
    dsm_sync_block_drop(call->space, sync, block);
  }
  return DSM_OK;
}

dsm_status dsm__sync_queue_free(dsm_call *call, const dsm_sync *sync) {
  uint64_t first, claims, tree;
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->words[DSM__QUEUE_FIRST], &first));
  DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_CLAIMS], &claims));
  DSM_TRY(dsm__queue_read_rare(call, sync, DSM__QUEUE_TREE, &tree));
  DSM_TRY(free_chain(call, sync, (uint32_t)tree));
  DSM_TRY(free_chain(call, sync, (uint32_t)(first >> TURN_BITS)));
  return free_chain(call, sync, (uint32_t)claims);
}

dsm_status dsm__queue_claim_next(dsm_call *call, const dsm_sync *sync, uint32_t *claim) {
  uint32_t block = *claim >> DSM__CLAIM_BITS;
  uint64_t first;
  if (block == 0) {
    DSM_TRY(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_CLAIMS], &first));
    block = (uint32_t)first;
  } else if ((*claim & ((1u << DSM__CLAIM_BITS) - 1)) + 1 < DSM__CLAIMS_PER_BLOCK) {
    ++*claim;
    return DSM_OK;
  } else {
    DSM_TRY(dsm_sync_block_next(call, sync, block, &block));
  }
  if (block && !dsm_sync_block_ours(call->space, sync, block))
    return dsm_sync_fail_corrupt(call, sync, "the queue's delivery table is corrupt");
  *claim = block << DSM__CLAIM_BITS;
  return DSM_OK;
}

dsm_status dsm__queue_claims_add(dsm_call *call, const dsm_sync *sync) {
  const dsm_space *space = call->space;
  dsm_sync_shm *record = sync->record;
  uint32_t block, count = 1;
  uint64_t first, head;
  DSM_TRY(dsm__queue_read(call, sync, &record->words[DSM__QUEUE_HEAD], &head));
  DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_CLAIMS], &first));
  DSM_TRY(take_spare(call, sync, &block));
  if (block == 0)
    DSM_TRY(dsm_sync_blocks_take(call, sync, &record->far_words[DSM__QUEUE_NOTE], &block, &count));
  for (uint32_t i = 0; i < DSM__CLAIMS_PER_BLOCK; i++) {
    uint32_t claim = block << DSM__CLAIM_BITS | i;
    dsm_sync_claim_shm *at = dsm__queue_claim(space, claim);
    /* The serial continues from the head, so that a receipt from an earlier use is rejected. */
    dsm_sync_set(space, &at->state, head << DSM__CLAIM_SERIAL_SHIFT | DSM__CLAIM_FREE);
    dsm_sync_set(space, &at->position, i + 1 < DSM__CLAIMS_PER_BLOCK ? claim + 1 : 0);
    dsm_sync_set(space, &at->times, 0);
  }
  dsm_sync_block_link(space, sync, block, (uint32_t)first);
  DSM_CRASH_POINT("sync.queue.claims");
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_CLAIMS], block);
  dsm_sync_set(space, &record->far_words[DSM__QUEUE_NOTE], 0);
  dsm_sync_set(space, &record->words[DSM__QUEUE_FREE], block << DSM__CLAIM_BITS);
  return DSM_OK;
}

dsm_status dsm__queue_claims_release(dsm_call *call, const dsm_sync *sync, bool *released) {
  dsm_sync_shm *record = sync->record;
  *released = false;
  for (;;) {
    uint64_t first;
    uint32_t next = 0;
    DSM_TRY(dsm__queue_read(call, sync, &record->far_words[DSM__QUEUE_CLAIMS], &first));
    if (first) DSM_TRY(dsm_sync_block_next(call, sync, (uint32_t)first, &next));
    if (next == 0) return *released ? trim(call, sync) : DSM_OK;
    dsm_sync_set(call->space, &record->far_words[DSM__QUEUE_NOTE],
                 dsm_sync_note_make((uint32_t)first, 1));
    dsm_sync_set(call->space, &record->far_words[DSM__QUEUE_CLAIMS], next);
    DSM_CRASH_POINT("sync.queue.released");
    DSM_TRY(keep(call, sync, (uint32_t)first));
    *released = true;
  }
}

dsm_status dsm__queue_mark_free(dsm_call *call, const dsm_sync *sync, uint32_t claim) {
  uint64_t state;
  if (!dsm_sync_block_ours(call->space, sync, claim >> DSM__CLAIM_BITS))
    return dsm_sync_fail_corrupt(call, sync, "a delivery entry of the queue is corrupt");
  dsm_sync_claim_shm *at = dsm__queue_claim(call->space, claim);
  DSM_TRY(dsm__queue_read(call, sync, &at->state, &state));
  dsm_sync_set(call->space, &at->state, dsm__queue_with_state(state, DSM__CLAIM_FREE));
  return DSM_OK;
}

dsm_status dsm__queue_next_free(dsm_call *call, const dsm_sync *sync, uint32_t *claim) {
  uint64_t first;
  const dsm_atomic_u64 *word = &sync->record->words[DSM__QUEUE_FREE];
  DSM_TRY(dsm__queue_read(call, sync, word, &first));
  if (first == 0) {
    DSM_TRY(dsm__queue_claims_add(call, sync));
    DSM_TRY(dsm__queue_read(call, sync, word, &first));
  }
  *claim = (uint32_t)first;
  return dsm_sync_block_ours(call->space, sync, *claim >> DSM__CLAIM_BITS)
             ? DSM_OK
             : dsm_sync_fail_corrupt(call, sync,
                                     "the queue's list of free delivery entries is corrupt");
}
