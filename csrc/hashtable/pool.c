/* The windows, locks and blocks of a hash table. */
#include "pool.h"

#include <string.h>

#include "../base/check.h"
#include "../os/os_growing_file.h"
#include "../os/os_spin.h"

#define HUGE_BYTES (2 * DSM_MIB)
#define DOUBLING_BYTES_MAX (8 * DSM_MIB)

bool dsm_ht_lock(dsm_ht_lock_shm *lock, uint32_t wait_ms) {
  dsm_os_lock result = dsm_os_mutex_try(&lock->mutex);
  if (DSM_LIKELY(result == DSM_OS_LOCK_TAKEN)) return true;
  if (result == DSM_OS_LOCK_BUSY && wait_ms) result = dsm_os_mutex_spin(&lock->mutex);
  if (result == DSM_OS_LOCK_BUSY && wait_ms) result = dsm_os_mutex_wait(&lock->mutex, wait_ms);
  if (result == DSM_OS_LOCK_OWNER_DIED) {
    dsm_ht_store(&lock->must_repair, 1);
    dsm_os_mutex_consistent(&lock->mutex);
  }
  return result != DSM_OS_LOCK_BUSY;
}

typedef struct window {
  uint64_t number, start, end;
} window;

static const window FIRST_WINDOW = {0, 0, DSM_HT_FIRST_BYTES};

/* A large table maps at most a quarter more than it uses, which matters under `ulimit -v`. */
static window next_window(window last) {
  uint64_t step = last.end < DOUBLING_BYTES_MAX ? last.end : dsm_round_up(last.end / 4, HUGE_BYTES);
  return (window){last.number + 1, last.end, last.end + step};
}

/* The first window with space for `bytes` at or after `offset`. */
static window find_window(uint64_t offset, uint64_t bytes) {
  window found = FIRST_WINDOW;
  while (dsm_max(offset, found.start) + bytes > found.end) found = next_window(found);
  return found;
}

dsm_status dsm_ht_map_windows(dsm_ht *table, uint64_t end) {
  window next = FIRST_WINDOW;
  for (; next.start < end; next = next_window(next)) {
    if (next.number == DSM_HT_WINDOWS) return DSM_STORE_FULL;
    if (dsm_load_acquire_u64(&table->windows[next.number])) continue;
    uint8_t *start;
    uint64_t none = 0, bytes = next.end - next.start;
    DSM_TRY(dsm_os_growing_file_map(&table->file, next.start, bytes, &start));
    if (!dsm_cas_acq_rel_u64(&table->windows[next.number], &none, (uintptr_t)start))
      dsm_os_growing_file_unmap(start, bytes); /* another thread was faster */
  }
  dsm_store_release_u64(&table->mapped, next.start); /* a lower value costs one more call */
  return DSM_OK;
}

void dsm_ht_unmap_windows(dsm_ht *table) {
  for (window next = FIRST_WINDOW; next.number < DSM_HT_WINDOWS; next = next_window(next)) {
    uint8_t *start = (uint8_t *)dsm_exchange_acq_rel_u64(&table->windows[next.number], 0);
    if (start) dsm_os_growing_file_unmap(start, next.end - next.start);
  }
}

static uint64_t find_place(const dsm_ht *table, const uint64_t *word) {
  for (window next = FIRST_WINDOW;; next = next_window(next)) {
    uint64_t offset = (uintptr_t)word - dsm_load_relaxed_u64(&table->windows[next.number]);
    if (offset < next.end - next.start) return next.number << DSM_HT_WINDOW_SHIFT | offset;
  }
}

static void replay(const dsm_ht *table) {
  dsm_ht_pool_shm *pool = &table->shared->pool;
  for (uint64_t i = 0; i < pool->intent_count; i++) {
    uint64_t place = pool->intent[i].place, *line = dsm_ht_address(table, place);
    dsm_ht_store(line + place % DSM_HT_BLOCK_BYTES_MIN / sizeof *line, pool->intent[i].value);
  }
  dsm_ht_store(&pool->intent_count, 0);
}

static void commit(const dsm_ht *table, const dsm_ht_change *changes, unsigned count) {
  dsm_ht_pool_shm *pool = &table->shared->pool;
  DSM_ASSERT(count <= DSM_HT_INTENT_WORDS);
  for (unsigned i = 0; i < count; i++)
    pool->intent[i] = (dsm_ht_word_shm){find_place(table, changes[i].word), changes[i].value};
  dsm_ht_store(&pool->intent_count, count);
  replay(table);
}

/* No shard of the new epoch has a block yet, and none of the old one is in use. */
static void reset(dsm_ht *table) {
  dsm_ht_shm *shared = table->shared;
  uint64_t backed = dsm_load_relaxed_u64(&shared->backed);
  if (backed > DSM_HT_FIRST_BYTES) {
    /* A process may have been killed after it backed one more piece. */
    uint64_t bytes = backed + HUGE_BYTES - DSM_HT_FIRST_BYTES;
    dsm_os_segment_discard(&table->file, DSM_HT_FIRST_BYTES, bytes);
    DSM_CRASH_POINT("hashtable.discarded");
    dsm_store_release_u64(&shared->backed, DSM_HT_FIRST_BYTES);
  }
  shared->pool.top = sizeof *shared;
  shared->pool.intent_count = 0;
  memset(shared->pool.free, 0, sizeof shared->pool.free);
  dsm_ht_store(&shared->pool.lock.epoch, shared->epoch);
}

