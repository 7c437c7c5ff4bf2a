/* Turns: they keep the waiters of a lock or semaphore from starving.
 *
 * Taking a free lock at once is fastest, but a process that releases and acquires in a loop then
 * always beats a waiter that must first wake up. A waiter therefore posts a claim after
 * DSM_TURN_QUANTUM_US, and callers that are willing to wait leave the lock to the oldest claim. A
 * served claim blocks new ones for another quantum, so a busy lock does not switch processes on
 * each release.
 *
 *   I  a claim is advice. Mutual exclusion never depends on it, and any value of the words is valid
 *   I  a waiter removes a claim that leaves the lock unused for DSM_TURN_GRACE_US. A killed,
 *      stopped or busy claimant thus delays the others once
 *
 * Any thread may call these functions with its own dsm_turn. None of them blocks.
 */
#ifndef DSM_MEM_TURN_H
#define DSM_MEM_TURN_H

#include "layout.h"

#define DSM_TURN_QUANTUM_US 1000u
#define DSM_TURN_GRACE_US (DSM_LOCK_SLICE_MS * 1000u)
#define DSM_TURN_TAG_BITS 12u
#define DSM_TURN_TAG_MASK ((1u << DSM_TURN_TAG_BITS) - 1)

typedef struct dsm_turn_shm {
  dsm_atomic_u64 claim;     /* a ticket, or 0 */
  dsm_atomic_u64 served_us; /* when the latest claim was served */
} dsm_turn_shm;
_Static_assert(sizeof(dsm_turn_shm) == 16, "two words");

/* One waiter. The tag distinguishes locks that share a dsm_turn_shm. */
typedef struct dsm_turn {
  dsm_turn_shm *shared;
  uint64_t ticket;  /* start of the wait in us | tag */
  uint64_t blocker; /* the claim that has left the lock unused since blocked_us, or 0 */
  uint64_t blocked_us;
} dsm_turn;

/* A lock or semaphore has its turn in the last two of its words. */
static inline dsm_turn_shm *dsm_turn_of_record(dsm_sync_shm *record) {
  return (dsm_turn_shm *)(void *)&record->words[DSM_SYNC_WORDS - 2];
}

static inline bool dsm_turn_claimed(const dsm_turn_shm *shared, uint64_t tag) {
  uint64_t claim = dsm_load_relaxed_u64(&shared->claim);
  return claim != 0 && !((claim ^ tag) & DSM_TURN_TAG_MASK);
}

dsm_turn dsm_turn_begin(dsm_turn_shm *shared, uint64_t tag);
/* Whether the waiter may try to acquire. `available` tells whether that would succeed now. */
bool dsm_turn_allows(dsm_turn *turn, bool available);
/* Posts the claim if it is due. Returns how many us the waiter may sleep, or 0 for no limit. */
uint32_t dsm_turn_claim(dsm_turn *turn);
/* Ends the wait. Returns true if it had the claim, which other waiters may have yielded to. */
bool dsm_turn_end(dsm_turn *turn);

#endif
