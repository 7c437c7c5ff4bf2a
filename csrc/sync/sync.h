/* Synchronization objects: records in the control segment, identified by kind and name.
 *
 *   I  a record exists once the record count includes it, and is never removed. Its name and
 *      settings do not change while any process has it open (sync_names.h)
 *   I  a single store commits each state change. All other stored words are derived, and the
 *      process that inherits the record's lock from a dead owner recomputes them. A kill thus
 *      leaves the old or the new state, without a log
 *   I  every held resource is recorded with its holder (participant, incarnation), so that
 *      dsm_sync_reap can reclaim it from a dead process
 *   I  a waiter prepares, tries, and then sleeps until a word changes. A killed waker can lose a
 *      wakeup, so sleeps are time-sliced (I-4) and reaping wakes all sleepers
 *
 *   operation      blocks         may be killed
 *   dsm_sync_open  registry lock  anywhere; the record is complete or absent
 *   dsm_sync_take  record's lock  anywhere; the next holder repairs
 *   dsm_sync_wake  no             anywhere; sleepers check again after their time slice
 *   dsm_sync_reap  record's lock  anywhere; it is idempotent
 */
#ifndef DSM_SYNC_SYNC_H
#define DSM_SYNC_SYNC_H

#include "../mem/space.h"

#define DSM_SYNC_EVERYONE UINT32_MAX

/* A process's handle to a record: its address, and a verified copy of the settings that bound every
 * access. */
typedef struct dsm_sync {
  dsm_sync_shm *record;
  uint8_t *heap;
  uint32_t index;
  uint32_t kind;
  uint64_t settings[DSM_SYNC_SETTINGS];
  uint64_t heap_bytes;
  uint64_t check; /* the record's checksum at that time, which identifies the object */
  bool borrowed;  /* not open in this process, so the record can be reused at any time */
} dsm_sync;

typedef struct dsm_sync_request {
  dsm_sync_kind kind;
  const char *name;
  uint32_t name_bytes;
  uint64_t settings[DSM_SYNC_SETTINGS];
  uint64_t heap_bytes;
} dsm_sync_request;

/* Opens or creates a record. It stays open in this process until dsm_sync_close (sync_names.h). A
 * record that is in use keeps its settings, so the caller must compare them with its request. Can
 * fail with DSM_TOO_MANY, DSM_STORE_FULL, DSM_CORRUPT or DSM_LOCK_TIMEOUT. */
dsm_status dsm_sync_open(dsm_call *call, const dsm_sync_request *request, dsm_sync *out);
/* Reads the number of records. */
dsm_status dsm_sync_count(dsm_call *call, uint32_t *count);
/* Borrows the record of that index. DSM_NOT_FOUND if it is unused or being named, DSM_CORRUPT. */
dsm_status dsm_sync_at(dsm_call *call, uint32_t index, dsm_sync *out);

/* Whether the record still holds the object that `sync` describes. */
static inline bool dsm_sync_current(const dsm_sync *sync) {
  const void *check = &sync->record->check;
  return dsm_load_acquire_u64(check) == sync->check;
}

/* Takes the record's lock, which dsm_lock_drop releases, and repairs after a dead owner.
 * DSM_NOT_FOUND if a borrowed record has been reused. */
dsm_status dsm_sync_take(dsm_call *call, const dsm_sync *sync);

/* Reclaims what the participant holds in this record, for all incarnations up to and including the
 * given one. `killed` means that it exited without leaving the cluster. */
dsm_status dsm_sync_reap(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                         uint32_t incarnation, bool killed);
/* Reaps the participant in every record and wakes all waiters. Returns DSM_LOCK_TIMEOUT if a record
 * must be retried. */
dsm_status dsm_sync_reap_all(dsm_call *call, uint32_t participant, uint32_t incarnation,
                             bool killed);
/* Records a normal exit in the records that treat a kill differently: barriers, and semaphores
 * without a bound. The participant keeps its locks, and the permits of bounded semaphores and of
 * `with` blocks. */
