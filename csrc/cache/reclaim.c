/* Evicting, sweeping and settling by ticket. */
#include "reclaim.h"

#include "../base/crash.h"
#include "access.h"
#include "prefetch.h"

#define BUSY_MAX 4u                 /* victims with a busy stripe to skip before waiting for one */
#define EVICTIONS_UNWAITED 256u     /* limit for a call that must not wait */
#define REST_TICKS 450u             /* a minute: the longest time between two sweeps */
#define TICKETS_PER_TICK (1u << 17) /* rate of background sweeps */

typedef enum purpose { EVICT, EXPIRE, SETTLE } purpose;
typedef enum outcome { GONE, STAYS, OVERTAKEN } outcome;

typedef struct visit {
  uint32_t ticket;
  uint64_t hash;
  purpose purpose;
  uint8_t *key_buffer; /* if set, receives the key of a dirty entry */
  dsm_key key;
  outcome outcome;
  bool dirty;
} visit;

/* Finds the object that holds the ticket. DSM_NOT_FOUND if there is none. */
static dsm_status find_by_ticket(dsm_cache_access *access, visit *self) {
  dsm_change *change = &access->put.change;
  unsigned node = change->route.nodes[0];
  dsm_table table;
  DSM_TRY(dsm_table_read(change->call, node, change->stripe, &table));
  if (!table.slots) return DSM_NOT_FOUND;
  uint32_t at = dsm_slot_home(self->hash, table.capacity);
  for (uint32_t step = 0; step < table.capacity;
       step++, at = at + 1 == table.capacity ? 0 : at + 1) {
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[at]);
    dsm_header header;
    if (slot == DSM_SLOT_EMPTY) break;
    if (!dsm_slot_tagged(slot, self->hash)) continue;
    DSM_TRY(dsm_slot_object(change->call, node, change->stripe, slot, &header, &self->key));
    if (self->key.hash != self->hash || self->key.region != access->cache->region) continue;
    change->key = &self->key;
    DSM_TRY(dsm_access_find(access));
    if (access->ticket == self->ticket) return DSM_OK;
  }
  return DSM_NOT_FOUND;
}

static dsm_status visit_locked(dsm_cache_access *access, visit *self) {
  dsm_call *call = access->put.change.call;
  dsm_ticket_shm *ticket = dsm_ticket(call->space, access->cache, self->ticket);
  self->outcome = OVERTAKEN;
  if (dsm_load_relaxed_u64(&ticket->hash) != self->hash) return DSM_OK;
  dsm_status status = find_by_ticket(access, self);
  self->outcome = GONE;
  if (status == DSM_NOT_FOUND) {
    dsm_store_release_u64(&ticket->hash, 0);
    return DSM_OK;
  }
  DSM_TRY(status);
  if (self->purpose != SETTLE && dsm_access_may_delete(access, self->purpose == EVICT))
    return dsm_access_delete(access, self->purpose == EVICT ? DSM_TICKET_RESERVED : 0);
  const dsm_entry *entry = &access->entry;
  self->outcome = STAYS;
  self->dirty = entry->trailer.flags & DSM_ENTRY_DIRTY;
  if (self->dirty && self->key_buffer) {
    memcpy(self->key_buffer, self->key.bytes, self->key.length);
    self->key.bytes = self->key_buffer;
  }
  if (self->dirty && dsm_queue_is_dirty(dsm_ticket_queue(ticket))) return DSM_OK;
  dsm_placement placement = dsm_access_placement(access, &entry->trailer, entry->value_bytes);
  placement.overdraw = true;
  DSM_TRY(dsm_ticket_place(call, access->cache, &placement));
  dsm_access_schedule(access, self->ticket, &entry->trailer);
  return DSM_OK;
}

/* After GONE the ticket names no key, and the caller frees or reuses it. */
static dsm_status visit_ticket(dsm_call *call, dsm_cache *cache, visit *self) {
  dsm_cache_access access;
  dsm_status status;
  self->outcome = GONE;
  if (!self->hash) return DSM_OK;
  dsm_cache_fetch_heads(call->space, cache, self->hash);
  DSM_TRY(dsm_access_begin(&access, call, cache, self->hash));
  do status = visit_locked(&access, self);
  while (DSM_UNLIKELY(status == DSM_CORRUPT) && dsm_access_repair(&access));
  dsm_access_end(&access);
  return status;
}

/* ---- eviction ---- */

/* Evicts one entry, unless victim->fits. */
static dsm_status evict_one(dsm_call *call, dsm_cache *cache, uint64_t needed, uint64_t keep,
                            uint32_t *spare, dsm_victim *victim) {
  for (uint32_t refusals = 0, busy = 0;;) {
    DSM_TRY(dsm_tickets_choose(call, cache, needed, refusals, spare, victim));
    if (victim->fits) return DSM_OK;
    if (!victim->ticket) return DSM_NOT_FOUND;
    DSM_CRASH_POINT("cache.chosen");
    if (victim->starts_batch) dsm_cache_fetch_victims(call->space, cache);
    dsm_call own = dsm_call_make(call->space, busy < BUSY_MAX ? 0 : call->wait_ms);
    visit target = {.ticket = victim->ticket,
                    .hash = victim->hash,
                    .purpose = victim->hash == keep ? SETTLE : EVICT};
    dsm_status status = visit_ticket(&own, cache, &target);
    if (DSM_LIKELY(status == DSM_OK && target.outcome == GONE)) {
      dsm_tickets_remember(call->space, cache, victim->hash, victim->from_small);
      *spare = victim->ticket;
      return DSM_OK;
    }
    if (status != DSM_OK) dsm_cache_note_due(call->space, cache, 0);
    if (status == DSM_LOCK_TIMEOUT) {
      call->fault = own.fault;
      if (busy++ == BUSY_MAX) return status;
    } else if (status != DSM_OK || target.outcome == STAYS) {
      if (refusals++ > 3 * dsm_cache_evictable_count(call->space, cache)) return DSM_NOT_FOUND;
    }
  }
}

