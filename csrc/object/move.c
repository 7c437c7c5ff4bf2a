/* Sequences the phases of a move: fill, publish and tidy. */
#include "move.h"

#include <stdlib.h>

#include "../mem/eviction.h"
#include "../base/crash.h"
#include "../mem/cache_directory.h"
#include "../mem/nodes.h"
#include "../mem/region_record.h"
#include "../repair/repair.h"
#include "../stripe/packing.h"
#include "../stripe/pending_extent.h"
#include "../stripe/route.h"
#include "../stripe/table.h"
#include "../stripe/summary.h"
#include "stripe_lock.h"
#include "../stripe/losses.h"

#define ATTEMPTS_MAX 8u /* passes that writers may overtake; the next holds the lock throughout */
/* The generation jump after losing a primary. It exceeds any version that only the primary knew. */
#define LOSS_GAP (1ull << 24)

void dsm_move_begin(dsm_move *self, uint32_t stripe, const uint8_t *nodes, uint32_t count,
                    uint64_t lost) {
  *self = (dsm_move){.stripe = stripe,
                     .count = count,
                     .lost = lost,
                     .step_bytes = DSM_MOVE_BYTES,
                     .step_objects = DSM_MOVE_OBJECTS,
                     .source = DSM_NODES_MAX};
  DSM_ASSERT(count >= 1 && count <= DSM_REPLICAS_MAX);
  for (uint32_t i = 0; i < DSM_REPLICAS_MAX && i < count; i++) self->nodes[i] = nodes[i];
}

static bool arrived(const dsm_move *self, const dsm_route *route) {
  if (route->count != self->count) return false;
  for (uint32_t i = 0; i < self->count; i++)
    if (route->nodes[i] != self->nodes[i]) return false;
  return true;
}

/* Chooses the first node of the route that is not lost as the source. If the source changes,
 * earlier comparisons are invalid. */
static dsm_status choose_source(dsm_call *call, dsm_move *self, const dsm_route *route) {
  for (uint32_t i = 0; i < route->count; i++) {
    unsigned node = route->nodes[i];
    if (self->lost >> node & 1) continue;
    if (node != self->source) {
      self->source = node;
      self->passing = false;
      self->clean_gen = 0;
    }
    return DSM_OK;
  }
  return dsm_fail(call, DSM_CORRUPT, "all replicas of the stripe are lost", route->nodes[0],
                  self->stripe, route->word, self->lost);
}

static bool lacks_any(const dsm_move *self, const dsm_route *route) {
  for (uint32_t position = 0; position < self->count; position++)
    if (dsm__move_lacks(self, route, position)) return true;
  return false;
}

static dsm_status prepare_targets(dsm_call *call, const dsm_move *self, const dsm_route *route) {
  for (uint32_t position = 0; position < self->count; position++) {
    unsigned node = self->nodes[position];
    dsm_node_entry entry;
    if (dsm_route_contains(route, node)) continue;
    DSM_TRY(dsm_nodes_read(call, node, &entry));
    if (entry.state != DSM_NODE_UP || !dsm_space_present(call->space, node) ||
        self->lost >> node & 1)
      return dsm_fail(call, DSM_RETRY, "the target node is not in service", (int)node, self->stripe,
                      entry.state, DSM_NODE_UP);
    DSM_TRY(dsm_packing_expand(call, node));
  }
  return DSM_OK;
}

/* The highest generation among the nodes of the old and the new route. */
static dsm_status highest(dsm_call *call, const dsm_move *self, const dsm_route *route,
                          uint64_t *gen) {
  *gen = 0;
  for (uint32_t i = 0; i < route->count + self->count; i++) {
    unsigned node = i < route->count ? route->nodes[i] : self->nodes[i - route->count];
    if (self->lost >> node & 1) continue;
    uint64_t own;
    DSM_TRY(dsm_stripe_gen(call, node, self->stripe, &own));
    if (own > *gen) *gen = own;
  }
  if (self->lost >> route->nodes[0] & 1) *gen += LOSS_GAP;
  return DSM_OK;
}

/* No node of the new route may issue a version that was issued before. */
static dsm_status raise_generations(dsm_call *call, const dsm_move *self, const dsm_route *route) {
  uint64_t gen;
  DSM_TRY(highest(call, self, route, &gen));
  dsm_log log = dsm_stripe_log(call, self->stripe);
  for (uint32_t position = 0; position < self->count; position++) {
    unsigned node = self->nodes[position];
    const dsm_atomic_u64 *word = &dsm_space_stripe_copy(call->space, node, self->stripe)->gen;
    if (dsm_log_read_sealed(&log, node + 1, word) < gen)
      dsm_log_once_sealed(&log, node + 1, word, gen);
  }
  return log.count ? dsm_log_commit(&log) : log.status;
}

