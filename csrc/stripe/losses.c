/* Requests repairs and counts losses. */
#include "losses.h"

#include "../base/crash.h"

void dsm_repair_request(const dsm_space *space, uint32_t stripe) {
  dsm_fetch_or_acq_rel_u32(&dsm_space_lock(space, stripe)->pending, DSM_PENDING_CORRUPTION);
  dsm_repair_request_arenas(space);
}

void dsm_repair_request_arenas(const dsm_space *space) {
  dsm_fetch_add_relaxed_u32(&dsm_space_repair_counts(space)->asked, 1);
}

uint64_t dsm_losses_count(const dsm_space *space, uint32_t stripe) {
  const dsm_lock_shm *lock = dsm_space_lock(space, stripe);
  const dsm_atomic_u64 *word = dsm_space_losses(space, stripe);
  bool ok;
  if (DSM_LIKELY(!(dsm_load_acquire_u32(&lock->pending) & DSM_PENDING_LOST))) return 0;
  return dsm_sealed_load(space, DSM_CONTROL_SEGMENT, word, &ok);
}

void dsm_losses_set(const dsm_space *space, uint32_t stripe, uint64_t count) {
  dsm_lock_shm *lock = dsm_space_lock(space, stripe);
  dsm_atomic_u64 *word = dsm_space_losses(space, stripe);
  dsm_store_release_u64(
      word, count ? dsm_seal(count, dsm_space_locator(space, DSM_CONTROL_SEGMENT, word)) : 0);
  DSM_CRASH_POINT("repair.losses");
  if (count)
    dsm_fetch_or_acq_rel_u32(&lock->pending, DSM_PENDING_LOST);
  else
    dsm_fetch_and_acq_rel_u32(&lock->pending, ~DSM_PENDING_LOST);
}
