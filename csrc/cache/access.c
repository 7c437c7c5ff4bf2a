/* Finding, deleting and scheduling an entry under its stripe's lock. */
#include "access.h"

#include "../base/crash.h"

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