void dsm_sync_announce_exit(dsm_call *call);
/* A waiter calls this after an idle time slice. It reaps any dead holder of this record, so waits
 * end even without a service thread. With many processes, successive calls check different ones. */
dsm_status dsm_sync_watch(dsm_call *call, const dsm_sync *sync);

/* Announces a possible sleeper and returns the value for dsm_sync_sleep. Retry the operation once
 * before sleeping. */
uint32_t dsm_sync_prepare(const dsm_sync *sync, unsigned which);
/* Replaces `was` by `is` in one of this participant's `awaits` words. NULL if none holds `was`. */
dsm_atomic_u32 *dsm_sync_report_wait(const dsm_space *space, uint32_t was, uint32_t is);
/* Spins briefly, then sleeps for at most wait_us until the word changes. The participant's slot
 * shows the wait meanwhile. */
void dsm_sync_sleep(const dsm_space *space, const dsm_sync *sync, unsigned which, uint32_t prepared,
                    uint32_t wait_us);
/* Wakes sleepers after a change. It costs one load if there are none. A woken thread that leaves
 * work for another waiter must wake that one. */
void dsm_sync_wake(const dsm_sync *sync, unsigned which, uint32_t waiters);
/* Like dsm_sync_wake, after a change that was itself sequentially consistent. */
void dsm_sync_wake_ordered(const dsm_sync *sync, unsigned which, uint32_t waiters);

/* Identifies a holder: incarnation (20 bits) and participant + 1 (11 bits). It is never 0. */
typedef uint32_t dsm_sync_party;
#define DSM_SYNC_SLOT_BITS 11u
#define DSM_SYNC_SLOT_MASK ((1u << DSM_SYNC_SLOT_BITS) - 1)
_Static_assert(DSM_PARTICIPANTS_MAX < DSM_SYNC_SLOT_MASK, "a party can name every slot");
#define DSM_SYNC_INCARNATION_BITS 20u
#define DSM_SYNC_INCARNATION_MASK ((1u << DSM_SYNC_INCARNATION_BITS) - 1)

static inline dsm_sync_party dsm_sync_party_make(uint32_t participant, uint32_t incarnation) {
  return (incarnation & DSM_SYNC_INCARNATION_MASK) << DSM_SYNC_SLOT_BITS | (participant + 1);
}

static inline dsm_sync_party dsm_sync_party_self(const dsm_space *space) {
  const dsm_participant_shm *slot = dsm_space_participant(space, space->participant);
  return dsm_sync_party_make(space->participant, dsm_load_relaxed_u32(&slot->incarnation));
}

static inline uint32_t dsm_sync_party_participant(dsm_sync_party party) {
  return (party & DSM_SYNC_SLOT_MASK) - 1;
}

/* True if the incarnation is at most `last`. The numbers have `bits` bits and wrap around. */
static inline bool dsm_sync_up_to(uint32_t incarnation, uint32_t last, unsigned bits) {
  return ((last - incarnation) & ((1u << bits) - 1)) < 1u << (bits - 1);
}

static inline uint64_t dsm_sync_get(const dsm_space *space, const dsm_atomic_u64 *word, bool *ok) {
  return dsm_sealed_load(space, DSM_CONTROL_SEGMENT, word, ok);
}

static inline void dsm_sync_set(const dsm_space *space, dsm_atomic_u64 *word, uint64_t value) {
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, word, value & DSM_SEAL_VALUE_MASK);
}

static inline dsm_status dsm_sync_fail_corrupt(dsm_call *call, const dsm_sync *sync,
                                               const char *what) {
  return dsm_fail(call, DSM_CORRUPT, what, -1, -1, sync->index, sync->kind);
}

/* Reads a sealed word of the record or its heap. If it is corrupt, fails with the message
 * `what`. */
static inline dsm_status dsm_sync_read(dsm_call *call, const dsm_sync *sync,
                                       const dsm_atomic_u64 *word, const char *what,
                                       uint64_t *value) {
  bool ok;
  *value = dsm_sync_get(call->space, word, &ok);
  return DSM_LIKELY(ok) ? DSM_OK : dsm_sync_fail_corrupt(call, sync, what);
}

#endif
