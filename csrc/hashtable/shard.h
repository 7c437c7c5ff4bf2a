/* Resizes a shard, and inserts and removes its keys.
 *
 * The caller holds the lock. After a failure (pool.h), it must abandon the shard (shard_lock.h).
 */
#ifndef DSM_HASHTABLE_SHARD_H
#define DSM_HASHTABLE_SHARD_H

#include "slots.h"

static inline unsigned dsm_ht_shard_number(const dsm_ht *table, const dsm_ht_shard_shm *shard) {
  return (unsigned)(shard - table->shared->shards);
}

static inline bool dsm_ht_has_strings(const dsm_ht *table, const dsm_ht_shard_shm *shard) {
  return table->shared->key_type == DSM_HT_STRING ||
         dsm_ht_shard_number(table, shard) == DSM_HT_REGISTRY;
}

/* Whether one more key fits without dsm_ht_shard_reserve. */
DSM_HT_INLINE bool dsm_ht_shard_fits(const dsm_ht *table, const dsm_ht_shard_shm *shard,
                                     dsm_ht_string key, bool has_strings) {
  if (shard->count * 4 >= shard->capacity * 3) return false;
  if (!has_strings) return true;
  uint64_t end = shard->key_bytes + dsm_ht_string_bytes(key.length);
  return end <= dsm_ht_array_bytes(table, shard->keys);
}

dsm_status dsm_ht_shard_reserve(dsm_ht *table, dsm_ht_shard_shm *shard, dsm_ht_string key);

/* Copies a string that fits to the shard's `keys`, and returns its word. */
DSM_HT_INLINE uint64_t dsm_ht_shard_append(const dsm_ht_view *view, dsm_ht_shard_shm *shard,
                                           uint64_t tag, dsm_ht_string key) {
  uint64_t offset = shard->key_bytes, word = dsm_ht_string_word(tag, offset);
  *dsm_ht_string_header(view, word) = (uint32_t)key.length;
  dsm_ht_array_write(view->table, view->keys, offset + sizeof(uint32_t), key.bytes, key.length);
  dsm_ht_store(&shard->key_bytes, offset + dsm_ht_string_bytes(key.length));
  return word;
}

DSM_HT_INLINE void dsm_ht_shard_insert(dsm_ht_shard_shm *shard, dsm_ht_slot_shm *slot,
                                       uint64_t word, uint64_t value) {
  slot->value = value;
  dsm_ht_store(&slot->word, word);
  shard->count++;
}

void dsm_ht_shard_remove(const dsm_ht *table, dsm_ht_shard_shm *shard, uint64_t index);
/* Completes the removal that has left the `hole`. */
void dsm_ht_shard_close_hole(const dsm_ht *table, dsm_ht_shard_shm *shard);
dsm_status dsm_ht_shard_free_spares(dsm_ht *table, dsm_ht_shard_shm *shard);
/* Frees memory if removals have left much of it unused. It changes the words of strings. */
dsm_status dsm_ht_shard_shrink(dsm_ht *table, dsm_ht_shard_shm *shard);

#endif
