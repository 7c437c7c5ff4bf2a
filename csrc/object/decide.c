/* Looking at the object first. */
#include "decide.h"

#include "../stripe/put.h"
#include "change.h"

/* The primary's object, verified; *there: whether there is one. What was lost counts as absent: who
 * decides has other copies to look at. Not so a loss that he has put himself, with a stamp. */
static dsm_status look(dsm_change *self, dsm_present *object, bool *there) {
  const dsm_found *found = &self->found[0];
  *there =
      found->offset != 0 && (found->header.codec != DSM_CODEC_LOST || found->header.value_bytes);
  if (!*there) return DSM_OK;
  DSM_TRY(dsm_change_verify(self, 0));
  const uint8_t *bytes =
      (const uint8_t *)dsm_object_at(self->call->space, self->route.nodes[0], found->offset);
  *object = (dsm_present){bytes + found->header.value_offset, found->header.value_bytes,
                          found->header.codec};
  return DSM_OK;
}

static dsm_status decide_locked(dsm_putting *self, dsm_decide *decide, void *context) {
  dsm_present object;
  bool there;
  DSM_TRY(look(&self->change, &object, &there));
  self->value = decide(context, there ? &object : NULL);
  if (!self->value) return DSM_OK;
  DSM_TRY(dsm_new_object_make(self->change.call, self->change.key, self->value, &self->wanted));
  return dsm_put_locked(self);
}

dsm_status dsm_put_decided(dsm_call *call, const dsm_key *key, uint32_t replicas,
                           dsm_decide *decide, void *context) {
  dsm_putting self;
  self.whole = NULL;
  dsm_change_ahead(call, key);
  DSM_TRY(dsm_change_begin(&self.change, call, key, replicas));
  dsm_status status;
  do status = decide_locked(&self, decide, context);
  while (DSM_UNLIKELY(status == DSM_CORRUPT) && dsm_change_repair(&self.change));
  return dsm_change_end(&self.change, status);
}

dsm_status dsm_delete_if(dsm_call *call, const dsm_key *key, uint32_t replicas,
                         dsm_is_over *is_over, void *context) {
  dsm_change self;
  dsm_present object;
  bool there;
  DSM_TRY(dsm_change_begin(&self, call, key, replicas));
  dsm_status status;
  do {
    status = look(&self, &object, &there);
    if (status == DSM_OK)
      status = there && is_over(context, &object) ? dsm_delete_locked(&self) : DSM_NOT_FOUND;
  } while (DSM_UNLIKELY(status == DSM_CORRUPT) && dsm_change_repair(&self));
  return dsm_change_end(&self, status);
}
