/* The state that the steps of one stripe repair share. Internal to repair_stripe.c, repair_copy.c
 * and repair_orphans.c.
 */
#ifndef DSM_REPAIR_REPAIR_STRIPE_H
#define DSM_REPAIR_REPAIR_STRIPE_H

#include "verify.h"

/* A valid object that no slot names. */
typedef struct dsm_repair_orphan {
  uint64_t offset, bytes, version;
  dsm_key key;
  bool aligned; /* it has a run of its own */
} dsm_repair_orphan;

#define DSM_REPAIR_PAGES 64u /* more of them are left to the walk over the arena */

typedef struct dsm_repair {
  dsm_verify *verify;
  dsm_key *keys; /* copies, of dropped objects: their bytes held, their values did not */
  uint64_t key_count, key_capacity;
  uint64_t pages[DSM_REPAIR_PAGES]; /* slabs of objects that were dropped from the present copy */
  uint32_t page_count;
  uint64_t unknown; /* slots that were dropped without a key */
  bool resumed;     /* somebody may have begun before us, and have been killed */
} dsm_repair;

/* Makes the copy of a replica whole around the valid objects that it has. */
bool dsm_repair_copy(dsm_repair *repair, uint32_t replica);

/* Verifies what lies at an offset as an object of the stripe, whatever its slot may say. */
bool dsm_repair_object(dsm_verify *verify, unsigned node, uint64_t offset, dsm_header *header,
                       dsm_key *key);

/* The valid objects in the stripe's memory at the node that its table does not have: allocates
 * *found, to be freed. Walks the arena under its lock. */
uint64_t dsm_repair_orphans(dsm_verify *verify, unsigned node, dsm_repair_orphan **found);
/* Gives an orphan a slot, if its key has none. */
bool dsm_repair_attach(dsm_verify *verify, unsigned node, const dsm_repair_orphan *orphan);

#endif
