/* Single-key changes. Each locks the stripe, makes the change (stripe/put.h) and unlocks. If it
 * finds corruption, it repairs the stripe and retries once.
 */
#include "write.h"

#include "../mem/eviction.h"
#include "../mem/region_record.h"
#include "../repair/repair.h"
#include "../stripe/losses.h"
#include "../stripe/put.h"
#include "decide.h"
#include "overwrite.h"
#include "recycle.h"
#include "stripe_notify.h"

/* Prefetches the stripe's cache lines as early as possible, unless the caller has done so. */
static inline void ask_ahead(const dsm_call *call, const dsm_key *key) {
  dsm_ahead ahead;
  if (!call->prefetched) dsm_ahead_heads(&ahead, call->space, key->hash);
}

/* Repairs the stripe and repeats the lookup, once per change. False if nothing more can be done. */
static bool repair(dsm_change *self) {
  if (self->repaired) return false;
  self->repaired = true;
  self->verified = false;
  return dsm_stripe_repair_locked(self->call, self->stripe, &self->route) == DSM_OK &&
         dsm_change_find(self) == DSM_OK;
}

static inline dsm_status lock_stripe(dsm_change *self, dsm_call *call, const dsm_key *key,
                                     uint32_t replicas, bool recycles) {
  self->call = call;
  self->key = key;
  self->stripe = dsm_key_stripe(call->space, key->hash);
  self->transfer = 0;
  self->verified = self->copies = self->repaired = self->finds = false;
  DSM_TRY(DSM_UNLIKELY(recycles) ? dsm_stripe_take_recycling(call, self->stripe, &self->route)
                                 : dsm_stripe_take(call, self->stripe, &self->route));
  self->replicas = replicas < self->route.count ? replicas : self->route.count;
  return DSM_OK;
}

/* Repairs the corruption that a lookup has found. On failure, it unlocks the stripe. */
static inline dsm_status check_lookup(dsm_change *self, dsm_status status) {
  if (DSM_UNLIKELY(status == DSM_CORRUPT || (status == DSM_OK && dsm_change_doubtful(self))))
    status = repair(self) ? DSM_OK : DSM_CORRUPT;
  if (DSM_UNLIKELY(status != DSM_OK)) dsm_stripe_drop(self->call, self->stripe, &self->route);
  return status;
}

/* Locks the stripe and looks up the key. On failure, no lock is held. */
static dsm_status begin(dsm_change *self, dsm_call *call, const dsm_key *key, uint32_t replicas) {
  DSM_TRY(lock_stripe(self, call, key, replicas, false));
  return check_lookup(self, dsm_change_find(self));
}

/* Unlocks the stripe and returns `status`. */
static dsm_status end(dsm_change *self, dsm_status status) {
  dsm_stripe_drop_keys(self->call, self->stripe, &self->route, dsm_topic_key_bit(self->key->hash));
  return status;
}

static inline dsm_status lock_for_put(dsm_putting *self, dsm_call *call, const dsm_key *key,
                                      const dsm_value *value, uint32_t replicas) {
  ask_ahead(call, key);
  self->value = value;
  self->source_object = NULL;
  DSM_TRY(dsm_new_object_make(call, key, value, &self->wanted));
  return lock_stripe(&self->change, call, key, replicas, dsm_recycle_applies(&self->wanted));
}

static inline dsm_status begin_put(dsm_putting *self, dsm_call *call, const dsm_key *key,
                                   const dsm_value *value, uint32_t replicas) {
  DSM_TRY(lock_for_put(self, call, key, value, replicas));
  return check_lookup(&self->change, dsm_change_find(&self->change));
}

