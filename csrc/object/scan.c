/* Lists the keys of a stripe. */
#include "scan.h"

#include <stdlib.h>

#include "../mem/nodes.h"
#include "../mem/region_record.h"
#include "../repair/repair.h"
#include "../stripe/route.h"
#include "../stripe/stripe.h"
#include "../stripe/summary.h"
#include "stripe_lock.h"

#define UNLOCKED_TRIES 16
#define STALL_SPINS 64u
#define KEYS_BYTES 16384u /* initial size of a stripe's key buffer */
#define CANDIDATES_MAX 1024u
#define PREFETCH_DISTANCE 24u
#define SMALL_TABLE_SLOTS 64u /* a table below this size is read without regard to zones */
#define STALE_FACTOR 3u       /* marks are renewed when they cover this many times too much */

/* The selection of keys, the output buffer, and the results for one stripe. */
typedef struct listing {
  uint16_t region;
  dsm_scan which;
  const dsm_key *prefix;
  bool narrow; /* visit only the slots that can hold the hashes below */
  uint64_t first_hash, last_hash;
  uint8_t *buffer;
  uint64_t capacity;
  uint64_t used;  /* if above the capacity, the size required */
  uint64_t count; /* the region's keys that were read, whether or not they are selected */
  uint64_t marks; /* the marks that the region's objects need */
  bool stale;     /* the summary has far more marks than that */
} listing;

/* One pass over parts of a table. Slots with the region's tag are collected first, so that their
 * objects can be prefetched. */
typedef struct pass {
  const dsm_space *space;
  unsigned node;
  dsm_table table;
  listing *listing;
  uint32_t next, end; /* positions that are left; they continue beyond the table's last slot */
  uint32_t count;
  uint64_t candidates[CANDIDATES_MAX];
} pass;

/* Appends the key of one slot if it is selected. False if the data was inconsistent. */
static inline bool append(const dsm_space *space, unsigned node, uint64_t slot, listing *self) {
  dsm_header header;
  if (!dsm_object_live(space, node, dsm_slot_offset(slot), &header)) return false;
  /* A flipped bit must neither hide a key nor produce one that was never stored. */
  dsm_key key = dsm_object_key(space, node, dsm_slot_offset(slot), &header);
  if (!dsm_slot_matches(slot, &key)) return false;
  if (key.region != self->region) return true;
  dsm_scan kind = header.codec == DSM_CODEC_ABSENT ? DSM_SCAN_ABSENT : DSM_SCAN_PRESENT;
  self->count += kind == DSM_SCAN_PRESENT;
  self->marks |= dsm_marks_of_object(key.hash, header.codec);
  if (!(self->which & kind) || (self->prefix && !dsm_key_has_prefix(&key, self->prefix)))
    return true;
  uint64_t start = self->used, word = (uint64_t)key.kind << 32 | key.length;
  self->used += 8 + ((key.length + 7ull) & ~7ull);
  if (self->used > self->capacity) return true;
  memcpy(self->buffer + start, &word, 8);
  dsm_copy_out(self->buffer + start + 8, key.bytes, key.length);
  return true;
}

/* gcc removes the calls of a function that only prefetches, unless it inlines them first. */
__attribute__((always_inline)) static inline void prefetch_object(const pass *self,
                                                                  uint32_t candidate) {
  uint64_t offset = dsm_slot_offset(self->candidates[candidate]);
  if (!dsm_offset_fits(self->space, offset)) return;
  const uint8_t *object = self->space->nodes[self->node].base + offset;
  __builtin_prefetch(object);
  __builtin_prefetch(object + sizeof(dsm_object_shm) + 31);
}

static bool append_candidates(pass *self) {
  uint32_t count = self->count;
  listing result = *self->listing; /* a local copy stays in registers */
  self->count = 0;
  for (uint32_t i = 1; i < count && i < PREFETCH_DISTANCE; i++) prefetch_object(self, i);
  for (uint32_t i = 0; i < count; i++) {
    if (i + PREFETCH_DISTANCE < count) prefetch_object(self, i + PREFETCH_DISTANCE);
    if (!append(self->space, self->node, self->candidates[i], &result)) return false;
  }
  *self->listing = result;
  return true;
}

/* Collects the slots from `first` up to `end`. The inner loop has no branch that depends on a slot,
 * because half of them are empty in no predictable order. */
