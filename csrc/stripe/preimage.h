/* Pre-images: the replaced objects that changes save for a running checkpoint
 * (checkpoint/snapshot_point.h), until it has scanned the stripe.
 *
 *   I  an object is saved before the change is armed. A killed writer may leave an extra saved
 *      object but never omits one, and duplicates are harmless
 *   I  a writer that cannot save invalidates the checkpoint and continues. A checkpoint never makes
 *      a writer wait or fail
 *   I  writers close the snapshot of a dead process, because a cluster without nodes may notice
 *      the death late. dsm_snapshot_reap frees what they have saved until then
 *
 * The functions that take a stripe need its lock. All may be killed anywhere.
 */
#ifndef DSM_STRIPE_PREIMAGE_H
#define DSM_STRIPE_PREIMAGE_H

#include "table.h"

#define DSM_PREIMAGE_COPY_BYTES_MAX (64u << 10) /* larger values are pinned, if a pin is free */
#define DSM_PREIMAGE_AHEAD_BYTES (4u << 20) /* memory for saved objects that is backed in advance */

/* A replaced object. If it is pinned, its value stays in its run. Otherwise it follows the key. */
typedef struct dsm_preimage_shm {
  uint64_t check; /* checksum of the following fields, the key and the value */
  uint64_t next;  /* offset of the stripe's previous pre-image, or 0 */
  uint64_t stripe;
  uint64_t pinned; /* 0, or (node + 1) << 56 | offset of the object in the node's segment */
  uint64_t version, shape, binding;
  uint64_t bytes; /* length of the key and value that follow */
} dsm_preimage_shm;
_Static_assert(sizeof(dsm_preimage_shm) == 64, "one line, then key and value");

/* The object that a change replaces, with its replicas at the nodes of its route. */
typedef struct dsm_replaced {
  uint32_t stripe, count;
  uint64_t gen; /* the stripe's generation before the change */
  const uint8_t *nodes;
  const dsm_found *found;
  uint16_t region;
  uint64_t key_hash;
} dsm_replaced;

/* Reads a sealed snapshot word of the control segment. A word of 0 was never written and is
 * valid. */
static inline uint64_t dsm_snapshot_word_read(const dsm_space *space, const dsm_atomic_u64 *word,
                                              bool *ok) {
  uint64_t raw = dsm_load_acquire_u64(word);
  *ok = raw == 0;
  return raw == 0 ? 0 : dsm_unseal(raw, dsm_space_locator(space, DSM_CONTROL_SEGMENT, word), ok);
}

/* Returns 0 if no checkpoint is running. A change reads this once, with all its locks held. */
static inline uint64_t dsm_snapshot_word(const dsm_space *space) {
  return dsm_load_relaxed_u64(&dsm_space_control(space)->snapshot);
}

/* What the running checkpoint saves, as stored in `everything` of dsm_saving_shm. */
#define DSM_SCOPE_SAVED_REGIONS 0u
#define DSM_SCOPE_EVERYTHING 1u
#define DSM_SCOPE_ONE_REGION 2u /* plus the region's number */

/* Whether the running checkpoint saves the region's objects. It needs no lock. */
bool dsm_snapshot_includes(const dsm_space *space, uint32_t region);

/* Records the generation and saves the object for the snapshot `word`. It never fails. If the
 * object cannot be saved, the checkpoint is invalidated and reports the error. */
void dsm_preimage_save(dsm_call *call, uint64_t word, const dsm_replaced *replaced);
/* Backs memory for pre-images in advance. A failure is ignored here and recurs when saving. */
void dsm_preimage_reserve(dsm_call *call);
/* Lets the arenas reuse the runs that were pinned. Call it once the snapshot word is 0. */
void dsm_preimage_release_runs(const dsm_space *space);

/* A stripe's generation at the snapshot point and its latest saved object. Read it with the
 * stripe's lock held. */
typedef struct dsm_preimage_stripe {
  uint64_t gen, saved;
  bool noted;
} dsm_preimage_stripe;
dsm_status dsm_preimage_stripe_read(dsm_call *call, uint64_t number, uint32_t stripe,
                                    dsm_preimage_stripe *out);
/* Marks the stripe as scanned, so later changes save nothing. Its lock must be held. */
void dsm_preimage_stripe_done(dsm_call *call, uint64_t number, uint32_t stripe);
/* Reads and verifies the saved object at `offset`. Returns DSM_CORRUPT if it is invalid. */
dsm_status dsm_preimage_read(dsm_call *call, uint64_t offset, uint32_t stripe,
                             const dsm_preimage_shm **out);

#endif
