/* Copies, compares and erases objects for a move. The caller holds the stripe's lock. */
#include "../base/crash.h"
#include "../stripe/pending_extent.h"
#include "move.h"
#include "write.h"
#include "../stripe/put.h"

#define VISITS_PER_OBJECT 16u /* slot visits that take as long as copying one object */

uint32_t dsm__move_copies(const dsm_space *space, uint16_t region, uint32_t count) {
  uint32_t copies =
      region < space->layout.region_max ? dsm_space_region(space, region)->replicas : 0;
  return copies >= 1 && copies < count ? copies : count;
}

bool dsm__move_lacks(const dsm_move *self, const dsm_route *route, uint32_t position) {
  unsigned node = self->nodes[position];
  return node != self->source && dsm_route_position(route, node) > position;
}

/* Discards a corrupt stripe copy outside the route. It becomes empty, and a check later reclaims
 * its runs. */
static void give_up(dsm_call *call, uint32_t stripe, unsigned node) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  bool ok;
  uint64_t gen = dsm_sealed_load(call->space, node + 1, &copy->gen, &ok);
  dsm_stripe_init(call->space, node, copy);
  dsm_sealed_store(call->space, node + 1, &copy->gen, gen + 1);
}

/* Finds an intact replica of the same object at another node of the route. */
static dsm_status find_intact(dsm_call *call, const dsm_move *self, const dsm_route *route,
                              const dsm_key *key, uint64_t version, unsigned *node, uint64_t *slot,
                              dsm_header *header) {
  for (uint32_t i = 0; i < route->count; i++) {
    dsm_found found;
    dsm_key same;
    *node = route->nodes[i];
    if (*node == self->source || self->lost >> *node & 1) continue;
    if (dsm_table_find(call, *node, self->stripe, key, &found) != DSM_OK || !found.offset) continue;
    *slot = found.slot_word;
    if (dsm_slot_verify(call, *node, self->stripe, *slot, header, &same) == DSM_OK &&
        header->version == version)
      return DSM_OK;
  }
  return dsm_fail(call, DSM_CORRUPT, "all replicas of an object are corrupt", (int)self->source,
                  self->stripe, version, 0);
}

static dsm_status copy_object(dsm_call *call, dsm_move *self, const dsm_route *route,
                              unsigned target, uint64_t slot, const dsm_key *key) {
  unsigned from = self->source;
  dsm_header header;
  dsm_key verified_key;
  if (dsm_slot_verify(call, from, self->stripe, slot, &header, &verified_key) != DSM_OK)
    DSM_TRY(find_intact(call, self, route, key, header.version, &from, &slot, &header));
  DSM_TRY(dsm_transfer(call, self->stripe, from, target, key, slot, &header));
  DSM_CRASH_POINT("move.copied");
  self->bytes += header.value_offset + header.value_bytes;
  self->objects++;
  return DSM_OK;
}

/* Ensures that the target has the object in this slot of the source. */
static dsm_status ensure(dsm_call *call, dsm_move *self, const dsm_route *route, unsigned target,
                         uint64_t slot, const dsm_key *key, const dsm_header *header) {
  dsm_found found;
  dsm_status status = dsm_table_find(call, target, self->stripe, key, &found);
  if (status == DSM_OK && found.offset && found.header.version == header->version &&
      found.header.shape == header->shape && found.header.binding == header->binding)
    return DSM_OK;
  if (status == DSM_OK) status = copy_object(call, self, route, target, slot, key);
  if (status != DSM_CORRUPT || call->fault.node != (int)target || dsm_route_contains(route, target))
    return status;
  give_up(call, self->stripe, target);
  self->passing = false;
  self->clean_gen = 0;
  return copy_object(call, self, route, target, slot, key);
}

static dsm_status visit(dsm_call *call, dsm_move *self, const dsm_route *route, uint64_t slot) {
  dsm_header header;
  dsm_key key;
  DSM_TRY(dsm_slot_object(call, self->source, self->stripe, slot, &header, &key));
  uint32_t copies = dsm__move_copies(call->space, header.region, self->count);
  for (uint32_t position = 0; position < copies; position++) {
    if (!dsm__move_lacks(self, route, position)) continue;
    self->wanted[position]++;
    if (header.version > self->clean_gen)
      DSM_TRY(ensure(call, self, route, self->nodes[position], slot, &key, &header));
  }
  return DSM_OK;
}

/* Starts a pass, or resumes one whose table is unchanged. A repair may restore objects with old
 * versions, so everything is compared again after one. */
static dsm_status start_pass(dsm_call *call, dsm_move *self) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, self->source, self->stripe);
  uint32_t repairs = dsm_load_relaxed_u32(&dsm_space_lock(call->space, self->stripe)->repairs);
  uint64_t word = dsm_load_acquire_u64(&copy->table);
  bool repaired = repairs != self->repairs;
  if (self->passing && !repaired && word == self->table_word) return DSM_OK;
  if (repaired) self->clean_gen = 0;
  if (repaired || !self->passing)
    DSM_TRY(dsm_stripe_gen(call, self->source, self->stripe, &self->start_gen));
  self->passing = true;
  self->repairs = repairs;
  self->table_word = word;
  self->cursor = 0;
  self->seen = 0;
  for (uint32_t i = 0; i < DSM_REPLICAS_MAX; i++) self->wanted[i] = 0;
  return DSM_OK;
}

