/* The steps before the decision: finding slots, reserving space, allocating extents and writing
 * objects. Also frees pending extents, before or after the decision.
 */
#include "../base/crash.h"
#include "transaction_steps.h"

/* The free slot after `at` where an insertion may go, or NULL. */
static dsm_atomic_u64 *next_free(const dsm_table *table, const dsm_atomic_u64 *at) {
  uint32_t index = (uint32_t)(at - table->slots);
  for (uint32_t step = 1; step < table->capacity; step++) {
    if (++index >= table->capacity) index = 0;
    if (dsm_load_relaxed_u64(&table->slots[index]) <= DSM_SLOT_TOMBSTONE)
      return &table->slots[index];
  }
  return NULL;
}

/* True if an insertion of the group before `at` goes to that slot. */
static bool slot_taken(const dsm_commit *self, uint32_t first, uint32_t at, uint32_t replica,
                       const dsm_atomic_u64 *slot) {
  for (uint32_t i = first; i < at; i++) {
    const dsm_access *other = self->accesses[i];
    if (other->kind == DSM_ACCESS_PUT && replica < other->replicas &&
        !other->found[replica].offset && other->found[replica].slot == slot)
      return true;
  }
  return false;
}

static dsm_status move_on(dsm_commit *self, uint32_t first, uint32_t at, uint32_t replica) {
  dsm_access *access = self->accesses[at];
  unsigned node = self->accesses[first]->group.route.nodes[replica];
  dsm_found *found = &access->found[replica];
  dsm_table table;
  DSM_TRY(dsm_table_read(self->call, node, access->stripe, &table));
  for (uint32_t step = 0; step < table.capacity; step++) {
    if (!slot_taken(self, first, at, replica, found->slot)) return DSM_OK;
    found->slot = next_free(&table, found->slot);
    if (!found->slot) return DSM_OK;
    found->slot_word = dsm_load_relaxed_u64(found->slot);
  }
  /* Before the reservation, all free slots may be taken. The lookup is repeated after it. */
  found->slot = NULL;
  return DSM_OK;
}

dsm_status dsm_commit_find(dsm_commit *self, uint32_t first, uint32_t at) {
  dsm_access *access = self->accesses[at];
  uint32_t replicas = access->kind == DSM_ACCESS_READ ? 1 : access->replicas;
  for (uint32_t i = 0; i < replicas; i++) {
    unsigned node = self->accesses[first]->group.route.nodes[i];
    dsm_found *found = &access->found[i];
    DSM_TRY(dsm_table_find(self->call, node, access->stripe, &access->key, found));
    if (access->kind == DSM_ACCESS_PUT && !found->offset && found->slot && at > first)
      DSM_TRY(move_on(self, first, at, i));
  }
  return DSM_OK;
}

/* Reserves slots for all of the group's insertions at every replica, then repeats the lookups. */
static dsm_status reserve_slots(dsm_commit *self, uint32_t first) {
  const dsm_access_group *group = &self->accesses[first]->group;
  uint32_t end = first + group->members;
  bool any_moved = false, any_lost = false;
  for (uint32_t replica = 0; replica < group->route.count; replica++) {
    uint64_t insertions = 0, into_empty = 0;
    for (uint32_t at = first; at < end; at++) {
      const dsm_access *access = self->accesses[at];
      if (access->kind != DSM_ACCESS_PUT || replica >= access->replicas ||
          access->found[replica].offset)
        continue;
      any_lost |= access->found[replica].slot == NULL;
      insertions++;
      into_empty += access->found[replica].slot == NULL ||
                    access->found[replica].slot_word != DSM_SLOT_TOMBSTONE;
    }
    if (!into_empty) continue;
    /* A new table has none of the tombstones that some insertions would have reused. */
    bool moved;
    DSM_TRY(dsm_table_reserve(self->call, group->route.nodes[replica],
                              self->accesses[first]->stripe, insertions, &moved));
    any_moved |= moved;
  }
  for (uint32_t at = first; (any_moved || any_lost) && at < end; at++)
    DSM_TRY(dsm_commit_find(self, first, at));
  return DSM_OK;
}

/* Chooses the stripe's next version, above every replica's generation and every replaced object. */
static dsm_status next_gen(dsm_commit *self, uint32_t first) {
  dsm_access_group *group = &self->accesses[first]->group;
  uint32_t stripe = self->accesses[first]->stripe;
  for (uint32_t i = 0; i < group->route.count; i++) {
    uint64_t gen;
    DSM_TRY(dsm_stripe_gen(self->call, group->route.nodes[i], stripe, &gen));
    if (gen > group->gen) group->gen = gen;
  }
  group->gen++;
  for (uint32_t at = first; at < first + group->members; at++) {
    const dsm_found *found = &self->accesses[at]->found[0];
    if (found->offset && found->header.version >= group->gen)
      return dsm_fail(self->call, DSM_CORRUPT,
                      "the object's version exceeds the stripe's generation", group->route.nodes[0],
                      stripe, found->header.version, group->gen);
  }
  return DSM_OK;
}

/* A flipped bit in an object's length must not free its neighbors. One in its flags must not free a
 * slab that contains other objects. */
