/* Lists the keys of a stripe. */
#include "scan.h"

#include <stdlib.h>

#include "../mem/nodes.h"
#include "../mem/region_record.h"
#include "../repair/repair.h"
#include "../stripe/route.h"
#include "../stripe/stripe.h"
#include "stripe_lock.h"

#define UNLOCKED_TRIES 16
#define KEYS_BYTES 16384u /* initial size of a stripe's key buffer */

/* The selection of keys, and the output buffer. */
typedef struct listing {
  uint16_t region;
  dsm_scan which;
  uint8_t *buffer;
  uint64_t capacity;
  uint64_t used; /* if above the capacity, the size required */
  bool narrow;   /* visit only the slots that can hold the hashes below */
  uint64_t first_hash, last_hash;
} listing;

/* Appends the key of one slot. False if the data was inconsistent. */
static bool append(const dsm_space *space, unsigned node, uint64_t slot, listing *self) {
  dsm_header header;
  if (!dsm_object_live(space, node, dsm_slot_offset(slot), &header)) return false;
  /* A flipped bit must neither hide a key nor produce one that was never stored. */
  dsm_key key = dsm_object_key(space, node, dsm_slot_offset(slot), &header);
  if (!dsm_slot_tagged(slot, key.hash)) return false;
  dsm_scan kind = header.codec == DSM_CODEC_ABSENT ? DSM_SCAN_ABSENT : DSM_SCAN_PRESENT;
  if (key.region != self->region || !(self->which & kind)) return true;
  uint64_t start = self->used, word = (uint64_t)key.kind << 32 | key.length;
  self->used += 8 + ((key.length + 7ull) & ~7ull);
  if (self->used > self->capacity) return true;
  memcpy(self->buffer + start, &word, 8);
  dsm_copy_out(self->buffer + start + 8, key.bytes, key.length);
  return true;
}

static bool list(const dsm_space *space, unsigned node, uint32_t stripe, listing *self) {
  uint64_t word = dsm_load_acquire_u64(&dsm_space_stripe_copy(space, node, stripe)->table);
  dsm_table table;
  self->used = 0;
  if (!dsm_table_decode(space, node, stripe, word, &table)) return false;
  uint32_t first = self->narrow ? dsm_slot_home(self->first_hash, table.capacity) : 0;
  uint32_t homes =
      self->narrow ? dsm_slot_home(self->last_hash, table.capacity) - first : UINT32_MAX;
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    uint32_t at = first + i < table.capacity ? first + i : first + i - table.capacity;
    uint64_t slot = dsm_load_acquire_u64(&table.slots[at]);
    if (slot == DSM_SLOT_EMPTY && i >= homes) break;
    if (!self->narrow) dsm_prefetch_ahead(space, node, &table, i);
    if (slot < DSM_SLOT_TOMBSTONE && slot != DSM_SLOT_EMPTY) return false;
    if (slot > DSM_SLOT_TOMBSTONE && !append(space, node, slot, self)) return false;
  }
  return true;
}

static dsm_status outcome(dsm_call *call, bool intact, uint32_t stripe, unsigned node,
                          const listing *self) {
  if (!intact)
    return dsm_fail(call, DSM_CORRUPT, "a slot or the hash table of the stripe is corrupt",
                    (int)node, stripe, self->used, 0);
  return self->used > self->capacity ? DSM_TOO_MANY : DSM_OK;
}

static dsm_status scan_locked(dsm_call *call, listing *self, uint32_t stripe) {
  dsm_route route;
  DSM_TRY(dsm_stripe_take(call, stripe, &route));
  unsigned node = route.nodes[0];
  bool intact = list(call->space, node, stripe, self);
  if (!intact && dsm_stripe_repair_locked(call, stripe, &route) == DSM_OK)
    intact = list(call->space, node, stripe, self);
  dsm_stripe_drop(call, stripe, &route);
  return outcome(call, intact, stripe, node, self);
}

/* One lock-free attempt at a replica. Returns DSM_RETRY if it changed meanwhile. */
static dsm_status scan_at(dsm_call *call, listing *self, uint32_t stripe, const dsm_route *route,
                          uint32_t replica) {
  const dsm_space *space = call->space;
  unsigned node = route->nodes[replica];
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, stripe);
  uint64_t gen = dsm_load_acquire_u64(&copy->gen);
  bool intact = list(space, node, stripe, self);
  dsm_fence_acquire();
  if (dsm_load_relaxed_u64(&copy->gen) != gen ||
      dsm_load_relaxed_u64(dsm_space_route(space, stripe)) != route->word)
    return DSM_RETRY;
  return outcome(call, intact, stripe, node, self);
}

