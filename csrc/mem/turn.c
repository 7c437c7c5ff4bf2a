/* Posts, honors and removes the claim of the oldest waiter. */
#include "turn.h"

static uint64_t now_us(void) {
  return dsm_os_monotonic_ns() / 1000;
}

/* Whether the claim is for the same lock, and from a waiter that started earlier. */
static bool precedes(uint64_t claim, const dsm_turn *turn) {
  return claim != 0 && claim < turn->ticket && !((claim ^ turn->ticket) & DSM_TURN_TAG_MASK);
}

dsm_turn dsm_turn_begin(dsm_turn_shm *shared, uint64_t tag) {
  return (dsm_turn){.shared = shared,
                    .ticket = now_us() << DSM_TURN_TAG_BITS | (tag & DSM_TURN_TAG_MASK)};
}

bool dsm_turn_allows(dsm_turn *turn, bool available) {
  uint64_t claim = dsm_load_acquire_u64(&turn->shared->claim), blocker = turn->blocker;
  turn->blocker = 0;
  if (!precedes(claim, turn)) return true;
  if (!available) return false;
  if (claim != blocker) turn->blocked_us = now_us();
  if (now_us() - turn->blocked_us < DSM_TURN_GRACE_US) {
    turn->blocker = claim;
    return false;
  }
  dsm_cas_acq_rel_u64(&turn->shared->claim, &claim, 0);
  return true;
}

uint32_t dsm_turn_claim(dsm_turn *turn) {
  uint64_t now = now_us(), since = turn->ticket >> DSM_TURN_TAG_BITS;
  if (turn->blocker && turn->blocker == dsm_load_acquire_u64(&turn->shared->claim)) {
    uint64_t unused = now - turn->blocked_us;
    return unused < DSM_TURN_GRACE_US ? (uint32_t)(DSM_TURN_GRACE_US - unused) : 1;
  }
  uint64_t served = dsm_load_relaxed_u64(&turn->shared->served_us);
  if (served > since && served <= now) since = served;
  if (now - since < DSM_TURN_QUANTUM_US) return (uint32_t)(DSM_TURN_QUANTUM_US - (now - since));
  uint64_t claim = dsm_load_acquire_u64(&turn->shared->claim);
  while (claim != turn->ticket && !precedes(claim, turn) &&
         !dsm_cas_acq_rel_u64(&turn->shared->claim, &claim, turn->ticket))
    continue;
  return 0;
}

bool dsm_turn_end(dsm_turn *turn) {
  uint64_t claim = turn->ticket;
  if (dsm_load_relaxed_u64(&turn->shared->claim) != claim) return false;
  dsm_store_relaxed_u64(&turn->shared->served_us, now_us());
  return dsm_cas_acq_rel_u64(&turn->shared->claim, &claim, 0);
}