dsm_status dsm_cache_evict_for(dsm_call *call, dsm_cache *cache, uint64_t needed, uint64_t keep,
                               uint32_t *spare) {
  for (uint32_t evicted = 0; call->wait_ms || evicted < EVICTIONS_UNWAITED; evicted++) {
    dsm_victim victim;
    DSM_TRY(evict_one(call, cache, needed, keep, spare, &victim));
    if (victim.fits || victim.suffices) return DSM_OK;
  }
  return dsm_fail(call, DSM_LOCK_TIMEOUT, "a large eviction is in progress", -1, -1, 0, 0);
}

dsm_status dsm_cache_trim(dsm_call *call, dsm_cache *cache) {
  uint32_t spare = 0;
  if (dsm_cache_weight(call->space, cache) <= dsm_cache_bound(call->space, cache).limit)
    return DSM_OK;
  dsm_status status = dsm_cache_evict_for(call, cache, 0, 0, &spare);
  if (spare) dsm_ticket_free(call->space, cache, spare);
  return status == DSM_NOT_FOUND ? DSM_OK : status;
}

dsm_status dsm_cache_evict_any(dsm_call *call, dsm_cache *cache, uint64_t keep, uint32_t *spare,
                               uint64_t *bytes) {
  dsm_victim victim;
  DSM_TRY(evict_one(call, cache, DSM_ANY_VICTIM, keep, spare, &victim));
  *bytes = dsm_size_unpack(&dsm_ticket(call->space, cache, victim.ticket)->bytes);
  return DSM_OK;
}

/* ---- expiry ---- */

static void end_sweep(dsm_cache_shm *record, uint32_t now) {
  uint32_t seen = dsm_exchange_acq_rel_u32(&record->earliest_seen, DSM_TICKET_NEVER);
  dsm_store_relaxed_u32(&record->earliest, seen < now + REST_TICKS ? seen : now + REST_TICKS);
  dsm_store_relaxed_u32(&record->swept_at, now);
  dsm_store_relaxed_u32(&record->sweep_cursor, 0);
}

bool dsm_cache_sweep(dsm_space *space, dsm_cache *cache, uint32_t count) {
  dsm_cache_shm *record = dsm_cache_record(space, cache);
  uint32_t now = dsm_cache_tick(), earliest = DSM_TICKET_NEVER;
  if (now < dsm_load_relaxed_u32(&record->earliest)) return false;
  uint32_t high = dsm_tickets_refresh(space, cache);
  uint32_t first = dsm_fetch_add_relaxed_u32(&record->sweep_cursor, count);
  for (uint32_t number = first; number < high && number - first < count; number++) {
    dsm_ticket_shm *ticket = dsm_ticket(space, cache, number);
    dsm_queue queue = dsm_ticket_queue(ticket);
    visit target = {.ticket = number, .hash = dsm_ticket_hash(ticket), .purpose = EXPIRE};
    if (!number || queue == DSM_QUEUE_FREE || (target.hash && dsm_queue_is_dirty(queue))) continue;
    uint32_t due = target.hash ? dsm_load_relaxed_u32(&ticket->due) : 0;
    if (due <= now) {
      dsm_call call = dsm_call_make(space, 0);
      if (visit_ticket(&call, cache, &target) == DSM_OK) {
        if (target.outcome == GONE) dsm_ticket_free(space, cache, number);
        continue;
      }
    }
    if (due < earliest) earliest = due;
  }
  dsm_cache_note_due(space, cache, earliest);
  if (first < high && high - first > count) return true;
  end_sweep(record, now);
  return false;
}

bool dsm_cache_sweep_wanted(const dsm_space *space, dsm_cache *cache) {
  const dsm_cache_shm *record = dsm_cache_record(space, cache);
  uint32_t now = dsm_cache_tick(), earliest = dsm_load_relaxed_u32(&record->earliest);
  if (earliest > now + REST_TICKS + 1) dsm_cache_note_due(space, cache, 0); /* corrupt */
  return now >= earliest && now - dsm_load_relaxed_u32(&record->swept_at) >=
                                dsm_tickets_refresh(space, cache) / TICKETS_PER_TICK;
}

void dsm_cache_sweep_restart(const dsm_space *space, const dsm_cache *cache) {
  dsm_store_relaxed_u32(&dsm_cache_record(space, cache)->sweep_cursor, 0);
  dsm_cache_note_due(space, cache, 0);
}

/* ---- write-back ---- */

dsm_status dsm_cache_dirty_key(dsm_call *call, dsm_cache *cache, uint32_t ticket, uint8_t *buffer,
                               dsm_key *out) {
  uint64_t hash = dsm_ticket_hash(dsm_ticket(call->space, cache, ticket));
  visit target = {.ticket = ticket, .hash = hash, .purpose = SETTLE, .key_buffer = buffer};
  DSM_TRY(visit_ticket(call, cache, &target));
  if (target.outcome == GONE) dsm_ticket_free(call->space, cache, ticket);
  *out = target.key;
  return target.outcome == STAYS && target.dirty ? DSM_OK : DSM_NOT_FOUND;
}