static inline dsm_status try_put(dsm_call *call, const dsm_key *key, const dsm_value *value,
                                 dsm_condition condition, uint64_t *version) {
  dsm_putting self;
  dsm_table tables[DSM_REPLICAS_MAX];
  bool seen;
  DSM_TRY(lock_for_put(&self, call, key, value, condition.replicas));
  dsm_status status = dsm_change_fetch(&self.change, tables, &seen);
  if (status == DSM_OK && seen && condition.if_version == DSM_ANY_VERSION &&
      dsm_overwrite_suits(key, value)) {
    *version = dsm_overwrite_locked(&self.change, tables, value);
    if (*version) return end(&self.change, DSM_OK);
  }
  if (status == DSM_OK) status = dsm_change_probe(&self.change, tables);
  DSM_TRY(check_lookup(&self.change, status));
  bool recycles =
      DSM_UNLIKELY(dsm_recycle_applies(&self.wanted)) && dsm_recycle_is_worthwhile(&self);
  do {
    status = dsm_change_check(&self.change, condition.if_version, version);
    if (status == DSM_OK) status = dsm_put_locked(&self);
  } while (DSM_UNLIKELY(status == DSM_CORRUPT) && repair(&self.change));
  if (status == DSM_OK) *version = self.change.gen;
  if (!recycles || status != DSM_OK || !dsm_recycle_runs(&self.change))
    return end(&self.change, status);
  dsm_stripe_drop_recycling(call, self.change.stripe, dsm_topic_key_bit(key->hash));
  return DSM_OK;
}

/* The decisions of transactions may use the reserve, because a transaction may only delete. */
static bool admit_to_reserve(dsm_call *call, const dsm_key *key) {
  if (call->uses_reserve ||
      !dsm_region_is_hidden_as(call->space, key->region, DSM_REGION_DECISIONS))
    return false;
  return call->uses_reserve = true;
}

dsm_status dsm_put(dsm_call *call, const dsm_key *key, const dsm_value *value,
                   dsm_condition condition, uint64_t *version) {
  bool uses_reserve = call->uses_reserve;
  dsm_status status;
  unsigned attempt = 0;
  do status = try_put(call, key, value, condition, version);
  while (DSM_UNLIKELY(status == DSM_STORE_FULL) &&
         (dsm_evict_for_fault(call, attempt++) || admit_to_reserve(call, key)));
  call->uses_reserve = uses_reserve;
  return status;
}

dsm_status dsm_delete(dsm_call *call, const dsm_key *key, dsm_condition condition,
                      uint64_t *version) {
  dsm_change self;
  ask_ahead(call, key);
  DSM_TRY(begin(&self, call, key, condition.replicas));
  dsm_status status;
  do {
    status = dsm_change_check(&self, condition.if_version, version);
    if (status == DSM_OK && !self.found[0].offset) {
      status = dsm_change_known(&self);
      if (status == DSM_OK) status = DSM_NOT_FOUND;
    }
    if (status == DSM_OK) status = dsm_delete_locked(&self);
  } while (DSM_UNLIKELY(status == DSM_CORRUPT) && repair(&self));
  if (status == DSM_OK) *version = self.gen;
  return end(&self, status);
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
  self->source_object = NULL;
  DSM_TRY(dsm_new_object_make(change->call, change->key, &value, &self->wanted));
  DSM_TRY(dsm_put_locked(self));
  *result = after;
  return DSM_OK;
}

static inline dsm_status try_add(dsm_call *call, const dsm_key *key, int64_t difference,
                                 uint32_t replicas, int64_t *result, uint64_t *version) {
  dsm_putting self;
  ask_ahead(call, key);
  DSM_TRY(begin(&self.change, call, key, replicas));
  dsm_status status;
  do status = add_locked(&self, difference, result);
  while (DSM_UNLIKELY(status == DSM_CORRUPT) && repair(&self.change));
  if (status == DSM_OK) *version = self.change.gen;
  return end(&self.change, status);
}

dsm_status dsm_add(dsm_call *call, const dsm_key *key, int64_t difference, uint32_t replicas,
                   int64_t *result, uint64_t *version) {
  DSM_RETURN_EVICTING(call, try_add(call, key, difference, replicas, result, version));
}

