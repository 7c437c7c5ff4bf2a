/* The steps of a commit. Internal to transaction.c. Each step needs the locks of all its stripes.
 */
#ifndef DSM_TRANSACTION_TRANSACTION_STEPS_H
#define DSM_TRANSACTION_TRANSACTION_STEPS_H

#include "transaction.h"

typedef struct dsm_commit {
  dsm_call *call;
  dsm_access **accesses;
  uint32_t count;
  uint32_t pending_count;
  dsm_commit_slot slot;
  dsm_access *culprit;
} dsm_commit;

/* The number of accesses in the stripe whose first access has the index `first`. */
static inline uint32_t dsm_commit_members(const dsm_commit *self, uint32_t first) {
  return self->accesses[first]->group.members;
}

static inline dsm_pending_extent_shm *
dsm_commit_pending_extent(const dsm_commit *self, const dsm_access *access, uint32_t replica) {
  return dsm_space_pending_extents(self->call->space, self->slot.record) + access->first_pending +
         replica;
}

/* Reserves slots and extents, and writes the objects. On failure, releases everything that it
 * allocated (transaction_prepare.c). */
dsm_status dsm_commit_prepare(dsm_commit *self);
/* Looks up the access at every replica, avoiding slots that earlier accesses of its stripe will
 * use. */
dsm_status dsm_commit_find(dsm_commit *self, uint32_t first, uint32_t at);
/* Frees all pending extents. False if some could not be freed (transaction_prepare.c). */
bool dsm_commit_free_pending(dsm_commit *self);

/* Lists the stores, arms the stripes, decides, and applies the stores (transaction_publish.c). */
dsm_status dsm_commit_publish(dsm_commit *self);

#endif
