/* Finding, deleting and scheduling an entry under its stripe's lock. */
#include "access.h"

#include "../base/crash.h"
#include "../object/fast_read.h"

#define INTENT_LINES 4u /* lines that an insertion or a deletion fills */
#define FETCHED_OBJECT_LINES 8u
#define HOLDER_TICKS 8u /* between two checks of whether an entry's holders are alive */

dsm_status dsm_access_begin_stripe(dsm_cache_access *self, dsm_call *call, dsm_cache *cache,
                                   uint32_t stripe) {
  dsm_change *change = &self->put.change;
  self->cache = cache;
  self->put.source_object = NULL;
  change->call = call;
  change->stripe = stripe;
  change->transfer = 0;
  change->copies = change->repaired = change->finds = false;
  return dsm_stripe_take(call, stripe, &change->route);
}

dsm_status dsm_access_begin(dsm_cache_access *self, dsm_call *call, dsm_cache *cache,
                            uint64_t hash) {
  dsm_change *change = &self->put.change;
  DSM_TRY(dsm_access_begin_stripe(self, call, cache, dsm_key_stripe(call->space, hash)));
  change->replicas = cache->replicas < change->route.count ? cache->replicas : change->route.count;
  return DSM_OK;
}

void dsm_access_end(dsm_cache_access *self) {
  dsm_stripe_drop(self->put.change.call, self->put.change.stripe, &self->put.change.route);
}

bool dsm_access_repair(dsm_cache_access *self) {
  dsm_change *change = &self->put.change;
  if (change->repaired) return false;
  change->repaired = true;
  return dsm_stripe_repair_locked(change->call, change->stripe, &change->route) == DSM_OK;
}

dsm_status dsm_access_find(dsm_cache_access *self) {
  dsm_change *change = &self->put.change;
  const dsm_space *space = change->call->space;
  const dsm_found *found = &change->found[0];
  self->is_entry = change->verified = false;
  self->ticket = 0;
  DSM_TRY(dsm_change_find(change));
  if (DSM_UNLIKELY(!change->repaired && dsm_change_doubtful(change)))
    return dsm_fail(change->call, DSM_CORRUPT, "replicas disagree about the key", -1,
                    change->stripe, 0, 0);
  if (!found->offset) return DSM_OK;
  DSM_TRY(dsm_change_verify(change, 0));
  const uint8_t *object =
      (const uint8_t *)dsm_object_at(space, change->route.nodes[0], found->offset);
  self->is_entry = dsm_entry_parse(found->header.codec, object + found->header.value_offset,
                                   found->header.value_bytes, &self->entry);
  if (!self->is_entry) return DSM_OK;
  uint32_t number = self->entry.trailer.ticket;
  if (dsm_load_relaxed_u64(&dsm_ticket(space, self->cache, number)->hash) == change->key->hash)
    self->ticket = number;
  return DSM_OK;
}

bool dsm_access_may_delete(const dsm_cache_access *self, bool evicts) {
  const dsm_entry *entry = &self->entry;
  bool in_doubt = false;
  if (entry->trailer.flags & DSM_ENTRY_DIRTY) return false;
  for (uint32_t i = 0; i < entry->trailer.holder_count; i++) {
    dsm_holder_shm holder = dsm_entry_holder(entry, i);
    dsm_os_process process = {holder.pid, holder.start_ticks};
    if (dsm_os_process_alive(&process)) return false;
    in_doubt |= holder.purpose != DSM_HOLDER_LOAD;
  }
  return evicts || in_doubt || !dsm_entry_usable(&entry->trailer, dsm_cache_now(self->cache));
}

dsm_status dsm_access_delete(dsm_cache_access *self, uint64_t mark) {
  dsm_ticket_shm *ticket = dsm_ticket(self->put.change.call->space, self->cache, self->ticket);
  if (self->ticket) dsm_store_relaxed_u32(&ticket->due, 0);
  DSM_TRY(dsm_delete_locked(&self->put.change));
  DSM_CRASH_POINT("cache.deleted");
  if (self->ticket) dsm_store_release_u64(&ticket->hash, mark);
  return DSM_OK;
}

