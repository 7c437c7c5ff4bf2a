/* The keys in which two replicas differ, and merging them from one into the other.
 *
 *   find    subtracts the digests, and queues every key that can be decoded (digest.h)
 *   scan    if cells remain, lists one stripe of the source and queues the keys in those cells
 *   apply   merges queued keys into the target by the region's conflict rule (merge.h)
 *
 * About 9,000 keys can be decoded. A larger difference needs the scan, and so does an incomplete
 * digest, with which every key is a candidate.
 *
 *   I  when all is applied, the target has every write that the source had before `find`, unless
 *      the difference is `starved`
 *   I  a lack of memory skips keys and does not end the merge, so deletes still reach the target.
 *      A merge by digests also leaves half of the reserve free (reserve.h)
 *   I  a merge is idempotent, so a kill anywhere only leaves work for the next process
 *
 * A dsm_difference is private to one thread. After an error each function may be called again.
 */
#ifndef DSM_REPLICA_DIFFERENCE_H
#define DSM_REPLICA_DIFFERENCE_H

#include "../object/decide.h"
#include "group.h"

typedef struct dsm_difference {
  const dsm_group *group;
  unsigned source, target;
  bool closed;     /* the caller holds the target's lock throughout, and readers wait */
  bool digested;   /* both digests were complete */
  uint64_t *cells; /* the source's cells minus the target's and the decoded keys */
  uint32_t stripe; /* the next stripe to scan */
  uint8_t *keys;   /* the queue: a word with kind and length, then the bytes padded to 8 */
  uint64_t next, end, capacity;
  uint64_t link_bytes; /* sent since the caller last reset it */
  uint64_t credit;     /* bytes that may be merged before the free memory is measured again */
  bool starved;        /* a key was skipped for lack of memory */
} dsm_difference;

/* The caller sets the first four fields and zeroes the others. */
dsm_status dsm_difference_find(dsm_call *call, dsm_difference *self);
/* Call this when the queue is empty and the difference is not done. */
dsm_status dsm_difference_scan(dsm_call *call, dsm_difference *self);
/* Merges at most `limit` keys. The target's lock is held. */
dsm_status dsm_difference_apply(dsm_call *call, dsm_difference *self, uint32_t limit);
/* Call this when the difference is done. Returns DSM_STORE_FULL if it is starved. */
dsm_status dsm_difference_check_complete(dsm_call *call, const dsm_difference *self);
void dsm_difference_free(dsm_difference *self);

static inline bool dsm_difference_queued(const dsm_difference *self) {
  return self->next < self->end;
}

static inline bool dsm_difference_done(const dsm_space *space, const dsm_difference *self) {
  return !dsm_difference_queued(self) && self->stripe == space->stripe_count;
}

/* An object copied out of a replica. The buffer is reused, and the caller frees it. */
typedef struct dsm_fetched {
  const dsm_group *group;
  dsm_present object;
  uint8_t *buffer;
  uint64_t capacity;
  bool found;
} dsm_fetched;

/* Copies the key's object, unless it is a forgotten tombstone. Takes the stripe's lock. */
dsm_status dsm_fetch_object(dsm_call *call, unsigned replica, dsm_key *key, dsm_fetched *out);
/* Checks whether the tombstone, fetched from `replica`, would change a value at another replica.
 * Takes stripe locks, and may leave the key pointing at any replica. */
dsm_status dsm_tombstone_is_needed(dsm_call *call, unsigned replica, dsm_key *key,
                                   const dsm_fetched *tombstone, bool *needed);

#endif
