/* Overwrites an object within its slab, which is the usual put of a small value.
 *
 * One new bitmap allocates the new extent and frees the old one. That needs no search of the lists
 * and no reservation. The slab stays in its list as long as that is the highest list it may be in,
 * or the one below. The old extent is still taken while the new one is chosen (I-1).
 */
#ifndef DSM_STRIPE_SLAB_OVERWRITE_H
#define DSM_STRIPE_SLAB_OVERWRITE_H

#include "slab.h"

typedef struct dsm_slab_overwrite {
  uint64_t offset; /* offset of the new extent; 0: the slab has no space for it */
  dsm_slab slab;   /* with the bitmap after the change */
} dsm_slab_overwrite;

/* Finds space for the new extent and logs nothing. The caller must verify the old extent's length
 * before it commits. */
void dsm_slab_overwrite_find(dsm_log *log, unsigned node, uint32_t stripe, uint64_t old_offset,
                             uint64_t old_bytes, uint64_t bytes, dsm_slab_overwrite *out);
/* Logs the release of the old extent and the new bitmap. Replaces dsm_slab_take, dsm_slab_free and
 * dsm_slab_finish, and is called in place of the last of these. */
void dsm_slab_overwrite_list(dsm_log *log, unsigned node, uint32_t stripe,
                             const dsm_slab_overwrite *overwrite, uint64_t old_offset);

#endif
