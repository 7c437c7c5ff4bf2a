/* Locks and repairs shards. */
#include "shard_lock.h"

#include "once.h"

static void recount(const dsm_ht *table, dsm_ht_shard_shm *shard) {
  dsm_ht_view view = dsm_ht_view_of(table, shard);
  bool has_strings = dsm_ht_has_strings(table, shard);
  uint64_t count = 0, used_bytes = 0;
  for (uint64_t index = 0; index < view.capacity; index++) {
    uint64_t word = dsm_ht_slot(&view, index)->word;
    count += word != 0;
    if (has_strings && word) used_bytes += dsm_ht_string_bytes(*dsm_ht_string_header(&view, word));
  }
  shard->count = count;
  shard->garbage_bytes = shard->key_bytes - used_bytes;
}

static dsm_status repair(dsm_ht *table, dsm_ht_shard_shm *shard) {
  DSM_TRY(dsm_ht_pool_recover(table)); /* first, because its intent may have words of the shard */
  if (shard->hole) dsm_ht_shard_close_hole(table, shard);
  DSM_TRY(dsm_ht_once_recover(table, shard));
  recount(table, shard);
  DSM_TRY(dsm_ht_shard_free_spares(table, shard));
  dsm_ht_store(&shard->lock.must_repair, 0);
  return DSM_OK;
}

static void reset(const dsm_ht *table, dsm_ht_shard_shm *shard) {
  memset((uint8_t *)shard + sizeof shard->lock, 0, sizeof *shard - sizeof shard->lock);
  dsm_ht_store(&shard->lock.epoch, table->shared->epoch);
}

dsm_status dsm_ht_shard_take(dsm_ht *table, dsm_ht_shard_shm *shard, uint32_t wait_ms) {
  if (!dsm_ht_lock(&shard->lock, wait_ms)) return DSM_LOCK_TIMEOUT;
  if (DSM_UNLIKELY(shard->lock.epoch != table->shared->epoch)) reset(table, shard);
  dsm_status status = shard->lock.must_repair ? repair(table, shard) : dsm_ht_map_blocks(table);
  if (status != DSM_OK) dsm_ht_unlock(&shard->lock);
  return status;
}

void dsm_ht_shard_abandon(dsm_ht *table, dsm_ht_shard_shm *shard) {
  dsm_ht_store(&shard->lock.must_repair, 1);
  repair(table, shard); /* the next holder retries a failed repair */
  dsm_ht_unlock(&shard->lock);
}
