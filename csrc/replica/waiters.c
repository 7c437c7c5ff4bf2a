/* Leasing, posting and freeing the entries of waiting clients. */
#include "waiters.h"

#include "wake.h"

#define LEASE_NS 1000000000ull
#define POLL_US 500u

dsm_waiter_shm *dsm_waiter_enter(dsm_consensus_shm *state, dsm_wait_kind kind, uint64_t count) {
  uint64_t now_ns = dsm_os_monotonic_ns();
  for (uint32_t index = 0; index < DSM_WAITERS_MAX; index++) {
    dsm_waiter_shm *waiter = &state->waiters[index];
    uint64_t lease_ns = dsm_load_relaxed_u64(&waiter->lease_ns);
    bool leased = lease_ns > now_ns && lease_ns < now_ns + 2 * LEASE_NS;
    if (leased || !dsm_cas_acq_rel_u64(&waiter->lease_ns, &lease_ns, now_ns + LEASE_NS)) continue;
    uint32_t high = dsm_load_relaxed_u32(&state->waiters_high);
    while (high <= index && !dsm_cas_acq_rel_u32(&state->waiters_high, &high, index + 1)) {
    }
    dsm_os_semaphore_wait(&waiter->semaphore, 0); /* discard a late post for the previous waiter */
    dsm_store_release_u64(&waiter->goal, count << 1 | kind);
    dsm_fence_seq_cst(); /* either the member sees the goal, or the caller sees the new count */
    return waiter;
  }
  return NULL;
}

void dsm_waiter_sleep(dsm_waiter_shm *waiter, uint64_t wait_us) {
  uint32_t limit_us = waiter ? DSM_RECHECK_US : POLL_US;
  if (wait_us < limit_us) limit_us = (uint32_t)wait_us;
  if (!waiter) {
    if (limit_us) dsm_os_pause(limit_us);
    return;
  }
  dsm_os_semaphore_wait(&waiter->semaphore, limit_us);
  dsm_store_relaxed_u64(&waiter->goal, 0);
  dsm_store_release_u64(&waiter->lease_ns, 0);
}

void dsm_waiters_wake(dsm_consensus_shm *state, dsm_wait_kind kind, uint64_t count) {
  dsm_fence_seq_cst();
  uint32_t high = dsm_load_relaxed_u32(&state->waiters_high);
  for (uint32_t index = 0; index < high && index < DSM_WAITERS_MAX; index++) {
    dsm_waiter_shm *waiter = &state->waiters[index];
    uint64_t goal = dsm_load_acquire_u64(&waiter->goal);
    /* The goal stays set, so the next member posts again if this one is stopped here. */
    if (goal && (goal & 1) == kind && goal >> 1 <= count) dsm_os_semaphore_post(&waiter->semaphore);
  }
}
