/* Putting objects: values, counters, and copies made by repairs. */
#include "../stripe/losses.h"
#include "../stripe/put.h"
#include "change.h"
#include "write.h"

static inline dsm_status begin(dsm_putting *self, dsm_call *call, const dsm_key *key,
                               const dsm_value *value, uint32_t replicas) {
  dsm_change_ahead(call, key);
  self->value = value;
  self->whole = NULL;
  DSM_TRY(dsm_new_object_make(call, key, value, &self->wanted));
  return dsm_change_begin(&self->change, call, key, replicas);
}

dsm_status dsm_put(dsm_call *call, const dsm_key *key, const dsm_value *value,
                   dsm_condition condition, uint64_t *version) {
  dsm_putting self;
  DSM_TRY(begin(&self, call, key, value, condition.replicas));
  dsm_status status;
  do {
    status = dsm_change_check(&self.change, condition.if_version, version);
    if (status == DSM_OK) status = dsm_put_locked(&self);
  } while (DSM_UNLIKELY(status == DSM_CORRUPT) && dsm_change_repair(&self.change));
  if (status == DSM_OK) *version = self.change.gen;
  return dsm_change_end(&self.change, status);
}

/* The counter that the primary holds, verified; an absent key is 0. */
static dsm_status read_counter(dsm_change *self, int64_t *out) {
  const dsm_found *found = &self->found[0];
  *out = 0;
  if (!found->offset) return dsm_change_known(self);
  DSM_TRY(dsm_change_verify(self, 0));
  DSM_TRY(dsm_change_known(self));
  if (found->header.codec != DSM_CODEC_INT64 || found->header.value_bytes != sizeof *out)
    return dsm_fail(self->call, DSM_WRONG_TYPE, "counter", self->route.nodes[0], self->stripe,
                    found->header.codec, DSM_CODEC_INT64);
  const uint8_t *object =
      (const uint8_t *)dsm_object_at(self->call->space, self->route.nodes[0], found->offset);
  dsm_copy_out(out, object + found->header.value_offset, sizeof *out);
  return DSM_OK;
}

static dsm_status add_locked(dsm_putting *self, int64_t difference, int64_t *result) {
  dsm_change *change = &self->change;
  int64_t before, after = 0;
  DSM_TRY(read_counter(change, &before));
  if (__builtin_add_overflow(before, difference, &after))
    return dsm_fail(change->call, DSM_OVERFLOW, "counter", change->route.nodes[0], change->stripe,
                    (uint64_t)before, (uint64_t)difference);
  dsm_part part = {&after, sizeof after};
  dsm_value value = {&part, 1, DSM_CODEC_INT64, sizeof after};
  self->value = &value;
  self->whole = NULL;
  DSM_TRY(dsm_new_object_make(change->call, change->key, &value, &self->wanted));
  DSM_TRY(dsm_put_locked(self));
  *result = after;
  return DSM_OK;
}

dsm_status dsm_add(dsm_call *call, const dsm_key *key, int64_t difference, uint32_t replicas,
                   int64_t *result, uint64_t *version) {
  dsm_putting self;
  dsm_change_ahead(call, key);
  DSM_TRY(dsm_change_begin(&self.change, call, key, replicas));
  dsm_status status;
  do status = add_locked(&self, difference, result);
  while (DSM_UNLIKELY(status == DSM_CORRUPT) && dsm_change_repair(&self.change));
  if (status == DSM_OK) *version = self.change.gen;
  return dsm_change_end(&self.change, status);
}

dsm_status dsm_put_back(dsm_call *call, const dsm_key *key, const dsm_value *value,
                        uint64_t version, uint32_t replicas, bool *stored) {
  dsm_putting self;
  *stored = false;
  DSM_TRY(begin(&self, call, key, value, replicas));
  self.change.transfer = version;
  *stored = !self.change.found[0].offset;
  dsm_status status = *stored ? dsm_put_locked(&self) : DSM_OK;
  *stored &= status == DSM_OK;
  return dsm_change_end(&self.change, status);
}

/* Whether an older copy of the key may be put. */
static dsm_status look_for_loss(dsm_change *self, bool *lost) {
  const dsm_found *found = &self->found[0];
  self->finds = !found->offset && dsm_losses_count(self->call->space, self->stripe) > 0;
  *lost = self->finds;
  if (!found->offset) return DSM_OK;
  DSM_TRY(dsm_change_verify(self, 0));
  *lost = found->header.codec == DSM_CODEC_LOST;
  return DSM_OK;
}

dsm_status dsm_put_lost(dsm_call *call, const dsm_key *key, const dsm_value *value,
                        uint32_t replicas, bool *stored) {
  dsm_putting self;
  *stored = false;
  DSM_TRY(begin(&self, call, key, value, replicas));
  dsm_status status;
  do {
    status = look_for_loss(&self.change, stored);
    if (status == DSM_OK && *stored) status = dsm_put_locked(&self);
  } while (status == DSM_CORRUPT && dsm_change_repair(&self.change));
  *stored &= status == DSM_OK;
  return dsm_change_end(&self.change, status);
}
