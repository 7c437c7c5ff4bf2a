/* Visits the stripes that own a window's runs, and their objects inside the window. */
#include "vacate.h"

#include "../mem/pin.h"
#include "../stripe/losses.h"
#include "../stripe/relocate.h"
#include "../stripe/route.h"
#include "../stripe/stripe.h"
#include "access.h"

typedef struct vacating {
  dsm_relocation relocation;
  dsm_vacate_mode mode;
  uint64_t keep;
  uint64_t only; /* the page of the one cache to evict from, or 0 */
  dsm_cache_access access;
  dsm_cache cache; /* of the latest entry; its page is 0 before the first */
  bool lacks_space;
} vacating;

static bool open_cache(vacating *self, uint32_t region) {
  const dsm_space *space = self->relocation.call->space;
  if (self->cache.page && self->cache.region == region) return true;
  uint64_t page = dsm_cache_directory_find(space, region);
  if (page && dsm_cache_open_page(space, page, &self->cache)) return true;
  self->cache.page = 0;
  return false;
}

/* Whether the entry has been read, or is among the newest objects of its stripe. */
static bool is_valuable(vacating *self, const dsm_found *found) {
  const dsm_space *space = self->relocation.call->space;
  const dsm_stripe_copy_shm *copy =
      dsm_space_stripe_copy(space, self->relocation.window->node, self->relocation.stripe);
  const dsm_ticket_shm *ticket = dsm_ticket(space, &self->cache, self->access.ticket);
  uint64_t gen = dsm_load_relaxed_u64(&copy->gen) & DSM_SEAL_VALUE_MASK;
  uint64_t live = (dsm_load_relaxed_u64(&copy->used) & DSM_SEAL_VALUE_MASK) / DSM_LIVE_ONE;
  return dsm_load_relaxed_u32(&ticket->usage) & DSM_READS_MASK ||
         gen - found->header.version <= live / 2;
}

/* Deletes the object at all replicas. DSM_NOT_FOUND if it must stay. */
static dsm_status evict(vacating *self, const dsm_found *found, const dsm_key *key) {
  dsm_space *space = self->relocation.call->space;
  dsm_cache_access *access = &self->access;
  dsm_change *change = &access->put.change;
  dsm_cache *cache = &self->cache;
  if (found->header.codec != DSM_CODEC_ENTRY || key->hash == self->keep ||
      !open_cache(self, key->region) || (self->only && cache->page != self->only))
    return DSM_NOT_FOUND;
  change->key = key;
  change->replicas = cache->replicas < change->route.count ? cache->replicas : change->route.count;
  DSM_TRY(dsm_access_find(access));
  if (!access->is_entry || !dsm_access_may_delete(access, dsm_cache_yields(space, cache)))
    return DSM_NOT_FOUND;
  if (self->only && self->mode == DSM_VACATE_EVICT_ONLY && is_valuable(self, found))
    return DSM_NOT_FOUND;
  change->copies = true; /* no pre-image */
  DSM_TRY(dsm_access_delete(access, 0));
  if (access->ticket) dsm_ticket_free(space, cache, access->ticket);
  for (uint32_t i = 0; i < change->replicas; i++)
    DSM_TRY(dsm_stripe_release_reserved(change->call, change->stripe, change->route.nodes[i]));
  return DSM_OK;
}

/* Moving a pinned value would free nothing. */
static bool is_pinned(const vacating *self, const dsm_found *found) {
  return found->header.flags & DSM_OBJECT_ALIGNED &&
         dsm_pin_taken(self->relocation.call->space, self->relocation.window->node,
                       found->offset / DSM_ARENA_PAGE_BYTES);
}

/* Returns the status unless it only says that something stays. */
static dsm_status tolerate(vacating *self, dsm_status status) {
  self->lacks_space |= status == DSM_STORE_FULL;
  return status == DSM_STORE_FULL || status == DSM_NOT_FOUND ? DSM_OK : status;
}

static dsm_status remove_object(vacating *self, const dsm_found *found, const dsm_key *key) {
  if (is_pinned(self, found)) return DSM_NOT_FOUND;
  if (self->mode == DSM_VACATE_EVICT_ONLY) return evict(self, found, key);
  dsm_status status = dsm_relocate_object(&self->relocation, found, key);
  if (status != DSM_STORE_FULL || self->mode == DSM_VACATE_MOVE_ONLY) return status;
  status = evict(self, found, key);
  return status == DSM_NOT_FOUND ? DSM_STORE_FULL : status;
}

