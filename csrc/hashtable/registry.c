/* Finds and creates the records of calls with `once`. */
#include "registry.h"

#include "shard_lock.h"

static dsm_status find_record(dsm_ht *table, dsm_ht_shard_shm *registry, dsm_ht_string name,
                              uint64_t bytes, uint64_t *out) {
  uint64_t tag = dsm_ht_tag(dsm_hash64(name.bytes, name.length, table->shared->seed), true), index;
  dsm_ht_view view = dsm_ht_view_of(table, registry);
  dsm_ht_slot_shm *slot = view.capacity ? dsm_ht_find(&view, tag, name, true, &index) : NULL;
  if (!slot || !slot->word) {
    DSM_TRY(dsm_ht_shard_reserve(table, registry, name));
    view = dsm_ht_view_of(table, registry);
    slot = dsm_ht_find(&view, tag, name, true, &index);
    dsm_ht_shard_insert(registry, slot, dsm_ht_shard_append(&view, registry, tag, name), 0);
  }
  const dsm_ht_record_shm *old = dsm_ht_address(table, slot->value);
  if (slot->value && !old->checksum) DSM_TRY(dsm_ht_pool_give(table, &slot->value));
  if (!slot->value) DSM_TRY(dsm_ht_pool_take(table, bytes, &slot->value));
  *out = slot->value;
  return DSM_OK;
}

dsm_status dsm_ht_once_register(dsm_ht *table, dsm_ht_string name, uint64_t checksum,
                                unsigned answer_count, uint32_t wait_ms, dsm_ht_once *out) {
  dsm_ht_shard_shm *registry = &table->shared->shards[DSM_HT_REGISTRY];
  uint64_t bytes = sizeof(dsm_ht_record_shm) + answer_count * sizeof(uint64_t), block;
  DSM_TRY(dsm_ht_shard_take(table, registry, wait_ms));
  dsm_status status = find_record(table, registry, name, bytes, &block);
  if (status != DSM_OK) {
    dsm_ht_shard_abandon(table, registry);
    return status;
  }
  dsm_ht_record_shm *record = dsm_ht_address(table, block);
  if (!record->checksum) {
    dsm_store_relaxed_u64(&record->done, 0);
    dsm_ht_store(&record->checksum, checksum | 1);
  }
  bool is_same = record->checksum == (checksum | 1);
  if (is_same) *out = (dsm_ht_once){block, registry->lock.epoch};
  dsm_ht_unlock(&registry->lock);
  return is_same ? DSM_OK : DSM_VERSION_CONFLICT;
}