static inline dsm_status try_put_restored(dsm_call *call, const dsm_key *key,
                                          const dsm_value *value, const dsm_value_source *source,
                                          uint64_t version, uint32_t replicas, bool *stored) {
  dsm_putting self;
  *stored = false;
  DSM_TRY(begin_put(&self, call, key, value, replicas));
  self.change.transfer = version;
  if (self.change.found[0].offset) return end(&self.change, DSM_OK);
  dsm_status status = source ? dsm_put_streamed(&self, source) : dsm_put_locked(&self);
  *stored = status == DSM_OK;
  return end(&self.change, source && status == DSM_NOT_FOUND ? DSM_OK : status);
}

dsm_status dsm_put_restored(dsm_call *call, const dsm_key *key, const dsm_value *value,
                            const dsm_value_source *source, uint64_t version, uint32_t replicas,
                            bool *stored) {
  DSM_RETURN_EVICTING(call, try_put_restored(call, key, value, source, version, replicas, stored));
}

/* Checks whether the key is lost, so that an older value may be put. */
static dsm_status check_for_loss(dsm_change *self, bool *lost) {
  const dsm_found *found = &self->found[0];
  self->finds = !found->offset && dsm_losses_count(self->call->space, self->stripe) > 0;
  *lost = self->finds;
  if (!found->offset) return DSM_OK;
  DSM_TRY(dsm_change_verify(self, 0));
  *lost = found->header.codec == DSM_CODEC_LOST;
  return DSM_OK;
}

static inline dsm_status try_put_lost(dsm_call *call, const dsm_key *key, const dsm_value *value,
                                      uint32_t replicas, bool *stored) {
  dsm_putting self;
  *stored = false;
  DSM_TRY(begin_put(&self, call, key, value, replicas));
  dsm_status status;
  do {
    status = check_for_loss(&self.change, stored);
    if (status == DSM_OK && *stored) status = dsm_put_locked(&self);
  } while (status == DSM_CORRUPT && repair(&self.change));
  *stored &= status == DSM_OK;
  return end(&self.change, status);
}

dsm_status dsm_put_lost(dsm_call *call, const dsm_key *key, const dsm_value *value,
                        uint32_t replicas, bool *stored) {
  DSM_RETURN_EVICTING(call, try_put_lost(call, key, value, replicas, stored));
}

/* Reads and verifies the primary's object, and sets *there if it exists. A lost object counts as
 * absent, because the caller can consult other replicas. A loss marker that the caller stored
 * itself, with a timestamp, counts as present. */
static dsm_status read_primary(dsm_change *self, dsm_present *object, bool *there) {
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
  DSM_TRY(read_primary(&self->change, &object, &there));
  self->value = decide(context, there ? &object : NULL);
  if (!self->value) return DSM_OK;
  DSM_TRY(dsm_new_object_make(self->change.call, self->change.key, self->value, &self->wanted));
  return dsm_put_locked(self);
}

static inline dsm_status try_put_decided(dsm_call *call, const dsm_key *key, uint32_t replicas,
                                         dsm_decide *decide, void *context) {
  dsm_putting self;
  self.source_object = NULL;
  ask_ahead(call, key);
  DSM_TRY(begin(&self.change, call, key, replicas));
  dsm_status status;
  do status = decide_locked(&self, decide, context);
  while (DSM_UNLIKELY(status == DSM_CORRUPT) && repair(&self.change));
  return end(&self.change, status);
}

dsm_status dsm_put_decided(dsm_call *call, const dsm_key *key, uint32_t replicas,
                           dsm_decide *decide, void *context) {
  DSM_RETURN_EVICTING(call, try_put_decided(call, key, replicas, decide, context));
}

dsm_status dsm_delete_if(dsm_call *call, const dsm_key *key, uint32_t replicas,
                         dsm_is_over *is_over, void *context) {
  dsm_change self;
  dsm_present object;
  bool there;
  DSM_TRY(begin(&self, call, key, replicas));
  dsm_status status;
  do {
    status = read_primary(&self, &object, &there);
    if (status == DSM_OK)
      status = there && is_over(context, &object) ? dsm_delete_locked(&self) : DSM_NOT_FOUND;
  } while (DSM_UNLIKELY(status == DSM_CORRUPT) && repair(&self));
  return end(&self, status);
}
