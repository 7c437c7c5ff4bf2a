/* Puts an object. The caller holds the stripe's lock. */
#include "put.h"

#include "../base/crash.h"
#include "../mem/cache_directory.h"
#include "stripe.h"
#include "summary.h"
#include "table_growth.h"

#define CHECKED_BYTES_MIN (1u << 20) /* a smaller value cannot evict much in vain */

/* True if the new object fits in the old one's slab, so that no reservation is needed. */
static bool fits_beside(dsm_putting *self, uint32_t replica, dsm_log *log) {
  const dsm_found *found = &self->change.found[replica];
  self->places[replica].overwrite.offset = 0;
  if (!found->offset || (found->header.flags | self->wanted.flags) & DSM_OBJECT_ALIGNED)
    return false;
  dsm_slab_overwrite_find(log, self->change.route.nodes[replica], self->change.stripe,
                          found->offset, found->header.value_offset + found->header.value_bytes,
                          self->wanted.bytes, &self->places[replica].overwrite);
  return self->places[replica].overwrite.offset != 0;
}

/* Refuses a value whose replicas would not fit even into empty arenas. The first replica might fit,
 * and would empty the caches for nothing. */
__attribute__((noinline)) static dsm_status check_capacity(const dsm_putting *self) {
  dsm_call *call = self->change.call;
  uint64_t bytes = self->wanted.bytes, replicas = self->change.replicas, capacity = 0;
  if (replicas == 1 || !dsm_cache_directory_next(call->space, 0)) return DSM_OK;
  for (unsigned node = 0; node < call->space->node_count; node++) {
    dsm_call own = dsm_call_make(call->space, 0);
    dsm_arena_usage usage;
    if (!dsm_space_intact(call->space, node)) continue;
    if (dsm_space_node(call->space, node)->magic != DSM_NODE_MAGIC ||
        dsm_arena_usage_read(&own, node, &usage) != DSM_OK)
      return DSM_OK;
    capacity += (usage.total_pages - usage.unbacked_pages) * DSM_ARENA_PAGE_BYTES;
  }
  if (capacity < bytes * replicas) capacity += dsm_os_available_bytes();
  if (capacity >= bytes * replicas) return DSM_OK;
  return dsm_fail(call, DSM_STORE_FULL, "no space for all replicas of the value", -1, -1, bytes,
                  capacity / replicas);
}

static dsm_status reserve_slot(const dsm_change *change, uint32_t replica, bool *moved) {
  unsigned node = change->route.nodes[replica];
  if (change->transfer && !change->copies) /* a restore has sized the table */
    return dsm_table_reserve(change->call, node, change->stripe, 1, moved);
  return dsm_table_reserve_at(change->call, node, change->stripe, change->key->hash,
                              &change->found[replica], moved);
}

static dsm_status reserve(dsm_putting *self) {
  dsm_change *change = &self->change;
  const dsm_new_object *wanted = &self->wanted;
  bool any_moved = false;
  dsm_log log = dsm_log_make(change->call, NULL, 0);
  for (uint32_t i = 0; i < change->replicas; i++) {
    unsigned node = change->route.nodes[i];
    if (DSM_LIKELY(fits_beside(self, i, &log))) continue;
    if (log.status != DSM_OK) return log.status;
    if (DSM_UNLIKELY(wanted->bytes >= CHECKED_BYTES_MIN) && i == 0) DSM_TRY(check_capacity(self));
    if (!change->found[i].offset && change->found[i].slot_word != DSM_SLOT_TOMBSTONE) {
      bool moved;
      DSM_TRY(reserve_slot(change, i, &moved));
      any_moved |= moved;
    }
    if (wanted->flags & DSM_OBJECT_ALIGNED)
      DSM_TRY(dsm_stripe_reserve_run(change->call, node, change->stripe, DSM_RUN_VALUE,
                                     (wanted->bytes + DSM_ARENA_PAGE_BYTES - 1) /
                                         DSM_ARENA_PAGE_BYTES));
    else
      DSM_TRY(dsm_stripe_reserve_within(change->call, node, change->stripe, wanted->bytes,
                                        wanted->budget, &self->places[i].slab));
  }
  return any_moved ? dsm_change_find(change) : DSM_OK;
}

/* Allocates the new object's extent at one replica, as part of the log. */
static uint64_t take_extent(const dsm_putting *self, dsm_log *log, uint32_t replica) {
  const dsm_put_place *place = &self->places[replica];
  unsigned node = self->change.route.nodes[replica];
  if (DSM_LIKELY(place->overwrite.offset)) return place->overwrite.offset;
  if (self->wanted.flags & DSM_OBJECT_ALIGNED)
    return dsm_stripe_take_run(log, node, self->change.stripe);
  return dsm_slab_take(log, node, self->change.stripe, self->wanted.bytes, place->slab);
}

/* Lists the stores that free the old object, if there is one, and that update the slabs. */
static void list_old(dsm_putting *self, dsm_log *log, uint32_t replica) {
  dsm_change *change = &self->change;
  unsigned node = change->route.nodes[replica];
  const dsm_slab_overwrite *overwrite = &self->places[replica].overwrite;
  if (DSM_LIKELY(overwrite->offset)) {
    dsm_slab_overwrite_list(log, node, change->stripe, overwrite, change->found[replica].offset);
    return;
  }
  if (change->found[replica].offset) dsm_change_free(change, log, replica);
  dsm_slab_finish(log, node, change->stripe);
}

