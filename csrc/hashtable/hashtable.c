/* Opens a hash table, and runs the calls that concern all of its shards. */
#include "hashtable.h"

#include "shard_lock.h"

dsm_status dsm_ht_open(dsm_ht *table, const dsm_os_segment *file) {
  *table = (dsm_ht){.file = *file};
  DSM_TRY(dsm_ht_map_windows(table, 1));
  table->shared = dsm_ht_address(table, 0);
  return DSM_OK;
}

dsm_status dsm_ht_create(dsm_ht *table, dsm_ht_key_type key_type, bool is_float, uint64_t seed) {
  dsm_ht_shm *shared = table->shared;
  DSM_TRY(dsm_ht_pool_create(table));
  for (unsigned number = 0; number <= DSM_HT_REGISTRY; number++)
    DSM_TRY(dsm_os_mutex_init(&shared->shards[number].lock.mutex));
  shared->seed = seed;
  shared->key_type = key_type;
  shared->is_float = is_float;
  return DSM_OK;
}

void dsm_ht_close(dsm_ht *table) {
  dsm_ht_unmap_windows(table);
}

dsm_status dsm_ht_count(dsm_ht *table, uint32_t wait_ms, uint64_t *out) {
  *out = 0;
  for (unsigned number = 0; number < DSM_HT_SHARDS; number++) {
    dsm_ht_shard_shm *shard = &table->shared->shards[number];
    DSM_TRY(dsm_ht_shard_take(table, shard, wait_ms));
    *out += shard->count;
    dsm_ht_unlock(&shard->lock);
  }
  return DSM_OK;
}

dsm_status dsm_ht_clear(dsm_ht *table, uint32_t wait_ms) {
  dsm_ht_shm *shared = table->shared;
  unsigned held = 0;
  while (held <= DSM_HT_REGISTRY && dsm_ht_lock(&shared->shards[held].lock, wait_ms)) held++;
  bool has_all = held > DSM_HT_REGISTRY;
  if (has_all) {
    dsm_ht_store(&shared->epoch, shared->epoch + 1);
    dsm_ht_pool_recover(table); /* it only frees the memory now, which cannot fail */
  }
  while (held) dsm_ht_unlock(&shared->shards[--held].lock);
  return has_all ? DSM_OK : DSM_LOCK_TIMEOUT;
}
