/* The transactions of calls with `once`. */
#include "once.h"

bool dsm_ht_once_is_done(const dsm_ht *table, const dsm_ht_shard_shm *shard, uint64_t record) {
  const dsm_ht_record_shm *found = dsm_ht_address(table, record);
  return dsm_load_acquire_u64(&found->done) >> dsm_ht_shard_number(table, shard) & 1;
}

void dsm_ht_once_begin(dsm_ht_shard_shm *shard, uint64_t record) {
  shard->undo_count = 0;
  shard->key_mark = shard->key_bytes;
  shard->answer_mark = shard->answer_bytes;
  dsm_ht_store(&shard->record, record);
}

/* The first page stays, so that a small call needs no lock of the pool. */
static dsm_status end(dsm_ht *table, dsm_ht_shard_shm *shard) {
  dsm_ht_store(&shard->record, 0);
  return dsm_ht_array_trim(table, &shard->undo, 1);
}

void dsm_ht_once_commit(dsm_ht *table, dsm_ht_shard_shm *shard) {
  dsm_ht_record_shm *record = dsm_ht_address(table, shard->record);
  dsm_fetch_or_acq_rel_u64(&record->done, UINT64_C(1) << dsm_ht_shard_number(table, shard));
  DSM_CRASH_POINT("hashtable.committed");
  end(table, shard); /* after a failure, the next transaction frees the pages */
}

/* Running this again from the start, after a kill, has the same result. */
static void roll_back(const dsm_ht *table, dsm_ht_shard_shm *shard) {
  dsm_ht_view view = dsm_ht_view_of(table, shard);
  dsm_ht_pages log = dsm_ht_pages_of(table, shard->undo);
  bool has_strings = dsm_ht_has_strings(table, shard);
  for (uint64_t left = shard->undo_count, index; left--;) {
    const dsm_ht_slot_shm *old = dsm_ht_at(table, log, left * sizeof *old);
    uint64_t word = old->word & ~DSM_HT_WAS_ABSENT;
    dsm_ht_slot_shm *slot = dsm_ht_find_word(&view, word, has_strings, &index);
    if (slot->word && word == old->word) dsm_ht_store(&slot->value, old->value);
    if (slot->word && word != old->word) dsm_ht_shard_remove(table, shard, index);
  }
  shard->key_bytes = shard->key_mark;
  shard->answer_bytes = shard->answer_mark;
}

dsm_status dsm_ht_once_recover(dsm_ht *table, dsm_ht_shard_shm *shard) {
  if (shard->record && !dsm_ht_once_is_done(table, shard, shard->record)) roll_back(table, shard);
  return end(table, shard);
}

dsm_status dsm_ht_undo_extend(dsm_ht *table, dsm_ht_shard_shm *shard, dsm_ht_undo *undo) {
  uint64_t used = shard->undo_count * sizeof *undo->next;
  if (used == dsm_ht_array_bytes(table, shard->undo))
    DSM_TRY(dsm_ht_array_extend(table, shard, &shard->undo, used + 1));
  uint64_t unused = dsm_ht_contiguous(used, dsm_ht_array_bytes(table, shard->undo) - used);
  undo->next = dsm_ht_at(table, dsm_ht_pages_of(table, shard->undo), used);
  undo->end = undo->next + unused / sizeof *undo->next;
  return DSM_OK;
}