static dsm_status count_objects(dsm_call *call, const dsm_move *self, uint64_t regions,
                                uint32_t *objects) {
  dsm_table table;
  DSM_TRY(dsm_table_read(call, self->source, self->stripe, &table));
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    dsm_header header;
    dsm_key key;
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    if (slot <= DSM_SLOT_TOMBSTONE) continue;
    DSM_TRY(dsm_slot_object(call, self->source, self->stripe, slot, &header, &key));
    if (header.region < regions && header.codec != DSM_CODEC_ABSENT) objects[header.region]++;
  }
  return DSM_OK;
}

/* Objects that only the lost primary had are gone, so recount the regions from the source. */
static dsm_status recount(dsm_call *call, const dsm_move *self) {
  dsm_space *space = call->space;
  uint64_t regions;
  if (dsm_region_count(call, &regions) != DSM_OK) regions = 0;
  uint32_t *objects = calloc(regions + 1, sizeof *objects);
  if (!objects) return dsm_fail(call, DSM_OS, "no memory to count objects", -1, self->stripe, 0, 0);
  dsm_status status = count_objects(call, self, regions, objects);
  for (uint32_t region = 0; region < regions && status == DSM_OK; region++) {
    bool ok;
    uint64_t summary = dsm_summary_read(space, region, self->stripe, &ok);
    uint64_t counted = dsm_summary_count(summary);
    if (!ok) summary = DSM_SUMMARY_ZONES | DSM_SUMMARY_TOMBSTONES;
    if (ok && counted > objects[region] && !dsm_region_is_disposable(space, region))
      dsm_losses_set(space, self->stripe,
                     dsm_losses_count(space, self->stripe) + counted - objects[region]);
    dsm_summary_store(space, region, self->stripe, dsm_summary_recount(summary, objects[region]));
  }
  free(objects);
  DSM_CRASH_POINT("move.recounted");
  return status;
}

static dsm_status publish(dsm_call *call, dsm_move *self, const dsm_route *route) {
  uint64_t surplus = 0, exact = 0;
  for (uint32_t i = 0; i < route->count; i++) {
    unsigned node = route->nodes[i];
    uint32_t position = 0;
    while (position < self->count && self->nodes[position] != node) position++;
    bool less = position == self->count || position > i;
    if (less && !(self->lost >> node & 1)) surplus |= 1ull << node;
  }
  for (uint32_t position = 0; position < self->count; position++)
    if (dsm__move_lacks(self, route, position)) exact |= 1ull << self->nodes[position];
  for (uint64_t left = exact; left; left &= left - 1)
    DSM_TRY(dsm_stripe_release_reserved(call, self->stripe, (unsigned)__builtin_ctzll(left)));
  DSM_TRY(raise_generations(call, self, route));
  DSM_CRASH_POINT("move.raised");
  if (self->lost >> route->nodes[0] & 1) DSM_TRY(recount(call, self));
  dsm_leftovers_add(call->space, self->stripe, surplus);
  dsm_route_publish(call->space, self->stripe, self->nodes, self->count);
  dsm_leftovers_remove(call->space, self->stripe, exact);
  return DSM_OK;
}

static dsm_status source_moved(dsm_call *call, const dsm_move *self, bool *moved) {
  uint64_t gen;
  DSM_TRY(dsm_stripe_gen(call, self->source, self->stripe, &gen));
  *moved =
      gen != self->start_gen ||
      dsm_load_relaxed_u32(&dsm_space_lock(call->space, self->stripe)->repairs) != self->repairs;
  return DSM_OK;
}

/* Copies during one hold of the lock. Sets *ready if every position now has exactly what it
 * needs. */
static dsm_status fill(dsm_call *call, dsm_move *self, const dsm_route *route, bool *ready) {
  bool complete = true, moved = true;
  *ready = false;
  for (uint32_t position = 0; position < self->count; position++)
    if (dsm__move_lacks(self, route, position))
      dsm_leftovers_add(call->space, self->stripe, 1ull << self->nodes[position]);
  if (self->attempts >= ATTEMPTS_MAX) {
    self->step_bytes = UINT64_MAX;
    self->step_objects = UINT32_MAX / 64;
  }
  /* Finish any pass that started in an earlier hold. If the source changed since it started, one
   * more pass within this hold catches up. */
  if (self->passing || self->clean_gen == 0) DSM_TRY(dsm__move_pass(call, self, route, &complete));
  if (!complete) return DSM_OK;
  DSM_TRY(source_moved(call, self, &moved));
  if (moved) {
    self->attempts++;
    DSM_TRY(dsm__move_pass(call, self, route, &complete));
    if (!complete) return DSM_OK;
  }
  DSM_TRY(dsm__move_confirm(call, self));
  for (uint32_t position = 0; position < self->count && complete; position++)
    if (dsm__move_lacks(self, route, position))
      DSM_TRY(dsm__move_prune(call, self, position, &complete));
  *ready = complete;
  return DSM_OK;
}

