/* Sorts a batch by shard, and visits the shards. */
#include "batch.h"

#include <stdlib.h>

#include "portion.h"
#include "shard_lock.h"

#define CHUNK_ITEMS 32768u
#define HASHED_ITEMS 512u /* in one loop, apart from the counting, which would stall it */
#define ITEM_BYTES (sizeof(dsm_ht_item) + sizeof(uint64_t))
#define HUGE_SCRATCH_BYTES (4 * DSM_MIB)
#define PREFETCHED_ITEMS_MAX 1024u
#define TIMED_ITEMS_MIN 4096u

void dsm_ht_batch_begin(dsm_ht_batch *batch, dsm_ht *table) {
  batch->table = table;
  batch->has_changed = false;
  batch->sorted = batch->touched = batch->pending = batch->checksum = batch->once.record = 0;
  batch->items = NULL;
}

void dsm_ht_batch_end(dsm_ht_batch *batch) {
  if (batch->items != batch->inline_items) free(batch->items);
}

DSM_HT_INLINE uint64_t hash_key(const dsm_ht_request *request, uint64_t index, uint64_t seed) {
  if (!request->strings) return dsm_ht_hash_integer(request->keys[index], seed);
  dsm_ht_string key = dsm_ht_request_string(request, index);
  return dsm_hash64(key.bytes, key.length, seed);
}

uint64_t dsm_ht_batch_find_failed(const dsm_ht_batch *batch) {
  uint64_t index = 0, seed = batch->table->shared->seed;
  while (index + 1 < batch->request.count &&
         hash_key(&batch->request, index, seed) != batch->failed_hash)
    index++;
  return index;
}

DSM_HT_INLINE uint64_t choose_payload(const dsm_ht_request *request, uint64_t index) {
  bool is_value = !request->strings && request->operation < DSM_HT_CLAIM;
  return is_value ? dsm_ht_request_value(request, index) : index;
}

static dsm_status allocate_items(dsm_ht_batch *batch, uint64_t count) {
  uint64_t bytes = count * ITEM_BYTES;
  batch->items = count <= DSM_HT_INLINE_ITEMS ? batch->inline_items : malloc(bytes);
  if (!batch->items) return DSM_STORE_FULL;
  if (bytes >= HUGE_SCRATCH_BYTES) dsm_os_advise_huge_pages(batch->items, bytes);
  return DSM_OK;
}

/* A sum, so that the order of the keys does not matter. */
static uint64_t sum_items(const dsm_ht_request *request, const uint64_t *hashes, uint64_t seed) {
  uint64_t sum = 2 * dsm_ht_hash_integer(request->operation, seed);
  for (uint64_t i = 0; i < request->count; i++)
    sum += 2 * dsm_hash_fold(hashes[i] ^ seed, dsm_ht_request_value(request, i) ^ ~seed);
  return sum;
}

/* A counting sort, which preserves the order within each shard. */
static void sort_chunk(dsm_ht_batch *batch, uint64_t count) {
  const dsm_ht_request request = batch->request;
  const uint64_t seed = batch->table->shared->seed, first = batch->sorted;
  dsm_ht_item *items = batch->items;
  uint64_t *hashes = (uint64_t *)(items + count), ends[DSM_HT_SHARDS] = {0};
  for (uint64_t block = 0; block < count; block += HASHED_ITEMS) {
    uint64_t end = dsm_min(block + HASHED_ITEMS, count);
    for (uint64_t i = block; i < end; i++) hashes[i] = hash_key(&request, first + i, seed);
    for (uint64_t i = block; i < end; i++) ends[hashes[i] % DSM_HT_SHARDS]++;
  }
  batch->touched = 0;
  for (uint64_t number = 0, start = 0; number < DSM_HT_SHARDS; number++) {
    uint64_t length = ends[number];
    batch->touched |= (uint64_t)(length != 0) << number;
    batch->starts[number] = ends[number] = start;
    batch->ends[number] = start += length;
  }
  for (uint64_t i = 0; i < count; i++) {
    dsm_ht_item *item = &items[ends[hashes[i] % DSM_HT_SHARDS]++];
    __builtin_prefetch(item + 8, 1); /* the CPU follows fewer streams than there are shards */
    *item = (dsm_ht_item){hashes[i], choose_payload(&request, first + i)};
  }
  if (request.once.bytes) batch->checksum = sum_items(&request, hashes, seed);
}

static void place_single_key(dsm_ht_batch *batch) {
  uint64_t seed = batch->table->shared->seed, hash = hash_key(&batch->request, batch->sorted, seed);
  unsigned number = hash % DSM_HT_SHARDS;
  batch->items[0] = (dsm_ht_item){hash, choose_payload(&batch->request, batch->sorted)};
  batch->starts[number] = 0;
  batch->ends[number] = 1;
  batch->touched = UINT64_C(1) << number;
  if (batch->request.once.bytes) batch->checksum = sum_items(&batch->request, &hash, seed);
}

static inline uint64_t peek(const uint64_t *word) {
  return dsm_load_relaxed_u64((const dsm_atomic_u64 *)word);
}

