/* The record of one replica of a replicated region (replica/group.h): its position in each log, and
 * its own log if it has one.
 *
 * The heap holds that state, followed by the ring of records. The log's tail is the first far word.
 * No state is derived and only the lock can be held, so there is nothing to repair.
 */
#ifndef DSM_SYNC_SYNC_REPLICA_H
#define DSM_SYNC_SYNC_REPLICA_H

#include "sync.h"

#define DSM_SYNC_REPLICA_RECORDS 0u /* setting: records that the log retains for lagging replicas */
#define DSM_SYNC_REPLICA_TAIL 0u    /* far words */
#define DSM_SYNC_REPLICA_APPLIED 1u /* hint: a position that all replicas have reached */
/* First log only: bytes until free memory is checked again. */
#define DSM_SYNC_REPLICA_CREDIT 2u
#define DSM_OPLOG_SLOT_BYTES 256u

/* A replica's progress in one log: the next position, and the timestamp of the record before it.
 * The timestamp is stored first, so a kill in between only repeats a record, which is harmless.
 * Readers may see a record's effect before it counts as applied, so `started` is stored earlier
 * still. */
typedef struct dsm_applied_shm {
  dsm_atomic_u64 started;
  dsm_atomic_u64 stamp;
  dsm_atomic_u64 position; /* sealed; DSM_POSITION_LOST: the log has left this replica behind */
} dsm_applied_shm;

#define DSM_POSITION_LOST DSM_SEAL_VALUE_MASK

/* For a consensus region: the state of this replica's protocol member (consensus/member.h). */
typedef struct dsm_member_shm {
  dsm_atomic_u64 ordered;      /* sealed: this member's requests that are in the ordered log */
  dsm_atomic_u64 known;        /* sealed: records of the ordered log that the member knows of */
  dsm_atomic_u64 reads;        /* read tickets issued */
  dsm_atomic_u64 answered;     /* read tickets answered */
  dsm_atomic_u64 read_records; /* ordered records that the answered reads must see */
  dsm_atomic_u64 view;         /* for monitoring: term or ballot << 8 | leader + 1 */
  dsm_atomic_u64 driver;       /* the driving process and its pipe's descriptor; 0: none */
  dsm_atomic_u32 asleep;       /* 1: the driver must be woken for new work */
  dsm_atomic_u32 born;         /* 1 + the last epoch in which the member saved state */
} dsm_member_shm;
_Static_assert(sizeof(dsm_member_shm) == 64, "a line");
#define DSM_MEMBER_HALTED UINT64_MAX /* a `view`: the member lost its state or cannot start */

typedef struct dsm_replica_state_shm {
  dsm_applied_shm applied[DSM_GROUP_SIZE_MAX];
  dsm_atomic_u32 closed;     /* bit per source of a running repair; readers wait while nonzero */
  dsm_atomic_u32 counted;    /* 1: some object has counter sums */
  dsm_atomic_u64 tombstones; /* approximate number of tombstones */
  dsm_atomic_u64 losses;     /* the cluster's count of lost objects at this replica's last repair */
  dsm_atomic_u64 traced;     /* first replica only: CLOCK_MONOTONIC at which tracing ends */
  dsm_atomic_u64 led_by;     /* first replica only: 1 + the requested leader; 0: any */
  dsm_atomic_u32 epoch;      /* first replica only: number of requested protocol restarts */
  dsm_atomic_u32 joined;     /* the member's epoch; it sends nothing for earlier epochs */
  /* First replica only: tombstones up to this timestamp count as absent. */
  dsm_atomic_u64 forgotten;
  dsm_atomic_u64 vacated; /* stamp ^ key hash of the latest delete in a full store (apply.c) */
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