static dsm_status verify_old(dsm_commit *self, const dsm_access *access, unsigned node,
                             const dsm_found *found) {
  const dsm_header *header = &found->header;
  const uint8_t *object = (const uint8_t *)dsm_object_at(self->call->space, node, found->offset);
  dsm_run run;
  if (header->flags & DSM_OBJECT_ALIGNED) {
    DSM_TRY(dsm_run_read(self->call, node, found->offset / DSM_ARENA_PAGE_BYTES, &run));
    if (run.kind == DSM_RUN_VALUE && run.stripe == access->stripe &&
        found->offset % DSM_ARENA_PAGE_BYTES == 0)
      return DSM_OK;
    return dsm_fail(self->call, DSM_CORRUPT, "the value does not match its run in the page map",
                    (int)node, access->stripe, run.kind, run.stripe);
  }
  if (dsm_object_sound(header, access->key.hash, object + header->value_offset)) return DSM_OK;
  return dsm_fail(self->call, DSM_CORRUPT, "checksum mismatch in the object", (int)node,
                  access->stripe, found->offset, header->version);
}

static dsm_status prepare_access(dsm_commit *self, const dsm_access_group *group,
                                 dsm_access *access) {
  const uint8_t *nodes = group->route.nodes;
  for (uint32_t i = 0; i < access->replicas; i++)
    if (access->found[i].offset) DSM_TRY(verify_old(self, access, nodes[i], &access->found[i]));
  if (access->kind != DSM_ACCESS_PUT) return DSM_OK;
  dsm_extent wanted = {access->new_object.bytes, access->new_object.flags & DSM_OBJECT_ALIGNED};
  DSM_TRY(dsm_pending_extents_take(self->call, dsm_commit_pending_extent(self, access, 0), nodes,
                                   access->replicas, access->stripe, &wanted, access->offset));
  for (uint32_t i = 0; i < access->replicas; i++)
    dsm_new_object_write(&access->new_object, &access->key, &access->value, group->gen,
                         dsm_object_at(self->call->space, nodes[i], access->offset[i]));
  return DSM_OK;
}

static dsm_status prepare_group(dsm_commit *self, uint32_t first) {
  dsm_access_group *group = &self->accesses[first]->group;
  if (!group->writes) return DSM_OK;
  self->culprit = self->accesses[first];
  DSM_TRY(reserve_slots(self, first));
  DSM_TRY(next_gen(self, first));
  for (uint32_t at = first; at < first + group->members; at++) {
    self->culprit = self->accesses[at];
    if (self->accesses[at]->kind != DSM_ACCESS_READ)
      DSM_TRY(prepare_access(self, group, self->accesses[at]));
  }
  self->culprit = NULL;
  return DSM_OK;
}

/* Stores the places of all pending extents, then their count. From then on, recovery visits their
 * stripes. */
static dsm_status open_pending(dsm_commit *self) {
  for (uint32_t i = 0; i < self->count; i += dsm_commit_members(self, i))
    for (uint32_t at = i; at < i + dsm_commit_members(self, i); at++) {
      const dsm_access *access = self->accesses[at];
      const dsm_route *route = &self->accesses[i]->group.route;
      if (access->kind == DSM_ACCESS_READ) continue;
      for (uint32_t replica = 0; replica < access->replicas; replica++)
        dsm_pending_extent_place(self->call->space,
                                 dsm_commit_pending_extent(self, access, replica),
                                 route->nodes[replica], access->stripe);
    }
  return dsm_commit_slot_begin(self->call, &self->slot, self->pending_count);
}

dsm_status dsm_commit_prepare(dsm_commit *self) {
  DSM_TRY(open_pending(self));
  for (uint32_t i = 0; i < self->count; i += dsm_commit_members(self, i)) {
    dsm_status status = prepare_group(self, i);
    if (DSM_LIKELY(status == DSM_OK)) continue;
    /* Report the original failure, not one from the rollback. */
    dsm_fault fault = self->call->fault;
    if (!dsm_commit_free_pending(self)) self->pending_count = UINT32_MAX;
    self->call->fault = fault;
    return status;
  }
  return DSM_OK;
}

static bool free_group(dsm_commit *self, uint32_t first) {
  const dsm_access_group *group = &self->accesses[first]->group;
  dsm_call own = *self->call;
  dsm_status status = DSM_OK;
  for (uint32_t at = first; at < first + group->members && status == DSM_OK; at++) {
    const dsm_access *access = self->accesses[at];
    if (access->kind != DSM_ACCESS_READ)
      status = dsm_pending_extents_free(&own, dsm_commit_pending_extent(self, access, 0),
                                        group->route.nodes, access->replicas, access->stripe);
  }
  uint32_t stripe = self->accesses[first]->stripe;
  for (uint32_t i = 0; i < group->route.count && status == DSM_OK && group->deletes; i++)
    status = dsm_stripe_tidy(&own, stripe, group->route.nodes[i]);
  if (status != DSM_OK)
    dsm_fetch_or_acq_rel_u32(&dsm_space_lock(self->call->space, stripe)->pending,
                             DSM_PENDING_EXTENTS);
  return status == DSM_OK;
}

bool dsm_commit_free_pending(dsm_commit *self) {
  bool clean = true;
  for (uint32_t i = 0; i < self->count; i += dsm_commit_members(self, i))
    if (self->accesses[i]->group.writes) clean &= free_group(self, i);
  return clean;
}
