/* Pre-images: the replaced objects that changes save for a running checkpoint
 * (checkpoint/snapshot_point.h), until it has scanned the stripe.
 *
 *   I  an object is saved before the change is armed. A killed writer may leave an extra saved
 *      object but never omits one, and duplicates are harmless
 *   I  a writer that cannot save invalidates the checkpoint and continues. A checkpoint never makes
 *      a writer wait or fail
 *
 * All functions except dsm_snapshot_word and dsm_preimage_reserve need the stripe's lock. They may
 * be killed anywhere.
 */
#ifndef DSM_STRIPE_PREIMAGE_H
#define DSM_STRIPE_PREIMAGE_H

#include "table.h"

#define DSM_PREIMAGE_COPY_BYTES_MAX (64u << 10) /* larger values are pinned, if a pin is free */
#define DSM_PREIMAGE_AHEAD_BYTES (4u << 20)     /* memory for saved objects, kept ready */

/* An object that was replaced. What is pinned has its value in the run, else it follows the key. */
typedef struct dsm_preimage_shm {
  uint64_t check; /* over all below, key and value */
  uint64_t next;  /* offset of the stripe's earlier one, 0: none */
  uint64_t stripe;
  uint64_t pinned; /* 0, or (node + 1) << 56 | offset of the object in the node's segment */
  uint64_t version, shape, binding;
  uint64_t bytes; /* of key and value that follow */
} dsm_preimage_shm;
_Static_assert(sizeof(dsm_preimage_shm) == 64, "one line, then key and value");

/* What one change replaces: an object with its copies, at the nodes of its route. */
typedef struct dsm_replaced {
  uint32_t stripe, count;
  uint64_t gen; /* of the stripe before the change */
  const uint8_t *nodes;
  const dsm_found *found;
  uint16_t region;
  uint64_t key_hash;
} dsm_replaced;

/* The words of a snapshot, in the control segment, sealed; 0 is one that was never written. */
static inline uint64_t dsm_snapshot_word_read(const dsm_space *space, const dsm_atomic_u64 *word,
                                              bool *ok) {
  uint64_t raw = dsm_load_acquire_u64(word);
  *ok = raw == 0;
  return raw == 0 ? 0 : dsm_unseal(raw, dsm_space_locator(space, DSM_CONTROL_SEGMENT, word), ok);
}

/* The word that a change reads once, with all its locks held; 0: no checkpoint runs. */
static inline uint64_t dsm_snapshot_word(const dsm_space *space) {
  return dsm_load_relaxed_u64(&dsm_space_control(space)->snapshot);
}

/* Notes and saves for the snapshot with that word. Never fails: what cannot be kept invalidates the
 * checkpoint, which then says so. */
void dsm_preimage_save(dsm_call *call, uint64_t word, const dsm_replaced *replaced);
/* Memory ahead of need for what writers save; what fails here fails there. */
void dsm_preimage_reserve(dsm_call *call);

/* The generation of the stripe at the snapshot, whose lock is held. *scanned, and the latest
 * saved. */
typedef struct dsm_preimage_stripe {
  uint64_t gen, saved;
  bool noted;
} dsm_preimage_stripe;
dsm_status dsm_preimage_stripe_read(dsm_call *call, uint64_t number, uint32_t stripe,
                                    dsm_preimage_stripe *out);
/* From now on changes of the stripe save nothing. Its lock is held. */
void dsm_preimage_stripe_done(dsm_call *call, uint64_t number, uint32_t stripe);
/* A saved object by its offset, verified: DSM_CORRUPT. */
dsm_status dsm_preimage_read(dsm_call *call, uint64_t offset, uint32_t stripe,
                             const dsm_preimage_shm **out);

#endif
