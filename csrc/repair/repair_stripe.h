/* The state that the steps of one stripe repair share. Internal to this directory. */
#ifndef DSM_REPAIR_REPAIR_STRIPE_H
#define DSM_REPAIR_REPAIR_STRIPE_H

#include "verify.h"

/* A valid object that no slot refers to. */
typedef struct dsm_repair_orphan {
  uint64_t offset, bytes, version;
  dsm_key key;
  bool aligned; /* the object has its own run */
} dsm_repair_orphan;

#define DSM_REPAIR_PAGES 64u /* further slabs are left to the arena walk */

typedef struct dsm_repair {
  dsm_verify *verify;
  dsm_key *keys; /* private copies of the valid keys of dropped, corrupt objects */
  uint64_t key_count, key_capacity;
  uint64_t pages[DSM_REPAIR_PAGES]; /* slabs of the objects dropped from the current stripe copy */
  uint32_t page_count;
  uint64_t unknown; /* slots that were dropped without a key */
  bool resumed;     /* a killed process may have started this repair earlier */
} dsm_repair;

/* Rebuilds a replica's stripe copy from its valid objects. */
bool dsm_repair_copy(dsm_repair *repair, uint32_t replica);

/* Verifies the bytes at `offset` as an object of the stripe, without consulting any slot. */
bool dsm_repair_object(dsm_verify *verify, unsigned node, uint64_t offset, dsm_header *header,
                       dsm_key *key);

/* Finds the valid objects in the stripe's memory at the node that are missing from its table. The
 * caller must free *found. Walks the arena under its lock. */
uint64_t dsm_repair_orphans(dsm_verify *verify, unsigned node, dsm_repair_orphan **found);
/* Inserts an orphan into the table, unless its key already has a slot. */
bool dsm_repair_attach(dsm_verify *verify, unsigned node, const dsm_repair_orphan *orphan);

/* Evicts entries of other stripes if a step of the repair found the store full. Returns whether the
 * step is worth another attempt. */
bool dsm_repair_evicts(dsm_verify *verify, dsm_status status, unsigned attempt);

#endif
