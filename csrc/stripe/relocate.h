/* Moves a stripe copy's objects and table out of a window of its node (mem/window.h).
 *
 * A move is one intent. It keeps the object's version and checksum, and increments the copy's
 * generation, so that a reader of the old place retries. The other replicas are not involved.
 *
 * All functions need the stripe's lock and may be killed anywhere. DSM_STORE_FULL means that there
 * is no space outside the window, and that nothing was moved.
 */
#ifndef DSM_STRIPE_RELOCATE_H
#define DSM_STRIPE_RELOCATE_H

#include "../mem/window.h"
#include "change.h"

typedef struct dsm_relocation {
  dsm_call *call;
  const dsm_window *window;
  uint32_t stripe;
  bool may_grow; /* the arena may take more memory from the kernel */
} dsm_relocation;

dsm_status dsm_relocate_object(const dsm_relocation *self, const dsm_found *found,
                               const dsm_key *key);
/* These two do nothing if the table or the spare page is outside the window. */
dsm_status dsm_relocate_table(const dsm_relocation *self);
dsm_status dsm_release_spare(const dsm_relocation *self);

#endif
