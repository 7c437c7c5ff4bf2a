/* One key of a cache with its stripe's lock held: the steps that writes and evictions share. */
#ifndef DSM_CACHE_ACCESS_H
#define DSM_CACHE_ACCESS_H

#include "../object/stripe_lock.h"
#include "../repair/repair.h"
#include "../stripe/put.h"
#include "entry.h"
#include "tickets.h"

typedef struct dsm_cache_access {
  dsm_cache *cache;
  dsm_putting put;
  bool is_entry;   /* the key has an object, and it is a well-formed entry */
  dsm_entry entry; /* borrows the object's bytes */
  uint32_t ticket; /* the entry's ticket; 0 if no ticket names its key */
} dsm_cache_access;

/* Locks the stripe of the hash. The caller sets the key before dsm_access_find. */
dsm_status dsm_access_begin(dsm_cache_access *self, dsm_call *call, dsm_cache *cache,
                            uint64_t hash);
/* Locks a stripe. The caller sets the key and its number of replicas before dsm_access_find. */
dsm_status dsm_access_begin_stripe(dsm_cache_access *self, dsm_call *call, dsm_cache *cache,
                                   uint32_t stripe);
void dsm_access_end(dsm_cache_access *self);
/* Finds and verifies the key's entry. After DSM_CORRUPT, call dsm_access_repair and try again. */
dsm_status dsm_access_find(dsm_cache_access *self);
/* Repairs the stripe, once per access. Returns false if nothing more can be done. */
bool dsm_access_repair(dsm_cache_access *self);
/* Whether the entry is clean, has no living holder, and is unusable. If the caller `evicts`, a
 * usable entry may be deleted too. */
bool dsm_access_may_delete(const dsm_cache_access *self, bool evicts);
/* Deletes the key's object and then sets its ticket's hash to `mark`, which is 0 or
 * DSM_TICKET_RESERVED. The caller frees or reuses the ticket. */
dsm_status dsm_access_delete(dsm_cache_access *self, uint64_t mark);

/* The ticket placement for an entry with this trailer and value size. */
dsm_placement dsm_access_placement(const dsm_cache_access *self, const dsm_trailer_shm *trailer,
                                   uint64_t value_bytes);
/* Sets the time at which sweeps check the ticket of a clean entry. */
void dsm_access_schedule(const dsm_cache_access *self, uint32_t ticket,
                         const dsm_trailer_shm *trailer);

static inline int64_t dsm_cache_now(const dsm_cache *cache) {
  return (int64_t)dsm_os_monotonic_ns() - cache->shift;
}

#endif
