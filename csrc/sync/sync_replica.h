/* A seat of a replicated region (replica/group.h): its replica's position in each log, and its own
 * log if it has one.
 *
 * The heap holds the seat, followed by the ring of records. The log's tail is the first far word.
 * No state is derived and only the lock can be held, so there is nothing to repair.
 */
#ifndef DSM_SYNC_SYNC_REPLICA_H
#define DSM_SYNC_SYNC_REPLICA_H

#include "sync.h"

#define DSM_SYNC_REPLICA_RECORDS 0u /* setting: how many the log keeps for those who are behind */
#define DSM_SYNC_REPLICA_TAIL 0u    /* far words */
#define DSM_SYNC_REPLICA_APPLIED 1u /* a position up to which everybody has applied it; a hint */
#define DSM_SYNC_REPLICA_CREDIT                                                                    \
  2u /* of the first log: bytes until the kernel is asked for its room */
#define DSM_OPLOG_SLOT_BYTES 256u

/* What a copy has applied of one log: the next position, and the stamp of the one before it. The
 * stamp is stored first, so that a kill between repeats a record, which changes nothing. Readers
 * may see what a record does before it counts as applied, hence `started`, which is stored before
 * that. */
typedef struct dsm_applied_shm {
  dsm_atomic_u64 started;
  dsm_atomic_u64 stamp;
  dsm_atomic_u64 position; /* sealed; DSM_PLACE_LOST: the log has gone on without this seat */
} dsm_applied_shm;

#define DSM_PLACE_LOST DSM_SEAL_VALUE_MASK

/* Of an agreed region: the member of its protocol that sits here (consensus/member.h). */
typedef struct dsm_member_shm {
  dsm_atomic_u64 ordered;      /* sealed: so many requests of this seat are in the ordered log */
  dsm_atomic_u64 known;        /* sealed: so many records of the ordered log its member knows of */
  dsm_atomic_u64 reads;        /* asked for so far … */
  dsm_atomic_u64 answered;     /* … and answered, with … */
  dsm_atomic_u64 read_records; /* … how many ordered records they must see */
  dsm_atomic_u64 view;   /* for people: the term or ballot, and who leads: term << 8 | seat + 1 */
  dsm_atomic_u64 driver; /* who drives the member, and his pipe's number there; 0: nobody */
  dsm_atomic_u32 asleep; /* 1: who leaves it something to do wakes it */
  dsm_atomic_u32 born;   /* 1 + the epoch in which it has kept something last */
} dsm_member_shm;
_Static_assert(sizeof(dsm_member_shm) == 64, "a line");
#define DSM_MEMBER_HALTED UINT64_MAX /* a view: it has lost what it had kept, or cannot begin */

typedef struct dsm_replica_state_shm {
  dsm_applied_shm applied[DSM_GROUP_SIZE_MAX];
  dsm_atomic_u32 closed;     /* bit per seat from which its copy is being made up: readers wait */
  dsm_atomic_u32 counted;    /* 1: some object has sums of additions */
  dsm_atomic_u64 tombstones; /* about how many deletions it remembers */
  dsm_atomic_u64 losses;     /* objects that the cluster had lost when its copy was last whole */
  dsm_atomic_u64 traced;     /* of the first seat: CLOCK_MONOTONIC until which somebody listens */
  dsm_atomic_u64 led_by;     /* of the first seat: 1 + the one that is to lead; 0: whoever does */
  dsm_atomic_u32 epoch;      /* of the first seat: how often the protocol was to begin anew */
  dsm_atomic_u32 joined;     /* the epoch of its member: it says nothing of an earlier one */
  dsm_atomic_u64 forgotten;  /* of the first seat: deletions up to this stamp are as if gone */
  dsm_atomic_u64 vacated;    /* stamp ^ key hash of the latest delete in a full store (apply.c) */
  uint64_t reserved[1];
  dsm_member_shm member;
} dsm_replica_state_shm;
_Static_assert(sizeof(dsm_replica_state_shm) == 256, "four lines");

static inline dsm_replica_state_shm *dsm_sync_replica(const dsm_sync *sync) {
  return (dsm_replica_state_shm *)(void *)sync->heap;
}

static inline void *dsm_sync_replica_log(const dsm_sync *sync) {
  return dsm_sync_replica(sync) + 1;
}

#endif