static dsm_status lock_pool(dsm_ht *table) {
  dsm_ht_pool_shm *pool = &table->shared->pool;
  while (!dsm_ht_lock(&pool->lock, DSM_LOCK_SLICE_MS)) continue;
  if (pool->lock.epoch != table->shared->epoch) reset(table);
  dsm_status status = dsm_ht_map_blocks(table);
  if (status != DSM_OK) dsm_ht_unlock(&pool->lock);
  if (status == DSM_OK && pool->intent_count) replay(table);
  return status;
}

dsm_status dsm_ht_pool_create(dsm_ht *table) {
  dsm_ht_shm *shared = table->shared;
  DSM_TRY(dsm_os_growing_file_back(&table->file, (uint8_t *)shared, 0, DSM_HT_HEADER_BYTES));
  dsm_store_release_u64(&shared->backed, DSM_HT_HEADER_BYTES);
  shared->pool.top = sizeof *shared;
  return dsm_os_mutex_init(&shared->pool.lock.mutex);
}

dsm_status dsm_ht_pool_recover(dsm_ht *table) {
  DSM_TRY(lock_pool(table));
  dsm_ht_unlock(&table->shared->pool.lock);
  return DSM_OK;
}

/* Backs the next piece of the file. That is slow, so it takes no lock. */
static dsm_status grow(dsm_ht *table, uint64_t backed) {
  window last = find_window(backed, 1);
  uint64_t bytes = backed < HUGE_BYTES ? dsm_round_up(backed / 2, DSM_PAGE_BYTES) : HUGE_BYTES;
  bytes = dsm_min(bytes, last.end - backed);
  DSM_TRY(dsm_ht_map_windows(table, last.end));
  uint8_t *start = dsm_ht_address(table, last.number << DSM_HT_WINDOW_SHIFT);
  DSM_TRY(dsm_os_growing_file_back(&table->file, start + (backed - last.start), backed, bytes));
  DSM_CRASH_POINT("hashtable.backed");
  dsm_cas_acq_rel_u64(&table->shared->backed, &backed, backed + bytes);
  return DSM_OK;
}

/* Returns false if the block would end beyond `backed`. */
static bool take_block(const dsm_ht *table, uint64_t bytes, uint64_t backed, uint64_t *owner) {
  dsm_ht_pool_shm *pool = &table->shared->pool;
  unsigned order = (unsigned)__builtin_ctzll(bytes);
  uint64_t block = pool->free[order];
  dsm_ht_change source = {&pool->free[order], 0};
  if (block) {
    source.value = *(uint64_t *)dsm_ht_address(table, block);
  } else {
    window found = find_window(pool->top, bytes);
    uint64_t offset = dsm_max(pool->top, found.start);
    if (offset + bytes > backed) return false;
    block = found.number << DSM_HT_WINDOW_SHIFT | (offset - found.start) | order;
    source = (dsm_ht_change){&pool->top, offset + bytes};
  }
  commit(table, (dsm_ht_change[]){source, {dsm_ht_address(table, block), 0}, {owner, block}}, 3);
  return true;
}

/* Halves the smallest free block that is larger than `bytes`. The halves are never merged again, so
 * this serves only a file that cannot grow. */
static dsm_status split_block(dsm_ht *table, uint64_t bytes) {
  uint64_t *lists = table->shared->pool.free;
  unsigned order = (unsigned)__builtin_ctzll(bytes) + 1;
  DSM_TRY(lock_pool(table));
  while (order < DSM_HT_ORDERS && !lists[order]) order++;
  if (order < DSM_HT_ORDERS) {
    uint64_t first = lists[order] - 1, second = first + dsm_ht_block_bytes(first);
    uint64_t *link = dsm_ht_address(table, first);
    dsm_ht_change changes[] = {{&lists[order], *link},
                               {dsm_ht_address(table, second), lists[order - 1]},
                               {link, second},
                               {&lists[order - 1], first}};
    commit(table, changes, 4);
  }
  dsm_ht_unlock(&table->shared->pool.lock);
  return order < DSM_HT_ORDERS ? DSM_OK : DSM_STORE_FULL;
}

dsm_status dsm_ht_pool_take(dsm_ht *table, uint64_t bytes, uint64_t *owner) {
  for (;;) {
    DSM_TRY(lock_pool(table));
    uint64_t backed = dsm_load_acquire_u64(&table->shared->backed);
    dsm_status status = dsm_ht_map_blocks(table); /* the file may have grown just now */
    bool is_taken =
        status == DSM_OK && take_block(table, dsm_ht_round_to_block(bytes), backed, owner);
    dsm_ht_unlock(&table->shared->pool.lock);
    if (is_taken || status != DSM_OK) return status;
    status = grow(table, backed);
    DSM_TRY(status == DSM_STORE_FULL ? split_block(table, dsm_ht_round_to_block(bytes)) : status);
  }
}

dsm_status dsm_ht_pool_give(dsm_ht *table, uint64_t *owner) {
  uint64_t block = *owner, *first = &table->shared->pool.free[dsm_ht_order(block)];
  if (!block) return DSM_OK;
  DSM_TRY(lock_pool(table));
  dsm_ht_change link = {dsm_ht_address(table, block), *first};
  commit(table, (dsm_ht_change[]){link, {first, block}, {owner, 0}}, 3);
  dsm_ht_unlock(&table->shared->pool.lock);
  return DSM_OK;
}

dsm_status dsm_ht_pool_commit(dsm_ht *table, const dsm_ht_change *changes, unsigned count) {
  DSM_TRY(lock_pool(table));
  commit(table, changes, count);
  dsm_ht_unlock(&table->shared->pool.lock);
  return DSM_OK;
}
