/* Beginning and ending a change. */
#include "change.h"

#include "../repair/repair.h"
#include "stripe_lock.h"

bool dsm_change_repair(dsm_change *self) {
  if (self->repaired) return false;
  self->repaired = true;
  self->verified = false;
  return dsm_stripe_repair_locked(self->call, self->stripe, &self->route) == DSM_OK &&
         dsm_change_find(self) == DSM_OK;
}

dsm_status dsm_change_begin(dsm_change *self, dsm_call *call, const dsm_key *key,
                            uint32_t replicas) {
  self->call = call;
  self->key = key;
  self->stripe = dsm_key_stripe(call->space, key->hash);
  self->transfer = 0;
  self->verified = self->copies = self->repaired = self->finds = false;
  DSM_TRY(dsm_stripe_take(call, self->stripe, &self->route));
  self->replicas = replicas < self->route.count ? replicas : self->route.count;
  dsm_status status = dsm_change_find(self);
  if (DSM_UNLIKELY(status == DSM_CORRUPT || (status == DSM_OK && dsm_change_doubtful(self))))
    status = dsm_change_repair(self) ? DSM_OK : DSM_CORRUPT;
  if (DSM_UNLIKELY(status != DSM_OK)) dsm_stripe_drop(call, self->stripe, &self->route);
  return status;
}

dsm_status dsm_change_end(dsm_change *self, dsm_status status) {
  dsm_stripe_drop(self->call, self->stripe, &self->route);
  return status;
}