static dsm_status vacate_copy(vacating *self) {
  const dsm_relocation *relocation = &self->relocation;
  unsigned node = relocation->window->node;
  dsm_table table;
  if (self->mode != DSM_VACATE_EVICT_ONLY) DSM_TRY(tolerate(self, dsm_relocate_table(relocation)));
  DSM_TRY(dsm_table_read(relocation->call, node, relocation->stripe, &table));
  for (uint32_t at = 0; table.slots && at < table.capacity; at++) {
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[at]);
    if (slot <= DSM_SLOT_TOMBSTONE ||
        !dsm_window_contains(relocation->window, dsm_slot_offset(slot)))
      continue;
    dsm_found found = {&table.slots[at], slot, dsm_slot_offset(slot), {0}};
    dsm_key key;
    DSM_TRY(dsm_slot_object(relocation->call, node, relocation->stripe, slot, &found.header, &key));
    DSM_TRY(tolerate(self, remove_object(self, &found, &key)));
    /* Deleting the last object frees the table. */
    DSM_TRY(dsm_table_read(relocation->call, node, relocation->stripe, &table));
  }
  return dsm_release_spare(relocation);
}

static dsm_status vacate_stripe(vacating *self, uint32_t stripe) {
  dsm_call *call = self->relocation.call;
  if (dsm_stripe_has_lost_node(call->space, stripe)) return DSM_OK;
  DSM_TRY(dsm_access_begin_stripe(&self->access, call, &self->cache, stripe));
  self->relocation.stripe = stripe;
  bool routed = dsm_route_contains(&self->access.put.change.route, self->relocation.window->node);
  dsm_status status = routed ? vacate_copy(self) : DSM_OK;
  dsm_access_end(&self->access);
  if (status == DSM_CORRUPT) dsm_repair_request(call->space, stripe);
  return status;
}

static void visit_stripes(vacating *self) {
  dsm_call *call = self->relocation.call;
  const dsm_window *window = self->relocation.window;
  uint64_t visited[DSM_STRIPES_MAX / 64];
  dsm_run run;
  memset(visited, 0, (call->space->stripe_count + 63) / 64 * sizeof *visited);
  for (uint64_t page = window->first; dsm_window_next_run(call->space, window, &page, &run);
       page += run.pages) {
    if (run.kind > DSM_RUN_TABLE || run.stripe >= call->space->stripe_count ||
        visited[run.stripe / 64] >> run.stripe % 64 & 1)
      continue;
    visited[run.stripe / 64] |= 1ull << run.stripe % 64;
    /* One stopped process must not cost a wait for each of its stripes. */
    if (vacate_stripe(self, run.stripe) == DSM_LOCK_TIMEOUT) call->wait_ms = 0;
  }
}

dsm_status dsm_vacate(dsm_call *call, const dsm_window *window, dsm_vacate_mode mode,
                      uint64_t keep) {
  return dsm_vacate_for_cache(call, window, mode, keep, 0);
}

dsm_status dsm_vacate_for_cache(dsm_call *call, const dsm_window *window, dsm_vacate_mode mode,
                                uint64_t keep, uint64_t cache_page) {
  dsm_call own = dsm_call_make(call->space, call->wait_ms);
  own.evicting = true; /* locking a stripe may repair it, and a repair allocates */
  vacating self = {.relocation = {.call = &own,
                                  .window = window,
                                  .may_grow = mode == DSM_VACATE_EVICT && !cache_page},
                   .keep = keep,
                   .only = cache_page};
  if (mode == DSM_VACATE_EVICT) {
    self.mode = DSM_VACATE_EVICT_ONLY;
    visit_stripes(&self);
    mode = cache_page ? DSM_VACATE_MOVE_FIRST : DSM_VACATE_MOVE_ONLY;
  }
  self.mode = mode;
  visit_stripes(&self);
  return self.lacks_space ? DSM_STORE_FULL : DSM_OK;
}

uint64_t dsm_window_live_bytes(dsm_space *space, const dsm_window *window) {
  dsm_call call = dsm_call_make(space, 0);
  uint64_t bytes = 0;
  dsm_run run;
  for (uint64_t page = window->first; dsm_window_next_run(space, window, &page, &run);
       page += run.pages) {
    dsm_log log = dsm_log_make(&call, NULL, 0);
    dsm_slab slab;
    if (run.kind != DSM_RUN_SLAB)
      bytes += run.pages * DSM_ARENA_PAGE_BYTES;
    else if (dsm_slab_read(&log, window->node, run.stripe, page, &slab))
      bytes += (uint64_t)__builtin_popcountll(slab.bits) * slab.unit;
  }
  return bytes;
}