/* The portions of a small chunk are too short to hide their cache misses, so this prefetches for
 * all of them. Without the lock, the directory may have been freed and the capacity may be that of
 * another one. The only load from it stays within its block, and a wrong prefetch is harmless. */
static void prefetch_buckets(const dsm_ht_batch *batch, uint64_t count) {
  const dsm_ht *table = batch->table;
  for (const dsm_ht_item *item = batch->items; item < batch->items + count; item++) {
    const dsm_ht_shard_shm *shard = &table->shared->shards[item->hash % DSM_HT_SHARDS];
    dsm_ht_view view = {.capacity = peek(&shard->capacity), .salt = peek(&shard->salt)};
    uint64_t home = dsm_ht_home(&view, dsm_ht_tag(item->hash, batch->request.strings));
    uint64_t offset = home * sizeof(dsm_ht_slot_shm), entry = 1 + offset / DSM_HT_PAGE_BYTES;
    uint64_t directory = peek(&shard->slots);
    if (peek(&shard->lock.epoch) != peek(&table->shared->epoch) ||
        entry * sizeof entry >= dsm_ht_block_bytes(directory) ||
        !dsm_load_acquire_u64(&table->windows[directory >> DSM_HT_WINDOW_SHIFT]))
      continue;
    uint64_t page = peek((const uint64_t *)dsm_ht_address(table, directory) + entry);
    if (page >> DSM_HT_WINDOW_SHIFT < DSM_HT_WINDOWS)
      __builtin_prefetch((uint8_t *)dsm_ht_address(table, page) + offset % DSM_HT_PAGE_BYTES);
  }
}

static dsm_status load_chunk(dsm_ht_batch *batch) {
  uint64_t count = batch->request.count - batch->sorted;
  if (!batch->request.once.bytes) count = dsm_min(count, CHUNK_ITEMS);
  if (!batch->items) DSM_TRY(allocate_items(batch, count));
  if (count == 1)
    place_single_key(batch);
  else
    sort_chunk(batch, count);
  if (count > 1 && count <= PREFETCHED_ITEMS_MAX) prefetch_buckets(batch, count);
  batch->sorted += count;
  batch->pending = batch->touched;
  return DSM_OK;
}

static dsm_status register_once(dsm_ht_batch *batch, uint32_t wait_ms) {
  bool is_claim = batch->request.operation == DSM_HT_CLAIM;
  unsigned answer_count = is_claim ? (unsigned)__builtin_popcountll(batch->touched) : 0;
  return dsm_ht_once_register(batch->table, batch->request.once, batch->checksum, answer_count,
                              wait_ms, &batch->once);
}

static dsm_status visit(dsm_ht_batch *batch, unsigned number, uint32_t wait_ms) {
  dsm_ht_shard_shm *shard = &batch->table->shared->shards[number];
  DSM_TRY(dsm_ht_shard_take(batch->table, shard, wait_ms));
  if (batch->once.record && batch->once.epoch != shard->lock.epoch) {
    /* A clear has removed the record and all that the call has done, so the call starts again. */
    dsm_ht_unlock(&shard->lock);
    batch->once.record = 0;
    batch->pending = batch->touched;
    return DSM_RETRY;
  }
  dsm_status status = dsm_ht_portion_apply(batch, shard);
  if (status == DSM_OK) batch->pending &= ~(UINT64_C(1) << number);
  return status;
}

/* Visits each pending shard that is free. Waits only if none is. */
static dsm_status visit_pending(dsm_ht_batch *batch, uint32_t wait_ms) {
  uint64_t before = batch->pending, start = batch->items[0].hash >> 58;
  uint64_t rotated = before >> start | before << (-start % DSM_HT_SHARDS);
  unsigned number = 0;
  for (; rotated; rotated &= rotated - 1) {
    number = (start + (unsigned)__builtin_ctzll(rotated)) % DSM_HT_SHARDS;
    dsm_status status = visit(batch, number, 0);
    if (status != DSM_OK && status != DSM_LOCK_TIMEOUT) return status;
  }
  return batch->pending == before ? visit(batch, number, wait_ms) : DSM_OK;
}

dsm_status dsm_ht_batch_run(dsm_ht_batch *batch, uint32_t wait_ms) {
  const dsm_ht_request *request = &batch->request;
  bool is_timed = request->count >= TIMED_ITEMS_MIN;
  uint64_t deadline_ns = is_timed ? dsm_os_recent_ns() + DSM_LOCK_SLICE_MS * 1000000ull : 0;
  for (;;) {
    if (!batch->pending && (!batch->items || batch->sorted < request->count))
      DSM_TRY(load_chunk(batch));
    if (request->once.bytes && !batch->once.record) DSM_TRY(register_once(batch, wait_ms));
    while (batch->pending) DSM_TRY(visit_pending(batch, wait_ms));
    if (batch->sorted == request->count) return DSM_OK;
    if (is_timed && dsm_os_recent_ns() > deadline_ns) return DSM_RETRY;
  }
}
