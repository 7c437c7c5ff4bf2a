/* Evicting, sweeping and settling by ticket. */
#include "reclaim.h"

#include "../base/crash.h"
#include "../mem/arena.h"
#include "access.h"

#define BUSY_MAX 4u                 /* victims with a busy stripe to skip before waiting for one */
#define EVICTIONS_UNWAITED 256u     /* limit for a call that must not wait */
#define REST_TICKS 450u             /* a minute: the longest time between two sweeps */
#define TICKETS_PER_TICK (1u << 17) /* rate of background sweeps */
#define SMALL_OBJECT_BYTES (64u << 10)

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

static bool must_go(const dsm_cache_access *access, purpose why) {
  const dsm_entry *entry = &access->entry;
  bool in_doubt = false;
  if (entry->trailer.flags & DSM_ENTRY_DIRTY || why == SETTLE) return false;
  for (uint32_t i = 0; i < entry->trailer.holder_count; i++) {
    dsm_holder_shm holder = dsm_entry_holder(entry, i);
    dsm_os_process process = {holder.pid, holder.start_ticks};
    if (dsm_os_process_alive(&process)) return false;
    in_doubt |= holder.purpose != DSM_HOLDER_LOAD;
  }
  return why == EVICT || in_doubt ||
         !dsm_entry_usable(&entry->trailer, dsm_cache_now(access->cache));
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
  if (must_go(access, self->purpose))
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
  dsm_access_fetch_heads(call->space, cache, self->hash);
  DSM_TRY(dsm_access_begin(&access, call, cache, self->hash));
  do status = visit_locked(&access, self);
  while (DSM_UNLIKELY(status == DSM_CORRUPT) && dsm_access_repair(&access));
  dsm_access_end(&access);
  return status;
}

/* ---- eviction ---- */

static uint32_t evictable(const dsm_space *space, const dsm_cache *cache) {
  return dsm_cache_count(space, cache, DSM_QUEUE_SMALL) +
         dsm_cache_count(space, cache, DSM_QUEUE_MAIN) +
         dsm_cache_count(space, cache, DSM_QUEUE_VICTIMS);
}

/* Evicts one entry, unless victim->fits. */
static dsm_status evict_one(dsm_call *call, dsm_cache *cache, uint64_t needed, uint64_t keep,
                            uint32_t *spare, dsm_victim *victim) {
  for (uint32_t refusals = 0, busy = 0;;) {
    DSM_TRY(dsm_tickets_choose(call, cache, needed, refusals, spare, victim));
    if (victim->fits) return DSM_OK;
    if (!victim->ticket) return DSM_NOT_FOUND;
    DSM_CRASH_POINT("cache.chosen");
    uint64_t next = dsm_tickets_next_victim(call->space, cache);
    if (next) {
      dsm_access_fetch_heads(call->space, cache, next);
      dsm_fetch_for_write(dsm_ghost_word(call->space, cache, next));
    }
    dsm_call own = dsm_call_make(call->space, busy < BUSY_MAX ? 0 : call->wait_ms);
    visit target = {.ticket = victim->ticket,
                    .hash = victim->hash,
                    .purpose = victim->hash == keep ? SETTLE : EVICT};
    dsm_status status = visit_ticket(&own, cache, &target);
    if (DSM_LIKELY(status == DSM_OK && target.outcome == GONE)) {
      if (victim->from_small) dsm_tickets_remember(call->space, cache, victim->hash);
      *spare = victim->ticket;
      return DSM_OK;
    }
    if (status != DSM_OK) dsm_cache_note_due(call->space, cache, 0);
    if (status == DSM_LOCK_TIMEOUT) {
      call->fault = own.fault;
      if (busy++ == BUSY_MAX) return status;
    } else if (status != DSM_OK || target.outcome == STAYS) {
      if (refusals++ > 3 * evictable(call->space, cache)) return DSM_NOT_FOUND;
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

/* The bytes that evicting the whole cache would free, from a sample of its tickets. */
static uint64_t estimate_bytes(const dsm_space *space, dsm_cache *cache) {
  uint32_t high = dsm_tickets_refresh(space, cache), stride = high / 64 + 1, seen = 0;
  uint64_t bytes = 0;
  for (uint32_t number = 1; number < high; number += stride) {
    const dsm_ticket_shm *ticket = dsm_ticket(space, cache, number);
    if (dsm_ticket_queue(ticket) < DSM_QUEUE_SMALL) continue;
    bytes += dsm_size_unpack(&ticket->bytes);
    seen++;
  }
  return (seen ? bytes / seen : DSM_CACHE_ENTRY_BYTES) * evictable(space, cache);
}

/* The page of the largest yielding cache that is smaller than `below`, or 0. */
static uint64_t largest_below(const dsm_space *space, uint64_t *below, uint64_t *total) {
  uint64_t largest = 0, most = 0, page = 0;
  *total = 0;
  for (uint32_t step = 0; step < DSM_REGIONS_MAX; step++) {
    dsm_cache cache;
    if (!(page = dsm_cache_directory_next(space, page))) break;
    if (!(dsm_cache_word(space, &dsm_cache_link(space, page)->traits) & DSM_CACHE_YIELDS) ||
        !dsm_cache_open_page(space, page, &cache))
      continue;
    uint64_t bytes = estimate_bytes(space, &cache);
    *total += bytes * cache.replicas;
    if (bytes > most && bytes < *below) most = bytes, largest = page;
  }
  *below = most;
  return largest;
}

/* Whether an object could fit after `freed` bytes are evicted. One that cannot must not empty the
 * caches in the attempt. */
static bool could_fit(dsm_call *call, uint64_t bytes, uint64_t freed) {
  const dsm_space *space = call->space;
  if (bytes <= SMALL_OBJECT_BYTES || bytes <= freed) return true;
  uint64_t available = freed + dsm_os_available_bytes();
  for (unsigned node = 0; node < space->node_count; node++) {
    dsm_arena_usage usage;
    dsm_call own = dsm_call_make(call->space, 0);
    if (dsm_space_present(space, node) && dsm_arena_usage_read(&own, node, &usage) == DSM_OK) {
      uint64_t spare = (usage.free_pages + usage.unbacked_pages) * DSM_ARENA_PAGE_BYTES;
      if (spare + freed < bytes) return false;
      available += usage.free_pages * DSM_ARENA_PAGE_BYTES;
    }
  }
  return bytes <= available;
}

dsm_status dsm_caches_yield(dsm_call *call, uint64_t bytes, uint32_t count, uint64_t keep) {
  for (uint64_t below = UINT64_MAX, total;;) {
    dsm_cache cache;
    dsm_victim victim;
    uint64_t page = largest_below(call->space, &below, &total);
    if (!page || !could_fit(call, bytes, total) || !dsm_cache_open_page(call->space, page, &cache))
      return DSM_NOT_FOUND;
    uint32_t spare = 0, evicted = 0;
    dsm_status status = DSM_OK;
    while (evicted < count &&
           (status = evict_one(call, &cache, DSM_ANY_VICTIM, keep, &spare, &victim)) == DSM_OK)
      evicted++;
    if (spare) dsm_ticket_free(call->space, &cache, spare);
    if (evicted) return DSM_OK;
    if (status != DSM_NOT_FOUND) return status;
  }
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