static void list_put(dsm_putting *self, dsm_log *log, uint32_t replica) {
  dsm_change *change = &self->change;
  const dsm_space *space = change->call->space;
  unsigned node = change->route.nodes[replica], segment = node + 1;
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, change->stripe);
  const dsm_found *found = &change->found[replica];
  log->first = log->count;
  if (self->places[replica].overwrite.offset && log->status == DSM_OK)
    log->status = dsm_change_verify_length(change, replica);
  uint64_t offset = take_extent(self, log, replica);
  if (DSM_UNLIKELY(log->status != DSM_OK)) return;
  dsm_object_shm *object = dsm_object_at(space, node, offset);
  if (DSM_UNLIKELY(self->source_object != NULL))
    dsm_new_object_copy(&self->wanted, self->source_object, object);
  else
    dsm_new_object_write(&self->wanted, change->key, self->value, change->version, object);
  dsm_log_once(log, segment, &object->version, change->version);
  dsm_log_once(log, segment, found->slot, dsm_slot_make(offset, change->key));
  if (!found->offset)
    dsm_log_once_sealed(log, segment, &copy->used,
                        dsm_log_read_sealed(log, segment, &copy->used) +
                            dsm_found_insertion(found));
  dsm_log_once_sealed(log, segment, &copy->gen, change->gen);
  list_old(self, log, replica);
}

/* Updates the region's summary. Objects that read as absent are not counted. */
static inline void count_change(const dsm_putting *self, dsm_log *log) {
  const dsm_found *found = &self->change.found[0];
  int before = found->offset && found->header.codec != DSM_CODEC_ABSENT;
  int after = self->value->codec != DSM_CODEC_ABSENT;
  if (DSM_LIKELY(before && after)) return;
  dsm_summary_mark(log->call->space, self->change.stripe, self->change.key, self->value->codec);
  if (before != after) dsm_change_count(&self->change, log, after - before);
}

dsm_status dsm_put_locked(dsm_putting *self) {
  dsm_change *change = &self->change;
  DSM_TRY(reserve(self));
  DSM_TRY(dsm_change_next(change));
  dsm_log log = dsm_stripe_log(change->call, change->stripe);
  log.crowded = change->replicas == DSM_REPLICAS_MAX;
  for (uint32_t i = change->replicas; i-- > 0;) list_put(self, &log, i);
  if (!change->copies) count_change(self, &log);
  DSM_TRY(dsm_log_commit(&log));
  if (self->wanted.flags & DSM_OBJECT_LAZY)
    for (uint32_t i = 0; i < change->replicas; i++)
      dsm_stripe_defer_checksum(change->call->space, change->route.nodes[i], change->stripe);
  return DSM_OK;
}

dsm_status dsm_put_streamed(dsm_putting *self, const dsm_value_source *source) {
  const dsm_change *change = &self->change;
  const dsm_space *space = change->call->space;
  uint8_t *targets[DSM_REPLICAS_MAX];
  uint64_t length = self->value->length, page;
  if (!(self->wanted.flags & DSM_OBJECT_LAZY)) return DSM_USAGE;
  DSM_TRY(reserve(self));
  for (uint32_t i = 0; i < change->replicas; i++) {
    unsigned node = change->route.nodes[i];
    const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, change->stripe);
    DSM_TRY(dsm_sealed_read(change->call, node + 1, &copy->reserved, &page));
    targets[i] = space->nodes[node].base + page * DSM_ARENA_PAGE_BYTES + self->wanted.value_offset;
  }
  dsm_fence_release(); /* as in dsm_new_object_write */
  dsm_part part;
  for (uint64_t at = 0; at < length; at += part.length) {
    if (!source->next(source->context, &part) || part.length > length - at) return DSM_NOT_FOUND;
    for (uint32_t i = 0; i < change->replicas; i++)
      dsm_copy_streaming(targets[i] + at, part.bytes, part.length);
    DSM_CRASH_POINT("put.streamed");
  }
  return dsm_put_locked(self); /* it finds the runs reserved, and adds the header and key */
}

dsm_status dsm_transfer(dsm_call *call, uint32_t stripe, unsigned source, unsigned target,
                        const dsm_key *key, uint64_t slot, const dsm_header *header) {
  const dsm_object_shm *object = dsm_object_at(call->space, source, dsm_slot_offset(slot));
  dsm_putting self = {.change = {.call = call,
                                 .key = key,
                                 .stripe = stripe,
                                 .replicas = 1,
                                 .route = {.count = 1, .nodes = {(uint8_t)target}},
                                 .transfer = header->version,
                                 .copies = true},
                      .source_object = object,
                      .wanted = dsm_new_object_of(header)};
  DSM_TRY(dsm_change_find(&self.change));
  DSM_TRY(dsm_put_locked(&self));
  return dsm_stripe_release_reserved(call, stripe, target);
}

dsm_status dsm_put_counted(dsm_call *call, const dsm_key *key, const dsm_value *value,
                           const dsm_route *route, uint32_t copies) {
  dsm_putting self = {.change = {.call = call,
                                 .key = key,
                                 .stripe = dsm_key_stripe(call->space, key->hash),
                                 .replicas = copies < route->count ? copies : route->count,
                                 .route = *route,
                                 .copies = true},
                      .value = value};
  DSM_TRY(dsm_new_object_make(call, key, value, &self.wanted));
  DSM_TRY(dsm_change_find(&self.change));
  DSM_TRY(dsm_put_locked(&self));
  for (uint32_t i = 0; i < self.change.replicas; i++)
    DSM_TRY(dsm_stripe_release_reserved(call, self.change.stripe, route->nodes[i]));
  return DSM_OK;
}