dsm_placement dsm_access_placement(const dsm_cache_access *self, const dsm_trailer_shm *trailer,
                                   uint64_t value_bytes) {
  dsm_queue queue = trailer->flags & DSM_ENTRY_DIRTY                ? DSM_QUEUE_DIRTY
                    : dsm_entry_state(trailer) == DSM_ENTRY_UNKNOWN ? DSM_QUEUE_LOADING
                                                                    : DSM_QUEUE_SMALL;
  return (dsm_placement){.ticket = self->ticket,
                         .hash = self->put.change.key->hash,
                         .bytes = dsm_entry_bytes(self->put.change.key->length, value_bytes),
                         .queue = queue};
}

static uint32_t due_tick(const dsm_cache *cache, const dsm_trailer_shm *trailer) {
  int64_t expires;
  if (trailer->holder_count || dsm_entry_state(trailer) == DSM_ENTRY_UNKNOWN)
    return dsm_cache_tick() + HOLDER_TICKS;
  if (trailer->expires == DSM_CACHE_NEVER ||
      __builtin_add_overflow(trailer->expires, cache->shift, &expires))
    return DSM_TICKET_NEVER;
  int64_t tick = expires < 0 ? 0 : (expires >> DSM_TICK_SHIFT) + 1;
  return tick < DSM_TICKET_NEVER ? (uint32_t)tick : DSM_TICKET_NEVER;
}

void dsm_access_schedule(const dsm_cache_access *self, uint32_t ticket,
                         const dsm_trailer_shm *trailer) {
  const dsm_space *space = self->put.change.call->space;
  if (trailer->flags & DSM_ENTRY_DIRTY) return;
  uint32_t tick = due_tick(self->cache, trailer);
  dsm_store_relaxed_u32(&dsm_ticket(space, self->cache, ticket)->due, tick);
  dsm_cache_note_due(space, self->cache, tick);
}

void dsm_access_fetch_heads(const dsm_space *space, const dsm_cache *cache, uint64_t hash) {
  uint32_t stripe = dsm_key_stripe(space, hash);
  dsm_route route;
  dsm_fetch_for_write(dsm_space_lock(space, stripe));
  if (!dsm_route_unseal(space, dsm_load_relaxed_u64(dsm_space_route(space, stripe)), stripe,
                        &route))
    return;
  for (uint32_t i = 0; i < route.count; i++) {
    const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, route.nodes[i], stripe);
    if (i >= cache->replicas) {
      __builtin_prefetch(copy); /* only its generation is read */
      continue;
    }
    dsm_fetch_for_write(copy);
    dsm_fetch_for_write(&copy->used);
  }
  for (unsigned line = 0; line < INTENT_LINES; line++)
    dsm_fetch_for_write((const uint8_t *)dsm_space_intent(space, stripe) + line * DSM_LINE_BYTES);
}

void dsm_access_fetch_object(const dsm_space *space, const dsm_cache *cache, uint64_t hash,
                             uint64_t bytes, bool exists) {
  dsm_fast_read read;
  dsm_key key = {.hash = hash};
  dsm_fast_read_head(space, &key, &read);
  dsm_fast_read_table(space, &key, &read);
  if (read.node < 0) return;
  const uint8_t *base = space->nodes[read.node].base;
  dsm_fetch_for_write(dsm_space_region_count(space, cache->region, read.stripe));
  if (!exists) {
    /* Slots on the probe path are verified against their objects, and the put needs a slab. */
    uint32_t at = dsm_slot_home(hash, read.table.capacity);
    for (unsigned step = 0; step < FETCHED_OBJECT_LINES; step++) {
      uint64_t slot = dsm_load_relaxed_u64(&read.table.slots[at]);
      if (slot == DSM_SLOT_EMPTY) break;
      if (slot != DSM_SLOT_TOMBSTONE) __builtin_prefetch(base + dsm_slot_offset(slot));
      if (++at == read.table.capacity) at = 0;
    }
    for (unsigned fit = 0; fit < DSM_FIT_COUNT; fit++) {
      uint64_t page = dsm_load_relaxed_u64(&read.copy->partial[fit]) & DSM_SEAL_VALUE_MASK;
      if (page && page < space->layout.page_count)
        dsm_fetch_for_write(base + page * DSM_ARENA_PAGE_BYTES);
    }
    return;
  }
  dsm_fast_read_slot(space, &key, &read);
  if (read.node < 0) return;
  dsm_fetch_for_write(base + (read.offset & ~(uint64_t)(DSM_ARENA_PAGE_BYTES - 1)));
  for (uint64_t at = 0; at < bytes && at < FETCHED_OBJECT_LINES * DSM_LINE_BYTES;
       at += DSM_LINE_BYTES)
    __builtin_prefetch(base + read.offset + at);
}
