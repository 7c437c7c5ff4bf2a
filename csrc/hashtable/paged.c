/* Grows, trims and copies paged arrays. */
#include "paged.h"

#include <string.h>

/* Replaces a block that is smaller than `bytes` by a larger copy. */
static dsm_status enlarge(dsm_ht *table, dsm_ht_shard_shm *shard, uint64_t *owner, uint64_t bytes) {
  uint64_t old = *owner, *spare = &shard->spare_block;
  if (!old) return dsm_ht_pool_take(table, bytes, owner);
  if (dsm_ht_block_bytes(old) >= bytes) return DSM_OK;
  DSM_TRY(dsm_ht_pool_take(table, bytes, spare));
  memcpy(dsm_ht_address(table, *spare), dsm_ht_address(table, old), dsm_ht_block_bytes(old));
  DSM_TRY(dsm_ht_pool_commit(table, (dsm_ht_change[]){{owner, *spare}, {spare, old}}, 2));
  return dsm_ht_pool_give(table, spare);
}

dsm_status dsm_ht_array_extend(dsm_ht *table, dsm_ht_shard_shm *shard, uint64_t *array,
                               uint64_t bytes) {
  uint64_t count = dsm_round_up(bytes, DSM_HT_PAGE_BYTES) / DSM_HT_PAGE_BYTES;
  DSM_TRY(enlarge(table, shard, array, (1 + count) * sizeof count));
  uint64_t *directory = dsm_ht_address(table, *array);
  for (uint64_t page = dsm_max(directory[0], 1); page <= count; page++) {
    if (page > directory[0]) {
      dsm_ht_store(&directory[page], 0);
      dsm_ht_store(&directory[0], page);
    }
    DSM_TRY(enlarge(table, shard, &directory[page], dsm_min(bytes, DSM_HT_PAGE_BYTES)));
  }
  return DSM_OK;
}

dsm_status dsm_ht_array_trim(dsm_ht *table, uint64_t *array, uint64_t kept) {
  if (!*array) return DSM_OK;
  uint64_t *directory = dsm_ht_address(table, *array);
  for (uint64_t page = directory[0]; page > kept; page--) {
    DSM_TRY(dsm_ht_pool_give(table, &directory[page]));
    dsm_ht_store(&directory[0], page - 1);
  }
  return kept ? DSM_OK : dsm_ht_pool_give(table, array);
}

void dsm_ht_array_write(const dsm_ht *table, dsm_ht_pages pages, uint64_t offset,
                        const void *source, uint64_t bytes) {
  for (uint64_t done = 0, part; done < bytes; done += part) {
    part = dsm_ht_contiguous(offset + done, bytes - done);
    memcpy(dsm_ht_at(table, pages, offset + done), (const uint8_t *)source + done, part);
  }
}

void dsm_ht_array_read(const dsm_ht *table, dsm_ht_pages pages, uint64_t offset, void *target,
                       uint64_t bytes) {
  for (uint64_t done = 0, part; done < bytes; done += part) {
    part = dsm_ht_contiguous(offset + done, bytes - done);
    memcpy((uint8_t *)target + done, dsm_ht_at(table, pages, offset + done), part);
  }
}

bool dsm_ht_array_equals(const dsm_ht *table, dsm_ht_pages pages, uint64_t offset,
                         const void *other, uint64_t bytes) {
  for (uint64_t done = 0, part; done < bytes; done += part) {
    part = dsm_ht_contiguous(offset + done, bytes - done);
    if (memcmp(dsm_ht_at(table, pages, offset + done), (const uint8_t *)other + done, part))
      return false;
  }
  return true;
}
