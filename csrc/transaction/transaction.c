/* Runs a commit: the order of its steps, its locking and its validation. */
#include "transaction.h"

#include <stdlib.h>

#include "../mem/eviction.h"
#include "../base/crash.h"
#include "../repair/repair.h"
#include "transaction_steps.h"
#include "../object/stripe_notify.h"
#include "../object/repair.h"
#include "../stripe/preimage.h"

#define INSERTION_SORT_MAX 16u

static int by_stripe(const void *left, const void *right) {
  const dsm_access *a = *(dsm_access *const *)left, *b = *(dsm_access *const *)right;
  return (a->stripe > b->stripe) - (a->stripe < b->stripe);
}

static void sort(dsm_access **accesses, uint32_t count) {
  if (count > INSERTION_SORT_MAX) {
    qsort(accesses, count, sizeof *accesses, by_stripe);
    return;
  }
  for (uint32_t i = 1; i < count; i++) {
    dsm_access *moved = accesses[i];
    uint32_t at = i;
    for (; at > 0 && accesses[at - 1]->stripe > moved->stripe; at--)
      accesses[at] = accesses[at - 1];
    accesses[at] = moved;
  }
}

/* The work that needs no lock: prepares objects, groups accesses by stripe, counts pending
 * extents. */
static dsm_status arrange(dsm_commit *self) {
  for (uint32_t i = 0; i < self->count; i++) {
    dsm_access *access = self->accesses[i];
    self->culprit = access;
    access->stripe = dsm_key_stripe(self->call->space, access->key.hash);
    dsm_ahead_heads(&access->ahead, self->call->space, access->key.hash);
    if (access->key.length > DSM_KEY_BYTES_MAX)
      return dsm_fail(self->call, DSM_KEY_TOO_LONG, "the key is too long", -1, -1,
                      access->key.length, DSM_KEY_BYTES_MAX);
    if (access->kind == DSM_ACCESS_PUT)
      DSM_TRY(dsm_new_object_make(self->call, &access->key, &access->value, &access->new_object));
    if (access->replicas > DSM_REPLICAS_MAX) access->replicas = DSM_REPLICAS_MAX;
    access->group = (dsm_access_group){0};
    access->first_pending = self->pending_count;
    if (access->kind != DSM_ACCESS_READ) self->pending_count += access->replicas;
  }
  self->culprit = NULL;
  sort(self->accesses, self->count);
  uint32_t groups = 0;
  for (uint32_t i = 0; i < self->count; groups++) {
    dsm_access_group *group = &self->accesses[i]->group;
    for (uint32_t stripe = self->accesses[i]->stripe;
         i < self->count && self->accesses[i]->stripe == stripe; i++) {
      group->members++;
      dsm_ahead_slots(&self->accesses[i]->ahead, self->call->space);
      group->writes |= self->accesses[i]->kind != DSM_ACCESS_READ;
      group->deletes |= self->accesses[i]->kind == DSM_ACCESS_DELETE;
    }
  }
  if (groups > DSM_LOCKED_MAX)
    return dsm_fail(self->call, DSM_TOO_MANY, "stripes read or written in one transaction", -1, -1,
                    DSM_LOCKED_MAX, groups);
  return DSM_OK;
}

/* Drops the locks of the groups before `end`, the highest stripe first. */
static void unlock(const dsm_commit *self, uint32_t end) {
  for (uint32_t i = end; i-- > 0;) {
    const dsm_access *first = self->accesses[i];
    uint64_t key_bits = 0;
    if (!first->group.members) continue;
    for (uint32_t member = 0; member < first->group.members; member++)
      key_bits |= dsm_topic_key_bit(self->accesses[i + member]->key.hash);
    dsm_stripe_drop_keys(self->call, first->stripe, &first->group.route, key_bits);
  }
}

static dsm_status lock(const dsm_commit *self) {
  for (uint32_t i = 0; i < self->count; i += dsm_commit_members(self, i)) {
    dsm_access *first = self->accesses[i];
    dsm_status status = dsm_stripe_take(self->call, first->stripe, &first->group.route);
    if (DSM_UNLIKELY(status != DSM_OK)) {
      unlock(self, i);
      return status;
    }
    for (uint32_t at = i; at < i + first->group.members; at++) {
      dsm_access *access = self->accesses[at];
      dsm_ahead_objects(&access->ahead, self->call->space);
      if (access->replicas > first->group.route.count) access->replicas = first->group.route.count;
    }
  }
  return DSM_OK;
}