static bool collect_range(pass *self, uint32_t first, uint32_t end) {
  const dsm_atomic_u64 *slots = self->table.slots;
  uint32_t tag = dsm_region_tag(self->listing->region);
  while (first < end) {
    if (self->count > CANDIDATES_MAX / 2 && !append_candidates(self)) return false;
    uint32_t count = self->count, space = CANDIDATES_MAX - count;
    for (uint32_t stop = end - first < space ? end : first + space; first < stop; first++) {
      uint64_t slot = dsm_load_acquire_u64(&slots[first]);
      self->candidates[count] = slot;
      count += dsm_slot_region_tag(slot) == tag;
    }
    self->count = count;
  }
  return true;
}

/* Collects the slots that can hold a key whose home is from `first` to `last`. Successive calls
 * must have ascending homes, and then read no slot twice. */
static bool collect(pass *self, uint32_t first, uint32_t last) {
  const dsm_atomic_u64 *slots = self->table.slots;
  uint32_t capacity = self->table.capacity, end = last;
  if (self->end == 0) self->end = first + capacity;
  if (self->next > last) return true;
  if (first < self->next) first = self->next;
  while (end < self->end &&
         dsm_load_acquire_u64(&slots[end < capacity ? end : end - capacity]) != DSM_SLOT_EMPTY)
    end++;
  self->next = end;
  if (end <= capacity) return collect_range(self, first, end);
  return collect_range(self, first, capacity) && collect_range(self, 0, end - capacity);
}

static bool collect_hashes(pass *self, uint64_t first, uint64_t last) {
  uint32_t capacity = self->table.capacity;
  return collect(self, dsm_slot_home(first, capacity), dsm_slot_home(last, capacity));
}

static unsigned count_zones(uint64_t marks) {
  return (unsigned)(__builtin_popcount(dsm_marks_rows(marks)) *
                    __builtin_popcount(dsm_marks_columns(marks)));
}

static bool collect_zones(pass *self, uint64_t marks) {
  if (self->table.capacity < SMALL_TABLE_SLOTS ||
      count_zones(marks) > DSM_ZONE_SIDE * DSM_ZONE_SIDE / 3)
    return collect(self, 0, self->table.capacity - 1);
  for (uint32_t rows = dsm_marks_rows(marks); rows; rows &= rows - 1)
    for (uint32_t columns = dsm_marks_columns(marks); columns; columns &= columns - 1) {
      uint64_t zone =
          (unsigned)__builtin_ctz(rows) * DSM_ZONE_SIDE + (unsigned)__builtin_ctz(columns);
      if (!collect_hashes(self, zone << DSM_ZONE_SHIFT, ((zone + 1) << DSM_ZONE_SHIFT) - 1))
        return false;
    }
  return true;
}

static void restart(listing *self) {
  self->used = self->count = self->marks = 0;
  self->stale = false;
}

/* Reads and verifies every slot and object, whatever its tag says. */
static bool list_all(const dsm_space *space, unsigned node, const dsm_table *table, listing *self) {
  restart(self);
  for (uint32_t i = 0; i < table->capacity; i++) {
    uint64_t slot = dsm_load_acquire_u64(&table->slots[i]);
    dsm_prefetch_ahead(space, node, table, i);
    if (slot < DSM_SLOT_TOMBSTONE && slot != DSM_SLOT_EMPTY) return false;
    if (slot > DSM_SLOT_TOMBSTONE && !append(space, node, slot, self)) return false;
  }
  return true;
}

/* True if removing the needless marks is worth taking the lock. */
static bool is_stale(uint64_t marks, uint64_t needed, uint32_t capacity) {
  if (marks & ~needed & DSM_SUMMARY_TOMBSTONES) return true;
  return capacity >= SMALL_TABLE_SLOTS && count_zones(marks) > STALE_FACTOR * count_zones(needed);
}

/* True if a killed or stopped writer has left a change unfinished. The summary may then lack its
 * new key, and the count would not reveal a slot with a corrupt tag. */
static bool has_stalled_change(const dsm_space *space, uint32_t stripe) {
  for (unsigned i = 0; i < STALL_SPINS; i++) {
    if (dsm_load_acquire_u64(&dsm_space_intent(space, stripe)->armed) == 0) return false;
    dsm_cpu_relax();
  }
  return true;
}