/* Finds the nodes whose leftovers must be erased. Draining nodes are skipped, because they will
 * leave. */
static dsm_status untidy(dsm_call *call, const dsm_move *self, const dsm_route *route,
                         uint64_t *nodes) {
  *nodes = dsm_leftovers_read(call->space, self->stripe) &
           dsm_load_relaxed_u64(&call->space->nodes_present) & ~self->lost;
  for (uint64_t left = *nodes; left; left &= left - 1) {
    unsigned node = (unsigned)__builtin_ctzll(left);
    dsm_node_entry entry;
    DSM_TRY(dsm_nodes_read(call, node, &entry));
    if (entry.state != DSM_NODE_UP && !dsm_route_contains(route, node)) *nodes &= ~(1ull << node);
  }
  return DSM_OK;
}

static dsm_status tidy(dsm_call *call, dsm_move *self, const dsm_route *route, bool *done) {
  uint64_t nodes;
  DSM_TRY(untidy(call, self, route, &nodes));
  *done = nodes == 0;
  if (*done) return DSM_OK;
  unsigned node = (unsigned)__builtin_ctzll(nodes);
  bool complete;
  DSM_TRY(dsm_stripe_release_reserved(call, self->stripe, node));
  DSM_TRY(dsm__move_erase(call, self, node, dsm_route_position(route, node), &complete));
  if (!complete) return DSM_OK;
  dsm_leftovers_remove(call->space, self->stripe, 1ull << node);
  *done = (nodes & (nodes - 1)) == 0;
  return DSM_OK;
}

static bool needs_repair(const dsm_call *call, const dsm_move *self) {
  return dsm_load_relaxed_u32(&dsm_space_lock(call->space, self->stripe)->pending) &
         DSM_PENDING_CORRUPTION;
}

/* Unless nodes are lost, locking a stripe repairs it. A remaining mark means that the repair
 * failed. */
static dsm_status check_repaired(dsm_call *call, const dsm_move *self, const dsm_route *route) {
  if (self->lost || self->salvages || !needs_repair(call, self)) return DSM_OK;
  return dsm_fail(call, DSM_CORRUPT, "the stripe has not been repaired yet", route->nodes[0],
                  self->stripe, 0, 0);
}

static dsm_status step(dsm_call *call, dsm_move *self, const dsm_route *route, bool *done) {
  self->published = arrived(self, route);
  DSM_TRY(check_repaired(call, self, route));
  if (self->published) return tidy(call, self, route, done);
  bool ready = true;
  DSM_TRY(choose_source(call, self, route));
  DSM_TRY(prepare_targets(call, self, route));
  if (lacks_any(self, route)) DSM_TRY(fill(call, self, route, &ready));
  if (!ready) return DSM_OK;
  if (self->salvages && needs_repair(call, self))
    DSM_TRY(dsm_stripe_copy_orphans(call, self->stripe, self->source, self->nodes, self->count));
  DSM_TRY(publish(call, self, route));
  self->published = true;
  return DSM_OK;
}

static dsm_status try_step(dsm_call *call, dsm_move *self, bool *done) {
  dsm_route route;
  *done = false;
  DSM_TRY(dsm_stripe_take_as_mover(call, self->stripe, self->lost, self->salvages, &route));
  dsm_status status = step(call, self, &route, done);
  dsm_fault fault = call->fault;
  if (status == DSM_CORRUPT) dsm_repair_request(call->space, self->stripe);
  /* The route may have changed. The next lock holder releases any reservations at its nodes. */
  dsm_route now;
  uint64_t word = dsm_load_acquire_u64(dsm_space_route(call->space, self->stripe));
  if (!dsm_route_decode(word, self->stripe, &now)) now = route;
  dsm_stripe_drop_despite(call, self->stripe, self->lost, &now);
  call->fault = fault;
  return status;
}

dsm_status dsm_move_step(dsm_call *call, dsm_move *self, bool *done) {
  DSM_RETURN_EVICTING(call, try_step(call, self, done));
}
