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
  uint64_t gen;      /* the generation that the copies have afterwards */
  uint64_t version;  /* of the object that is put */
  uint64_t transfer; /* 0, or the version that a transferred object keeps */
  bool verified;     /* the primary's old object has been compared with its checksum */
  bool copies;       /* a copy for one replica: the number of the region's keys stays as it is */
  bool repaired;     /* the stripe was repaired, or could not be, within this change */
  bool finds; /* the key is one that the stripe had lost unknown: their number falls by one */
} dsm_change;

/* Finds the key at every replica anew, after a table has grown. */
dsm_status dsm_change_find(dsm_change *self);

/* One copy: the slots on the way to where the key would go must be true ones, or one of them may be
 * the key's. */
bool dsm_change_way_valid(dsm_change *self);
/* DSM_NO_REPLICAS if the key's object, or perhaps it, was lost: nothing can be said of it. */
dsm_status dsm_change_known(dsm_change *self);

/* DSM_VERSION_CONFLICT, with what the key has in *version; DSM_NO_REPLICAS. */
dsm_status dsm_change_check(dsm_change *self, uint64_t if_version, uint64_t *version);
/* Compares the old object at a replica with its checksum: before an answer, or a change of what
 * lies around it, that rests on its header. */
dsm_status dsm_change_verify(dsm_change *self, uint32_t replica);
/* The same for the length alone, before its extent is freed: a flipped bit in it must not free the
 * neighbours. A backup whose header is that of the primary's object is true when that one is. */
dsm_status dsm_change_verify_length(dsm_change *self, uint32_t replica);
/* The next generation, above every replica's, and the version of the object that is put. */
dsm_status dsm_change_next(dsm_change *self);

/* Lists the freeing of the object that a replica held. After the generation, so that no reader who
 * still sees it validates. */
void dsm_change_free(dsm_change *self, dsm_log *log, uint32_t replica);
/* Lists the new count of the region's objects in this stripe. */
void dsm_change_count(const dsm_change *self, dsm_log *log, int difference);

/* What no kill leaves behind: replicas that disagree about the key. */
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
