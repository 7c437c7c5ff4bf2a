/* Allocates and frees queue blocks, each by changing one word. */
#include "sync_block.h"

#include "../base/crash.h"
#include "../base/sizes.h"
#include "../mem/backing.h"
#include "../mem/store_file.h"

#define NEXT_BITS 24 /* a word: number of the record + 1 | next block */
#define NEXT_MASK ((1u << NEXT_BITS) - 1)
#define BORROWED NEXT_MASK /* in place of the next block */
#define WORDS_PER_PAGE (DSM_PAGE_BYTES / 8)

_Static_assert(DSM_SYNCS_MAX < 1u << (44 - NEXT_BITS), "an owner fits beside the next block");
_Static_assert(DSM_SYNC_BLOCKS_MAX < BORROWED, "a block's number fits");

static dsm_atomic_u64 *word_of(const dsm_space *space, uint32_t block) {
  return (dsm_atomic_u64 *)(void *)(space->control.base + space->layout.sync_blocks) + block;
}

static uint64_t sealed(const dsm_space *space, const dsm_sync *sync, uint32_t block,
                       uint32_t next) {
  return dsm_seal((uint64_t)(sync->index + 1) << NEXT_BITS | next,
                  dsm_space_locator(space, DSM_CONTROL_SEGMENT, word_of(space, block)));
}

bool dsm_sync_block_ours(const dsm_space *space, const dsm_sync *sync, uint32_t block) {
  bool ok = block > 0 && block <= space->layout.sync_block_count;
  return ok && dsm_sync_get(space, word_of(space, block), &ok) >> NEXT_BITS == sync->index + 1 &&
         ok;
}

dsm_status dsm_sync_block_next(dsm_call *call, const dsm_sync *sync, uint32_t block,
                               uint32_t *next) {
  bool ok;
  if (!dsm_sync_block_ours(call->space, sync, block))
    return dsm_sync_fail_corrupt(call, sync, "the queue's block chain is corrupt");
  *next = dsm_sync_get(call->space, word_of(call->space, block), &ok) & NEXT_MASK;
  return DSM_OK;
}

void dsm_sync_block_link(const dsm_space *space, const dsm_sync *sync, uint32_t block,
                         uint32_t next) {
  dsm_store_release_u64(word_of(space, block), sealed(space, sync, block, next));
}

/* Keeps other queues from taking a free block. Returns false if the block is in use. */
static bool borrow(const dsm_space *space, const dsm_sync *sync, uint32_t block) {
  uint64_t found = 0, borrowed = sealed(space, sync, block, BORROWED);
  dsm_cas_acq_rel_u64(word_of(space, block), &found, borrowed);
  DSM_CRASH_POINT("sync.block.borrowed");
  return found == 0 || found == borrowed;
}

static void discard(const dsm_space *space, uint64_t first, uint64_t count) {
  uint64_t origin = space->layout.sync_block_data - DSM_SYNC_BLOCK_BYTES;
  dsm_store_discard_sync(space, origin + first * DSM_SYNC_BLOCK_BYTES,
                         count * DSM_SYNC_BLOCK_BYTES);
}

void dsm_sync_block_drop(const dsm_space *space, const dsm_sync *sync, uint32_t block) {
  uint64_t page_bytes = dsm_min(dsm_os_page_bytes(), DSM_KERNEL_PAGE_BYTES_MAX);
  uint32_t per_page = (uint32_t)dsm_max(page_bytes / DSM_SYNC_BLOCK_BYTES, 1);
  uint32_t first = block - block % per_page;
  bool is_last = true;
  for (uint32_t other = first; is_last && other < first + per_page; other++)
    is_last = other == block || borrow(space, sync, other);
  discard(space, is_last ? first : block, is_last ? per_page : 1);
  DSM_CRASH_POINT("sync.block.emptied");
  for (uint32_t other = first; other < first + per_page; other++) {
    uint64_t borrowed = sealed(space, sync, other, BORROWED);
    if (other != block) dsm_cas_acq_rel_u64(word_of(space, other), &borrowed, 0);
  }
  dsm_store_release_u64(word_of(space, block), 0);
}

/* Backs the block's word. Words are backed page by page from the start, and *pages counts them. */
static dsm_status populate_word(dsm_call *call, uint64_t block, uint64_t *pages) {
  uint64_t page = block / WORDS_PER_PAGE;
  if (page < *pages) return DSM_OK;
  *pages = page + 1;
  return dsm_backing_acquire(call, &call->space->control,
                             call->space->layout.sync_blocks + page * DSM_PAGE_BYTES,
                             DSM_PAGE_BYTES);
}

void dsm_sync_blocks_drop_all(dsm_call *call, const dsm_sync *sync) {
  bool ok;
  const dsm_space *space = call->space;
  uint64_t hint = dsm_sync_get(space, &dsm_space_control(space)->sync_block_hint, &ok), pages = 0;
  uint64_t end = ((hint >> NEXT_BITS) + 1) * WORDS_PER_PAGE; /* the hint can be one page behind */
  for (uint32_t block = 1; block < end && block <= space->layout.sync_block_count; block++) {
    if (populate_word(call, block, &pages) != DSM_OK) return;
    if (dsm_sync_block_ours(space, sync, block)) dsm_sync_block_drop(space, sync, block);
  }
}

