/* The shared state of one member of a consensus region.
 *
 * It is stored in the control segment, behind the member's request log. Members read
 * and write it without any lock, so a stopped member blocks no other process. Zeroed memory is the
 * initial state.
 */
#ifndef DSM_REPLICA_CONSENSUS_STATE_H
#define DSM_REPLICA_CONSENSUS_STATE_H

#include "oplog.h"

#define DSM_WAITERS_MAX 60u /* per member; further threads poll */
#define DSM_DECISION_WORDS 8u

/* A thread that waits for the member (waiters.h). */
typedef struct dsm_waiter_shm {
  dsm_os_semaphore_shm semaphore;
  dsm_atomic_u64 lease_ns; /* CLOCK_MONOTONIC when a killed thread's lease expires; 0: free */
  dsm_atomic_u64 goal;     /* the count that it waits for << 1 | dsm_wait_kind; 0: none */
  uint64_t reserved[2];
} dsm_waiter_shm;
_Static_assert(sizeof(dsm_waiter_shm) == 64, "a line");

typedef struct dsm_consensus_shm {
  dsm_atomic_u64 decided;      /* sealed: the number of this member's decided requests */
  dsm_atomic_u32 waiters_high; /* no entry of `waiters` at or above this index was ever used */
  dsm_atomic_u32 store_full;   /* 1: the member cannot save its state because the store is full */
  uint64_t reserved[6];
  dsm_atomic_u64 journal_end; /* sealed (consensus/journal.h) */
  dsm_atomic_u64 spilled;     /* sealed (consensus/journal.h) */
  dsm_atomic_u64 decision;    /* first member only (consensus/decision_record.h) */
  uint64_t reserved_too[5];
  dsm_atomic_u64 decisions[2][DSM_DECISION_WORDS];
  dsm_waiter_shm waiters[DSM_WAITERS_MAX];
} dsm_consensus_shm;
_Static_assert(sizeof(dsm_consensus_shm) == 4096, "a page");

/* The size of one half of a member's journal. The two halves follow the dsm_consensus_shm. */
static inline uint32_t dsm_journal_half_bytes(uint8_t protocol) {
  return protocol == DSM_PROTOCOL_CUSTOM ? 128u << 10
         : protocol == DSM_PROTOCOL_RAFT ? 64u << 10
                                         : 2u << 10;
}

/* The space that a member needs after its request log, in log slots. */
static inline uint64_t dsm_consensus_slots(uint8_t protocol) {
  return (sizeof(dsm_consensus_shm) + 2 * dsm_journal_half_bytes(protocol)) / DSM_OPLOG_SLOT_BYTES;
}

static inline dsm_consensus_shm *dsm_consensus_state(const dsm_group *group, unsigned replica) {
  return (dsm_consensus_shm *)(void *)(group->logs[DSM_REQUESTS(replica)].records +
                                       DSM_OPLOG_SLOTS);
}

#endif