static bool list(const dsm_space *space, unsigned node, uint32_t stripe, listing *self) {
  bool ok;
  uint64_t summary = dsm_summary_read(space, self->region, stripe, &ok);
  uint64_t word = dsm_load_acquire_u64(&dsm_space_stripe_copy(space, node, stripe)->table);
  uint64_t marks = dsm_summary_marks(summary);
  pass slots;
  slots.space = space;
  slots.node = node;
  slots.listing = self;
  slots.next = slots.end = slots.count = 0;
  restart(self);
  if (!dsm_table_decode(space, node, stripe, word, &slots.table)) return false;
  if (slots.table.slots && self->narrow)
    return collect_hashes(&slots, self->first_hash, self->last_hash) && append_candidates(&slots);
  if (slots.table.slots && !(collect_zones(&slots, marks) && append_candidates(&slots)))
    return false;
  if (!ok || self->count < dsm_summary_count(summary) || has_stalled_change(space, stripe))
    return !slots.table.slots || list_all(space, node, &slots.table, self);
  self->stale = is_stale(marks, self->marks, slots.table.capacity);
  return true;
}

/* Replaces the summary's marks by those that a scan at generation `gen` found necessary. Does
 * nothing if the stripe is locked or has changed. */
static void renew_marks(dsm_space *space, const listing *self, uint32_t stripe, unsigned node,
                        uint64_t gen) {
  dsm_call call = dsm_call_make(space, 0);
  dsm_route route;
  bool ok;
  if (dsm_stripe_take(&call, stripe, &route) != DSM_OK) return;
  uint64_t count = dsm_summary_count(dsm_summary_read(space, self->region, stripe, &ok));
  if (ok && count == self->count && route.nodes[0] == node &&
      dsm_load_relaxed_u64(&dsm_space_stripe_copy(space, node, stripe)->gen) == gen)
    dsm_summary_store(space, self->region, stripe, dsm_summary_make(count, self->marks));
  dsm_stripe_drop(&call, stripe, &route);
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
  if (self->stale && replica == 0) renew_marks(call->space, self, stripe, node, gen);
  return outcome(call, intact, stripe, node, self);
}

/* True if the primary's list of keys can be trusted, because no repair is pending. */
static bool at_rest(const dsm_space *space, uint32_t stripe) {
  return !(dsm_load_acquire_u32(&dsm_space_lock(space, stripe)->pending) & DSM_PENDING_CORRUPTION);
}

/* False if the summary shows that the stripe has no object of the selected sort. */
static inline bool may_have_objects(const dsm_space *space, const listing *self, uint32_t stripe) {
  bool ok;
  uint64_t summary = dsm_summary_read(space, self->region, stripe, &ok);
  return !ok || (self->which == DSM_SCAN_ABSENT ? summary & DSM_SUMMARY_TOMBSTONES : summary) != 0;
}

static dsm_status scan_stripe(dsm_call *call, listing *self, uint32_t stripe) {
  dsm_route route;
  dsm_status status = DSM_RETRY;
  restart(self);
  if (!may_have_objects(call->space, self, stripe)) return DSM_OK;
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

dsm_status dsm_scan_next(dsm_call *call, dsm_scan_cursor *cursor, uint64_t objects, uint8_t *buffer,
                         uint64_t capacity, uint64_t *used) {
  listing self = {.region = cursor->region, .which = DSM_SCAN_PRESENT, .prefix = cursor->prefix};
  dsm_status status = DSM_OK;
  uint32_t stripe = cursor->stripe;
  uint64_t read = 0, filled = 0;
  for (uint32_t end = cursor->end; stripe < end && read < objects; stripe++) {
    if (!may_have_objects(call->space, &self, stripe)) continue;
    bool ok;
    dsm_scan_heading heading = {0, stripe, dsm_summary_read(call->space, self.region, stripe, &ok)};
    if (capacity - filled <= sizeof heading) break;
    self.buffer = buffer + filled + sizeof heading;
    self.capacity = capacity - filled - sizeof heading;
    status = scan_stripe(call, &self, stripe);
    if (status != DSM_OK) break;
    read += self.count;
    if (self.used == 0) continue;
    memcpy(buffer + filled, &heading, sizeof heading);
    filled += sizeof heading + self.used;
  }
  cursor->stripe = stripe;
  *used = status == DSM_TOO_MANY && filled == 0 ? sizeof(dsm_scan_heading) + self.used : filled;
  return filled ? DSM_OK : status;
}

bool dsm_scan_is_recent(const dsm_space *space, uint16_t region, const dsm_scan_heading *heading) {
  bool ok;
  uint64_t summary = dsm_summary_read(space, region, (uint32_t)heading->stripe, &ok);
  return dsm_summary_count(summary) == dsm_summary_count(heading->summary);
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
