/* One change to one key under its stripe's lock: the code that put.c and delete.c share.
 *
 * The key is looked up at every replica of its region, and the change then lists its stores in the
 * stripe's intent. Nothing that these functions store is visible to readers. object/write.c takes
 * and releases the lock.
 */
#ifndef DSM_STRIPE_CHANGE_H
#define DSM_STRIPE_CHANGE_H

#include "prefetch.h"

#define DSM_ANY_VERSION UINT64_MAX

typedef struct dsm_change {
  dsm_call *call;
  const dsm_key *key;
  uint32_t stripe, replicas;
  dsm_route route;
  dsm_found found[DSM_REPLICAS_MAX];
  uint64_t gen;      /* the generation of the stripe copies after the change */
  uint64_t version;  /* version of the new object */
  uint64_t transfer; /* 0, or the version that a transferred object keeps */
  bool verified;     /* the checksum of the primary's old object has been verified */
  bool copies;   /* the change targets one replica and leaves the region's key count unchanged */
  bool repaired; /* a repair of the stripe was attempted during this change */
  bool finds;    /* the key is one of the stripe's unknown lost keys, whose count decreases */
} dsm_change;

/* Looks up the key at every replica again, after a table has grown. */
dsm_status dsm_change_find(dsm_change *self);
/* The first half of that lookup reads each replica's table. Unless the caller has prefetched the
 * key, it does so, and sets *seen if every replica seems to have the key. */
dsm_status dsm_change_fetch(dsm_change *self, dsm_table *tables, bool *seen);
dsm_status dsm_change_probe(dsm_change *self, const dsm_table *tables);

/* For a single replica: verifies the slots on the key's probe path, because a corrupt one could be
 * the key's. */
bool dsm_change_way_valid(dsm_change *self);
/* Returns DSM_NO_REPLICAS if the key's object was lost or may have been lost. */
dsm_status dsm_change_known(dsm_change *self);

/* Checks the version condition. Returns DSM_VERSION_CONFLICT with the current version in *version,
 * or DSM_NO_REPLICAS. */
dsm_status dsm_change_check(dsm_change *self, uint64_t if_version, uint64_t *version);
/* Verifies the checksum of the old object at a replica. Call it before its header is used for a
 * result or to change adjacent memory. */
dsm_status dsm_change_verify(dsm_change *self, uint32_t replica);
/* Verifies the old object's length before its extent is freed, so that a bit flip cannot free its
 * neighbors. A backup whose header equals the primary's is valid if the primary's is. */
dsm_status dsm_change_verify_length(dsm_change *self, uint32_t replica);
/* Chooses the next generation, which exceeds every replica's, and the new object's version. */
dsm_status dsm_change_next(dsm_change *self);

/* Lists the stores that free a replica's old object. They must follow the generation, so that a
 * reader that still sees the object fails validation. */
void dsm_change_free(dsm_change *self, dsm_log *log, uint32_t replica);
/* Lists the new count of the region's objects in this stripe. */
void dsm_change_count(const dsm_change *self, dsm_log *log, int difference);

/* True if the replicas disagree about the key. That indicates corruption; a kill cannot cause
 * it. */
static inline bool dsm_change_doubtful(dsm_change *self) {
  const dsm_found *first = &self->found[0];
  if (DSM_UNLIKELY(self->replicas == 1)) return !first->offset && !dsm_change_way_valid(self);
  for (uint32_t i = 1; i < self->replicas; i++) {
    const dsm_found *found = &self->found[i];
    if (DSM_UNLIKELY(!found->offset != !first->offset ||
                     (found->offset && found->header.version != first->header.version)))
      return true;
  }
  return false;
}

#endif
