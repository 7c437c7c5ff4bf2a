/* Key locks: any number of advisory locks, each named by a key of one hidden region.
 *
 * A held lock records its holder. Each stripe has a slot for one such record in the control
 * segment. If the slot is in use or the key is too long for it, the record is an object of the
 * region instead. A free lock has no record. Waiters sleep on the stripe (stripe/change_notify.h).
 *
 *   I  records are created and taken over under the stripe's lock, after a check of both the slot
 *      and the region. A key therefore has at most one record
 *   I  the slot is filled first, and one store of its state publishes it. A takeover fills the
 *      holder that is not in use, so a kill leaves either the old holder or the new one
 *   I  the holder frees the slot with one store, without the stripe's lock
 *   I  a slot with a wrong checksum is free. Its holder, if any, gets an error when it releases
 *
 *   operation             blocks                        if killed
 *   dsm_key_lock_holder   no                            leaves nothing
 *   dsm_key_lock_take     stripe's lock; ≤ wait_ms      the lock is unchanged, or has a dead holder
 *   dsm_key_lock_release  as above, for an object only  the lock is free, or has a dead holder
 *
 * The caller decides whether a holder is dead, and then takes the lock over. If no caller does,
 * dsm_key_locks_sweep may finally remove a record that is an object (mem/dead_holders.h).
 *
 * A fixed table alone would limit the number of held locks, and locking by hash would let unrelated
 * keys deadlock.
 */
#ifndef DSM_OBJECT_KEY_LOCK_H
#define DSM_OBJECT_KEY_LOCK_H

#include "../mem/turn.h"
#include "../stripe/object.h"

/* Backs the places. A process calls this once before the other functions. */
dsm_status dsm_key_locks_open(dsm_call *call);

/* The turn that the locks of a stripe share, with their hashes as tags. Turns follow the places. */
static inline dsm_turn_shm *dsm_key_lock_turn(const dsm_space *space, uint32_t stripe) {
  dsm_key_lock_shm *slots = (void *)(space->control.base + space->layout.key_locks);
  return (dsm_turn_shm *)(void *)(slots + space->stripe_count) + stripe;
}

/* Reads the holder. Its pid is 0 if the lock is free. */
dsm_status dsm_key_lock_holder(dsm_call *call, const dsm_key *key, dsm_key_holder_shm *out);

/* Makes `self` the holder if `previous` still is, or if the lock is free and previous->pid is 0.
 * Returns DSM_VERSION_CONFLICT otherwise. */
dsm_status dsm_key_lock_take(dsm_call *call, const dsm_key *key, uint32_t replicas,
                             const dsm_key_holder_shm *previous, const dsm_key_holder_shm *self);

/* Frees the lock and wakes its waiters. Returns DSM_NOT_FOUND if `self` is not the holder. */
dsm_status dsm_key_lock_release(dsm_call *call, const dsm_key *key, uint32_t replicas,
                                const dsm_key_holder_shm *self);

/* Spins for a few microseconds. True if the stripe's slot was freed meanwhile. */
bool dsm_key_lock_spin(const dsm_space *space, const dsm_key *key);

/* Reads the key in a stripe's slot into `bytes`, which has DSM_KEY_LOCK_KEY_BYTES. False if the
 * slot is free. */
bool dsm_key_lock_placed(const dsm_space *space, uint16_t region, uint32_t stripe, uint8_t *bytes,
                         dsm_key *out);

/* Numbers the deaths of holders, and frees the locks of those that are forgotten. It may be killed
 * anywhere, and the next sweep repeats what has failed. */
dsm_status dsm_key_locks_sweep(dsm_call *call);

#endif