dsm_status dsm__move_pass(dsm_call *call, dsm_move *self, const dsm_route *route, bool *complete) {
  dsm_table table;
  DSM_TRY(start_pass(call, self));
  DSM_TRY(dsm_table_read(call, self->source, self->stripe, &table));
  uint64_t bytes = self->bytes, objects = self->objects;
  *complete = false;
  for (uint32_t visits = 0; table.slots && self->cursor < table.capacity; self->cursor++) {
    if (self->bytes - bytes >= self->step_bytes || self->objects - objects >= self->step_objects ||
        visits >= self->step_objects * VISITS_PER_OBJECT)
      return DSM_OK;
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[self->cursor]);
    /* A zeroed slot is neither. It has lost its key, which must not be treated as deleted. */
    if (slot == DSM_SLOT_EMPTY || slot == DSM_SLOT_TOMBSTONE) continue;
    visits++;
    self->seen++;
    dsm_status status = visit(call, self, route, slot);
    /* A slot that failed after being counted would be counted twice, so restart the pass. */
    if (status != DSM_OK) self->passing = false;
    DSM_TRY(status);
    if (!self->passing) return DSM_OK; /* a target was discarded, so restart */
  }
  self->passing = false;
  self->clean_gen = self->start_gen;
  *complete = true;
  return DSM_OK;
}

static dsm_status live_at(dsm_call *call, unsigned node, uint32_t stripe, uint64_t *live) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  DSM_TRY(dsm_sealed_read(call, node + 1, &copy->used, live));
  *live /= DSM_LIVE_ONE;
  return DSM_OK;
}

dsm_status dsm__move_confirm(dsm_call *call, const dsm_move *self) {
  uint64_t live;
  DSM_TRY(live_at(call, self->source, self->stripe, &live));
  if (live == self->seen) return DSM_OK;
  return dsm_fail(call, DSM_CORRUPT, "the source of a move has an unexpected number of keys",
                  (int)self->source, self->stripe, live, self->seen);
}

dsm_status dsm__move_prune(dsm_call *call, dsm_move *self, uint32_t position, bool *complete) {
  unsigned node = self->nodes[position];
  uint64_t live;
  uint32_t erased = 0;
  dsm_table table;
  *complete = false;
  DSM_TRY(live_at(call, node, self->stripe, &live));
  DSM_TRY(dsm_table_read(call, node, self->stripe, &table));
  for (uint32_t i = 0; live != self->wanted[position] && table.slots && i < table.capacity; i++) {
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    if (slot <= DSM_SLOT_TOMBSTONE) continue;
    dsm_header header;
    dsm_key key;
    dsm_found found;
    DSM_TRY(dsm_slot_object(call, node, self->stripe, slot, &header, &key));
    DSM_TRY(dsm_table_find(call, self->source, self->stripe, &key, &found));
    if (found.offset && position < dsm__move_copies(call->space, header.region, self->count))
      continue;
    if (erased++ == self->step_objects) return DSM_OK;
    DSM_TRY(dsm_erase(call, self->stripe, node, &key));
    DSM_CRASH_POINT("move.pruned");
    live--;
  }
  *complete = true;
  if (live == self->wanted[position]) return DSM_OK;
  return dsm_fail(call, DSM_CORRUPT, "the target of a move has an unexpected number of keys",
                  (int)node, self->stripe, live, self->wanted[position]);
}

static dsm_status erase_slots(dsm_call *call, dsm_move *self, unsigned node, uint32_t position,
                              bool *complete) {
  dsm_table table;
  uint32_t erased = 0;
  DSM_TRY(dsm_table_read(call, node, self->stripe, &table));
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    if (slot <= DSM_SLOT_TOMBSTONE) continue;
    dsm_header header;
    dsm_key key;
    DSM_TRY(dsm_slot_object(call, node, self->stripe, slot, &header, &key));
    if (position < dsm__move_copies(call->space, header.region, self->count)) continue;
    if (erased++ == self->step_objects) return DSM_OK;
    DSM_TRY(dsm_erase(call, self->stripe, node, &key));
    DSM_CRASH_POINT("move.erased");
    /* Erasing the last object also removes the table. */
    DSM_TRY(dsm_table_read(call, node, self->stripe, &table));
  }
  *complete = true;
  return dsm_stripe_tidy(call, self->stripe, node);
}

dsm_status dsm__move_erase(dsm_call *call, dsm_move *self, unsigned node, uint32_t position,
                           bool *complete) {
  *complete = false;
  dsm_status status = erase_slots(call, self, node, position, complete);
  if (status != DSM_CORRUPT || position < self->count) return status;
  give_up(call, self->stripe, node);
  *complete = true;
  return DSM_OK;
}
