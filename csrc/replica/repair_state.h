/* The shared state of anti-entropy for one replicated region.
 *
 * It is the heap of one synchronization record: a dsm_rounds_shm, and then a dsm_digest_shm with
 * its cells for each replica. All zeros is the state of a new, empty region. Every word here is a
 * setting, a statistic or derived data, so a wrong value costs time and never an object.
 */
#ifndef DSM_REPLICA_REPAIR_STATE_H
#define DSM_REPLICA_REPAIR_STATE_H

#include "../mem/space.h"

#define DSM_DIGEST_TABLES 3u
#define DSM_DIGEST_TABLE_BITS 12u
#define DSM_DIGEST_TABLE_CELLS (1u << DSM_DIGEST_TABLE_BITS)
#define DSM_DIGEST_CELLS (DSM_DIGEST_TABLES * DSM_DIGEST_TABLE_CELLS)
#define DSM_DIGEST_BLOCKS_MAX 1024u
#define DSM_DIGEST_REPLICAS_PER_WORD 3u /* replicas per word of a key's identifier (digest.h) */

#define DSM_INTERVAL_DEFAULT_US 10000000u
#define DSM_INTERVAL_NEVER UINT64_MAX

typedef struct dsm_rounds_shm {
  dsm_atomic_u64 interval_us;  /* between background rounds; 0: not set, so the default applies */
  dsm_atomic_u64 scheduled_ns; /* CLOCK_MONOTONIC of the latest background round */
  dsm_atomic_u64 audit_cursor; /* the next block to audit, counted over all replicas */
  dsm_atomic_u64 swept;        /* tombstones up to this timestamp are removed instead of copied */
  dsm_atomic_u64 rounds, keys_compared, keys_repaired, bytes_copied, updates_dropped;
  uint64_t reserved[7];
} dsm_rounds_shm;
_Static_assert(sizeof(dsm_rounds_shm) == 128, "two lines");

/* The replica's lock protects all fields except `claimed_ns`. */
typedef struct dsm_digest_shm {
  dsm_atomic_u32 changing;   /* 1 while an object's change is not yet in the digest */
  dsm_atomic_u32 missing;    /* number of trailing blocks whose keys are not in the cells */
  dsm_atomic_u32 epoch;      /* incremented whenever the cells are discarded */
  dsm_atomic_u32 resyncing;  /* a bit for each log that is being resynchronized (anti_entropy.h) */
  dsm_atomic_u64 drops;      /* injected fault: the number of remote updates still to be dropped */
  dsm_atomic_u64 claimed_ns; /* when a process last worked on the resynchronization */
  /* For each log that is being resynchronized: the timestamp at which the replica rejoined the log,
   * and the timestamp up to which it has applied the log since. */
  dsm_atomic_u64 rejoined[DSM_GROUP_SIZE_MAX], followed[DSM_GROUP_SIZE_MAX];
  uint64_t reserved[2];
  uint64_t blocks[DSM_DIGEST_BLOCKS_MAX]; /* the sum of the fingerprints in each block */
  uint64_t cells[];
} dsm_digest_shm;
_Static_assert(sizeof(dsm_digest_shm) == 128 + 8192, "two lines and the blocks");

/* A cell has one word for the fingerprints, and one for each word of the identifiers. */
static inline unsigned dsm_digest_cell_words(unsigned replica_count) {
  return replica_count > DSM_DIGEST_REPLICAS_PER_WORD ? 3 : 2;
}

static inline uint64_t dsm_digest_cell_bytes(unsigned replica_count) {
  return (uint64_t)DSM_DIGEST_CELLS * dsm_digest_cell_words(replica_count) * sizeof(uint64_t);
}

#endif