uint64_t dsm_sync_blocks_measure(const dsm_space *space, uint64_t *bytes, uint32_t records) {
  bool ok;
  uint64_t hint = dsm_sync_get(space, &dsm_space_control(space)->sync_block_hint, &ok), total = 0;
  uint64_t backed = ok ? (hint >> NEXT_BITS) * WORDS_PER_PAGE : 0;
  for (uint32_t block = 1; block < backed && block <= space->layout.sync_block_count; block++) {
    uint64_t owner = dsm_sync_get(space, word_of(space, block), &ok) >> NEXT_BITS;
    if (!ok || owner == 0 || owner > records) continue;
    bytes[owner - 1] += DSM_SYNC_BLOCK_BYTES;
    total += DSM_SYNC_BLOCK_BYTES;
  }
  return total;
}

/* Claims the consecutive free blocks from `first` on. Only free blocks are noted, so a block that
 * the next store claims was not in a chain before. */
static uint32_t claim(const dsm_space *space, const dsm_sync *sync, dsm_atomic_u64 *note,
                      uint32_t first, uint32_t most) {
  uint32_t got = 0;
  while (got < most && first + got <= space->layout.sync_block_count) {
    uint64_t unused = 0;
    dsm_atomic_u64 *word = word_of(space, first + got);
    if (got && (first + got) % WORDS_PER_PAGE == 0) break; /* the next page may not be backed yet */
    if (dsm_load_relaxed_u64(word) != 0) break;
    dsm_sync_set(space, note, dsm_sync_note_make(first, got + 1));
    DSM_CRASH_POINT("sync.block.noted");
    if (!dsm_cas_acq_rel_u64(word, &unused, sealed(space, sync, first + got, 0))) break;
    got++;
  }
  DSM_CRASH_POINT("sync.block.taken");
  return got;
}

static dsm_status populate_blocks(dsm_call *call, uint32_t first, uint32_t count) {
  const dsm_space *space = call->space;
  uint64_t offset = (uint64_t)(dsm_sync_block(space, first) - space->control.base);
  uint64_t bytes = (uint64_t)count * DSM_SYNC_BLOCK_BYTES;
  dsm_status status = dsm_backing_acquire(call, &space->control, offset, bytes);
  return dsm_fail_if_full(call, status, "no space for the queue's items", -1, bytes);
}

/* When memory is short, fewer blocks may suffice. An unbacked block is freed by clearing its
 * word. */
static dsm_status fill(dsm_call *call, const dsm_sync *sync, dsm_atomic_u64 *note, uint32_t first,
                       uint32_t *count) {
  const dsm_space *space = call->space;
  dsm_status status = populate_blocks(call, first, *count);
  while (status != DSM_OK && *count > 0) {
    uint32_t left = status == DSM_STORE_FULL ? *count / 2 : 0;
    while (*count > left) dsm_store_release_u64(word_of(space, first + --*count), 0);
    if (left) status = populate_blocks(call, first, left);
  }
  if (status != DSM_OK) {
    dsm_sync_set(space, note, 0);
    return status;
  }
  for (uint32_t i = 0; i + 1 < *count; i++)
    dsm_sync_block_link(space, sync, first + i, first + i + 1);
  return DSM_OK;
}

/* The search is circular, so it finds free blocks immediately while most are free. It leaves the
 * backed words only if all of their blocks are taken, so the words grow with the longest queues and
 * not with the items that have passed. */
dsm_status dsm_sync_blocks_take(dsm_call *call, const dsm_sync *sync, dsm_atomic_u64 *note,
                                uint32_t *first, uint32_t *count) {
  bool ok;
  const dsm_space *space = call->space;
  uint32_t all = space->layout.sync_block_count;
  dsm_atomic_u64 *hint = &dsm_space_control(space)->sync_block_hint;
  uint64_t known = dsm_sync_get(space, hint, &ok), pages = known >> NEXT_BITS;
  uint64_t start = known & NEXT_MASK, backed = pages ? pages * WORDS_PER_PAGE - 1 : 0;
  if (backed > all) backed = all;
  if (start == 0 || start > backed) start = 1;
  for (uint32_t tries = 0; tries < all; tries++) {
    uint64_t at = (tries < backed ? (start - 1 + tries) % backed : tries) + 1;
    *first = (uint32_t)at;
    DSM_TRY(populate_word(call, at, &pages));
    uint32_t got = claim(space, sync, note, *first, *count);
    if (got == 0) continue;
    *count = got;
    dsm_sync_set(space, hint, pages << NEXT_BITS | ((at + got - 1) % all + 1));
    return fill(call, sync, note, *first, count);
  }
  dsm_sync_set(space, note, 0);
  return dsm_fail(call, DSM_TOO_MANY, "blocks of queues", -1, -1, all, 0);
}