static dsm_status compare(dsm_commit *self, dsm_access *access) {
  const dsm_found *found = &access->found[0];
  uint64_t present = found->offset ? found->header.version : 0;
  access->version = present;
  if (access->expected == DSM_ANY_VERSION || access->expected == present) return DSM_OK;
  self->culprit = access;
  return dsm_fail(self->call, DSM_ABORTED, "version", -1, access->stripe, access->expected,
                  present);
}

/* Looks up every key, and compares the versions that the transaction read with the current ones. */
static dsm_status validate(dsm_commit *self) {
  for (uint32_t i = 0; i < self->count; i += dsm_commit_members(self, i))
    for (uint32_t at = i; at < i + dsm_commit_members(self, i); at++) {
      dsm_access *access = self->accesses[at];
      dsm_status status = dsm_commit_find(self, i, at);
      if (status == DSM_OK) status = compare(self, access);
      if (DSM_UNLIKELY(status != DSM_OK)) {
        self->culprit = access;
        return status;
      }
    }
  return DSM_OK;
}

/* Saves all pre-images for the running checkpoint before the decision. */
static void keep(const dsm_commit *self, uint64_t snapshot) {
  for (uint32_t i = 0; i < self->count; i += dsm_commit_members(self, i)) {
    const dsm_access_group *group = &self->accesses[i]->group;
    for (uint32_t at = i; at < i + group->members; at++) {
      const dsm_access *access = self->accesses[at];
      dsm_replaced replaced = {.stripe = access->stripe,
                               .count = access->replicas,
                               .gen = group->gen - 1,
                               .nodes = group->route.nodes,
                               .found = access->found,
                               .region = access->key.region,
                               .key_hash = access->key.hash};
      if (access->kind != DSM_ACCESS_READ) dsm_preimage_save(self->call, snapshot, &replaced);
    }
  }
}

static dsm_status locked(dsm_commit *self) {
  /* With all locks held, check once whether a checkpoint is running. */
  uint64_t snapshot = dsm_snapshot_word(self->call->space);
  DSM_TRY(validate(self));
  if (self->pending_count == 0) return DSM_OK;
  DSM_TRY(dsm_commit_prepare(self));
  if (DSM_UNLIKELY(snapshot != 0)) keep(self, snapshot);
  dsm_status status = dsm_commit_publish(self);
  bool clean = dsm_commit_free_pending(self);
  /* A failure before the decision leaves the new objects in the pending extents. Nothing fails
   * after it. */
  if (!clean) self->pending_count = UINT32_MAX;
  return status;
}

static dsm_status commit(dsm_call *call, dsm_access **accesses, uint32_t count,
                         dsm_access **culprit) {
  dsm_commit self = {.call = call, .accesses = accesses, .count = count};
  dsm_status status = arrange(&self);
  bool claims = self.pending_count > 0;
  if (status == DSM_OK && claims)
    status = dsm_commit_slot_take(call, self.pending_count, &self.slot);
  if (status == DSM_OK) {
    status = lock(&self);
    if (status == DSM_OK) {
      DSM_CRASH_POINT("transaction.locked");
      status = locked(&self);
      unlock(&self, count);
    }
    if (claims) dsm_commit_slot_end(call, &self.slot, self.pending_count != UINT32_MAX);
  }
  *culprit = self.culprit;
  return status;
}

/* Tries once to repair every stripe of the transaction. */
static bool repair(dsm_call *call, dsm_access **accesses, uint32_t count) {
  bool repaired = false;
  for (uint32_t i = 0; i < count; i++) {
    if (i > 0 && accesses[i]->stripe == accesses[i - 1]->stripe) continue;
    dsm_call own = dsm_call_make(call->space, call->wait_ms);
    repaired |= dsm_stripe_repair(&own, accesses[i]->stripe) == DSM_OK;
  }
  return repaired;
}

static dsm_status try_commit(dsm_call *call, dsm_access **accesses, uint32_t count,
                             dsm_access **culprit) {
  dsm_status status = commit(call, accesses, count, culprit);
  if (DSM_UNLIKELY(status == DSM_CORRUPT) && repair(call, accesses, count))
    status = commit(call, accesses, count, culprit);
  return status;
}

dsm_status dsm_transaction_commit(dsm_call *call, dsm_access **accesses, uint32_t count,
                                  dsm_access **culprit) {
  DSM_RETURN_EVICTING(call, try_commit(call, accesses, count, culprit));
}