/* True if the primary's list of keys can be trusted, because no repair is pending. */
static bool at_rest(const dsm_space *space, uint32_t stripe) {
  return !(dsm_load_acquire_u32(&dsm_space_lock(space, stripe)->pending) & DSM_PENDING_CORRUPTION);
}

static dsm_status scan_stripe(dsm_call *call, listing *self, uint32_t stripe) {
  dsm_route route;
  dsm_status status = DSM_RETRY;
  for (int tries = 0; tries < UNLOCKED_TRIES; tries++) {
    uint64_t epoch = dsm_space_epoch(call->space);
    DSM_TRY(dsm_route_read(call, stripe, &route));
    status = scan_at(call, self, stripe, &route, 0);
    if (!dsm_space_current(call->space, epoch)) {
      dsm_nodes_catch_up(call);
      continue;
    }
    if (status == DSM_CORRUPT || !at_rest(call->space, stripe)) break;
    if (status != DSM_RETRY) return status;
  }
  dsm_status locked = scan_locked(call, self, stripe);
  if (status != DSM_CORRUPT || locked != DSM_LOCK_TIMEOUT) return locked;
  /* The primary is corrupt and another thread holds the lock. Use a backup that has the region. */
  const dsm_region_shm *record = dsm_region_record(call->space, self->region);
  if (!record) return locked;
  for (uint32_t i = 1; i < route.count && i < record->replicas; i++) {
    status = scan_at(call, self, stripe, &route, i);
    if (status == DSM_OK || status == DSM_TOO_MANY) return status;
  }
  return locked;
}

dsm_status dsm_scan_stripe(dsm_call *call, uint16_t region, uint32_t stripe, uint8_t *buffer,
                           uint64_t capacity, uint64_t *used) {
  listing self = {
      .region = region, .which = DSM_SCAN_PRESENT, .buffer = buffer, .capacity = capacity};
  dsm_status status = scan_stripe(call, &self, stripe);
  *used = self.used;
  return status;
}

static dsm_status visit_keys(dsm_call *call, const uint8_t *keys, uint64_t used,
                             dsm_scan_visit *visit, void *context) {
  for (uint64_t at = 0; at < used;) {
    uint64_t word;
    memcpy(&word, keys + at, sizeof word);
    dsm_key key = {.bytes = keys + at + 8, .length = (uint32_t)word, .kind = (uint8_t)(word >> 32)};
    DSM_TRY(visit(call, &key, context));
    at += 8 + ((key.length + 7ull) & ~7ull);
  }
  return DSM_OK;
}

static dsm_status visit_stripes(dsm_call *call, listing self, uint32_t stripe, uint32_t end,
                                dsm_scan_visit *visit, void *context) {
  self.capacity = KEYS_BYTES;
  self.buffer = malloc(KEYS_BYTES);
  dsm_status status = self.buffer ? DSM_OK : DSM_OS;
  while (status == DSM_OK && stripe < end) {
    status = scan_stripe(call, &self, stripe);
    if (status == DSM_TOO_MANY) {
      free(self.buffer);
      self.capacity = self.used * 2;
      self.buffer = malloc(self.capacity);
      status = self.buffer ? DSM_OK : DSM_OS;
      continue;
    }
    if (status == DSM_OK) status = visit_keys(call, self.buffer, self.used, visit, context);
    stripe++;
  }
  free(self.buffer);
  return status;
}

dsm_status dsm_scan_stripes(dsm_call *call, uint16_t region, dsm_scan which, uint32_t first,
                            uint32_t count, dsm_scan_visit *visit, void *context) {
  listing self = {.region = region, .which = which};
  return visit_stripes(call, self, first, first + count, visit, context);
}

dsm_status dsm_scan_hashes(dsm_call *call, uint16_t region, uint64_t first, uint64_t last,
                           dsm_scan_visit *visit, void *context) {
  uint32_t stripe = dsm_key_stripe(call->space, first);
  listing self = {.region = region,
                  .which = DSM_SCAN_ALL,
                  .narrow = true,
                  .first_hash = first,
                  .last_hash = last};
  return visit_stripes(call, self, stripe, stripe + 1, visit, context);
}
