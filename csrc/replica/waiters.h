/* Clients that sleep until a member of a consensus region has decided or answered.
 *
 * A waiting thread leases one entry of its home member, writes the count that it waits for, checks
 * that count once more and sleeps on the entry's POSIX semaphore. A member advances the count and
 * then posts the semaphores of the entries that it has satisfied. Each entry has one waiter, so a
 * decision wakes only the threads that it concerns.
 *
 *   I  the semaphore only signals: a sleep lasts at most DSM_RECHECK_US, and the caller rechecks
 *   I  no lock is taken. The lease of a killed waiter expires; a killed member costs one sleep
 */
#ifndef DSM_REPLICA_WAITERS_H
#define DSM_REPLICA_WAITERS_H

#include "consensus_state.h"

typedef enum dsm_wait_kind { DSM_WAIT_DECISION = 0, DSM_WAIT_READ = 1 } dsm_wait_kind;

/* Announces that this thread waits for `count`, which is at least 1. NULL if no entry is free. */
dsm_waiter_shm *dsm_waiter_enter(dsm_consensus_shm *state, dsm_wait_kind kind, uint64_t count);
/* Sleeps for at most wait_us, and frees the entry. With NULL it sleeps briefly. */
void dsm_waiter_sleep(dsm_waiter_shm *waiter, uint64_t wait_us);
/* Wakes the threads that wait for at most `count`. */
void dsm_waiters_wake(dsm_consensus_shm *state, dsm_wait_kind kind, uint64_t count);

#endif
