/* The scenarios of a hash table, and their model. */
#include "hashtable_scenario.h"

#include <stdio.h>
#include <stdlib.h>

#include "../../csrc/base/check.h"
#include "../../csrc/hashtable/shard_lock.h"

#define KEYS_MAX 4096u
#define SEED 0x9E3779B97F4A7C15u
#define ABSENT UINT64_MAX
#define FIRST_SHARD 5u

const table_scenario table_scenarios[] = {
    {"add to an empty table", DSM_HT_ADD, false, false, 0, 0, 20, 0},
    {"put strings", DSM_HT_PUT, true, false, 20, 10, 24, 0},
    {"add once", DSM_HT_ADD, false, true, 20, 10, 40, 0},
    {"add strings once", DSM_HT_ADD, true, true, 20, 10, 24, 0},
    {"claim once", DSM_HT_CLAIM, false, true, 20, 10, 30, 0},
    {"claim strings once", DSM_HT_CLAIM, true, true, 20, 16, 12, 0},
    {"delete", DSM_HT_DELETE, false, false, 96, 0, 40, 0},
    {"delete strings, and compact the rest", DSM_HT_DELETE, true, false, 48, 0, 36, 0},
    {"clear", TABLE_CLEAR, true, false, 1200, 0, 1200, 0},
    {"add once while a shard grows by pages", DSM_HT_ADD, false, true, 3071, 3069, 4, 0},
    {"add a string of several pages once", DSM_HT_ADD, true, true, 4, 3, 3, 70000},
    {0},
};

static const table_scenario *scenario;
static unsigned key_count;
static uint64_t keys[KEYS_MAX + 1], old_values[KEYS_MAX], amounts[KEYS_MAX];
static uint8_t strings[1 << 18], flags[KEYS_MAX];

static void create_key(unsigned id) {
  unsigned shard = FIRST_SHARD + id % 2;
  if (!scenario->has_strings) {
    keys[id] = dsm_ht_integer_of(dsm_ht_hash_integer(id, 1), shard, SEED);
    return;
  }
  uint64_t length = 12 + id % 23;
  if (scenario->long_bytes && id + 1 == key_count) length = scenario->long_bytes;
  uint8_t *key = strings + keys[id];
  keys[id + 1] = keys[id] + length;
  memset(key, 'k', length);
  for (uint32_t head[2] = {id, 0};
       dsm_hash64(key, length, SEED) % DSM_HT_SHARDS != shard || memcmp(key, &id, sizeof id);
       head[1]++)
    memcpy(key, head, sizeof head);
}

static dsm_status run(dsm_ht *table, dsm_ht_request request, unsigned first) {
  dsm_ht_batch batch;
  dsm_status status;
  batch.request = request;
  batch.request.keys = keys + first;
  batch.request.strings = scenario->has_strings ? strings : NULL;
  dsm_ht_batch_begin(&batch, table);
  while ((status = dsm_ht_batch_run(&batch, 1000)) == DSM_RETRY) continue;
  dsm_ht_batch_end(&batch);
  return status;
}

void table_prepare(const table_scenario *chosen, dsm_ht *table, const dsm_os_segment *file) {
  if (scenario != chosen) {
    scenario = chosen;
    key_count = (unsigned)dsm_max(chosen->filled, chosen->first + chosen->count);
    keys[0] = 0;
    for (unsigned id = 0; id < key_count; id++) {
      create_key(id);
      old_values[id] = id < chosen->filled ? 1000000 + id : ABSENT;
      amounts[id] = 1 + id;
    }
  }
  dsm_ht_key_type type = chosen->has_strings ? DSM_HT_STRING : DSM_HT_INT64;
  DSM_ASSERT(dsm_ht_open(table, file) == DSM_OK);
  DSM_ASSERT(dsm_ht_create(table, type, false, SEED) == DSM_OK);
  dsm_ht_request fill = {.operation = DSM_HT_PUT, .count = chosen->filled, .values = old_values};
  DSM_ASSERT(run(table, fill, 0) == DSM_OK);
}

dsm_status table_operate(dsm_ht *table) {
  if (scenario->operation == TABLE_CLEAR) return dsm_ht_clear(table, 1000);
  dsm_ht_request request = {scenario->operation, scenario->count, .flags = flags};
  if (scenario->operation < DSM_HT_CLAIM) request.values = amounts + scenario->first;
  if (scenario->has_once) request.once = (dsm_ht_string){(const uint8_t *)"task", 4};
  return run(table, request, scenario->first);
}

static uint64_t new_value(unsigned id) {
  uint64_t old = old_values[id];
  if (id < scenario->first || id >= scenario->first + scenario->count) return old;
  if (scenario->operation == DSM_HT_CLAIM) return old == ABSENT ? 0 : old;
  if (scenario->operation == DSM_HT_ADD && old != ABSENT) return old + amounts[id];
  return scenario->operation < DSM_HT_CLAIM ? amounts[id] : ABSENT;
}

static const char *check_keys(dsm_ht *table, bool is_complete) {
  static uint64_t found[KEYS_MAX];
  uint64_t length, present = 0, old_shards = 0, new_shards = 0;
  dsm_ht_request get = {DSM_HT_GET, key_count, .value = ABSENT, .results = found};
  if (dsm_ht_count(table, 1000, &length) != DSM_OK || run(table, get, 0) != DSM_OK)
    return "a read fails";
  for (unsigned id = 0; id < key_count; id++) {
    bool is_old = found[id] == old_values[id], is_new = found[id] == new_value(id);
    if (!is_new && (is_complete || !is_old)) return "a key has a wrong value";
    present += found[id] != ABSENT;
    old_shards |= (uint64_t)!is_new << id % 2;
    new_shards |= (uint64_t)!is_old << id % 2;
  }
  if (scenario->has_once && (old_shards & new_shards)) return "a shard has a part of the call";
  if (scenario->operation == TABLE_CLEAR && old_shards && new_shards) return "the clear is torn";
  return length == present ? NULL : "the length is wrong";
}

/* ---- each block has exactly one owner ---- */

static uint8_t owners[(4u << 20) / DSM_HT_BLOCK_BYTES_MIN];

static void own_block(uint64_t block) {
  uint64_t window = block >> DSM_HT_WINDOW_SHIFT; /* they double in a small table */
  uint64_t start = (window ? DSM_HT_FIRST_BYTES << (window - 1) : 0) + (uint32_t)block;
  for (uint64_t at = 0; at < dsm_ht_block_bytes(block); at += DSM_HT_BLOCK_BYTES_MIN)
    owners[(start + at) / DSM_HT_BLOCK_BYTES_MIN]++;
}

static void own_array(const dsm_ht *table, uint64_t array) {
  const uint64_t *directory = dsm_ht_address(table, array);
  own_block(array);
  for (uint64_t page = 1; array && page <= directory[0]; page++) own_block(directory[page]);
}

static const char *own_shard(dsm_ht *table, dsm_ht_shard_shm *shard) {
  if (dsm_ht_shard_take(table, shard, 1000) != DSM_OK) return "a shard cannot be locked";
  uint64_t arrays[] = {shard->slots, shard->keys, shard->undo, shard->answers}, used_bytes = 0;
  for (unsigned i = 0; i < 4; i++) own_array(table, arrays[i]);
  dsm_ht_view view = dsm_ht_view_of(table, shard);
  for (uint64_t i = 0; dsm_ht_has_strings(table, shard) && i < view.capacity; i++) {
    const dsm_ht_slot_shm *slot = dsm_ht_slot(&view, i);
    if (slot->word) used_bytes += dsm_ht_string_bytes(*dsm_ht_string_header(&view, slot->word));
    if (slot->word && dsm_ht_shard_number(table, shard) == DSM_HT_REGISTRY) own_block(slot->value);
  }
  dsm_ht_unlock(&shard->lock);
  if (shard->spare_block || shard->spare_slots || shard->spare_keys) return "a spare is left";
  return used_bytes + shard->garbage_bytes == shard->key_bytes ? NULL : "the garbage is wrong";
}

static const char *check_memory(dsm_ht *table) {
  const dsm_ht_pool_shm *pool = &table->shared->pool;
  const char *wrong = dsm_ht_pool_recover(table) == DSM_OK ? NULL : "the pool cannot be locked";
  memset(owners, 0, sizeof owners);
  for (unsigned number = 0; !wrong && number <= DSM_HT_REGISTRY; number++)
    wrong = own_shard(table, &table->shared->shards[number]);
  for (unsigned order = 0; order < DSM_HT_ORDERS; order++)
    for (uint64_t block = pool->free[order]; block;) {
      own_block(block);
      block = *(const uint64_t *)dsm_ht_address(table, block);
    }
  bool may_be_unused = false; /* a block that does not fit skips the end of a window */
  for (uint64_t end = pool->top; !wrong && end > sizeof(dsm_ht_shm);) {
    may_be_unused |= end >= DSM_HT_FIRST_BYTES && !(end & (end - 1));
    end -= DSM_HT_BLOCK_BYTES_MIN;
    uint8_t count = owners[end / DSM_HT_BLOCK_BYTES_MIN];
    if (count > 1) wrong = "a block has two owners";
    if (!count && !may_be_unused) wrong = "a block is lost";
    may_be_unused &= !count;
  }
  return wrong;
}

const char *table_verify(dsm_ht *table) {
  const char *wrong;
  if ((wrong = check_keys(table, false)) || (wrong = check_memory(table))) return wrong;
  if (scenario->operation == DSM_HT_ADD && !scenario->has_once) return NULL;
  memset(flags, 2, sizeof flags);
  if (table_operate(table) != DSM_OK) return "the repeated call fails";
  for (unsigned i = 0; scenario->operation == DSM_HT_CLAIM && i < scenario->count; i++)
    if (flags[i] != (scenario->first + i >= scenario->filled)) return "the answer differs";
  return (wrong = check_keys(table, true)) ? wrong : check_memory(table);
}
