/* The operations on one entry, and the loop that frees space for them. */
#include "write.h"

#include "../base/crash.h"
#include "../object/stripe_notify.h"
#include "../object/fast_read.h"
#include "access.h"
#include "headroom.h"
#include "make_space.h"
#include "prefetch.h"
#include "quota.h"
#include "reclaim.h"

#define SWEEP_EVERY 16u   /* new keys between two sweeps */
#define SWEEP_TICKETS 64u /* four per new key, so that expiry keeps up with any write rate */
#define BUDGET_BYTES_MAX (256u << 10)

typedef struct writer {
  dsm_cache_access access;
  dsm_cache_request *request;
  uint32_t spare;  /* a ticket to reuse or free */
  uint64_t needed; /* after DSM_RETRY: the weight to free */
  bool overdraw, inserted;
} writer;

/* The entry that is to replace the present one. */
typedef struct draft {
  dsm_part *parts;
  uint32_t part_count;
  uint64_t length;
  dsm_trailer_shm trailer;
  const void *holders;
  uint64_t previous_version;
} draft;

static const dsm_found *found_of(const writer *self) {
  return &self->access.put.change.found[0];
}

static bool counts_as_absent(const writer *self) {
  return self->request->unexpired && self->access.is_entry &&
         dsm_entry_expired(&self->access.entry.trailer, self->request->now);
}

static dsm_status conflict(writer *self) {
  const dsm_change *change = &self->access.put.change;
  bool exists = found_of(self)->offset && !counts_as_absent(self);
  self->request->version = exists ? found_of(self)->header.version : 0;
  return dsm_fail(change->call, DSM_VERSION_CONFLICT, "version", change->route.nodes[0],
                  change->stripe, self->request->if_version + 1 ? self->request->if_version : 0,
                  self->request->version);
}

/* An object that is not an entry stands for a lost one, and matches like an absent key. */
static bool version_matches(const writer *self) {
  uint64_t wanted = self->request->if_version;
  if (wanted == DSM_ANY_VERSION) return true;
  if (!self->access.is_entry || counts_as_absent(self)) return wanted == 0;
  return wanted == found_of(self)->header.version ||
         (wanted && wanted == self->access.entry.previous_version);
}

static dsm_status delete_entry(writer *self) {
  dsm_cache_access *access = &self->access;
  DSM_TRY(dsm_access_delete(access, 0));
  self->request->version = access->put.change.gen;
  if (access->ticket)
    dsm_ticket_free(access->put.change.call->space, access->cache, access->ticket);
  return DSM_OK;
}

/* A stripe's part of max_bytes, if that is so small that long slabs would waste much of it. */
static uint32_t stripe_budget(const dsm_space *space, const dsm_cache *cache) {
  dsm_bound bound = dsm_cache_bound(space, cache);
  uint64_t budget = bound.limit >> (64 - space->stripe_shift);
  return bound.kind == DSM_BOUND_BYTES && budget < BUDGET_BYTES_MAX ? (uint32_t)budget + 1 : 0;
}

static dsm_status publish(writer *self, draft *next) {
  dsm_putting *put = &self->access.put;
  dsm_value value = {next->parts, next->part_count, DSM_CODEC_ENTRY, next->length};
  dsm_part extras[DSM_CACHE_EXTRA_PARTS] = {
      {next->holders, next->trailer.holder_count * sizeof(dsm_holder_shm)},
      {&next->previous_version, next->trailer.flags & DSM_ENTRY_RESAVED ? 8 : 0},
      {&next->trailer, sizeof next->trailer}};
  for (unsigned i = 0; i < DSM_CACHE_EXTRA_PARTS; i++) {
    if (extras[i].length) next->parts[value.part_count++] = extras[i];
    value.length += extras[i].length;
  }
  put->value = &value;
  DSM_TRY(dsm_new_object_make(put->change.call, put->change.key, &value, &put->wanted));
  put->wanted.budget = stripe_budget(put->change.call->space, self->access.cache);
  return dsm_put_locked(put);
}

/* Whether the ticket must claim more than it does before the entry is published. */
static bool claims_more(const dsm_space *space, dsm_cache *cache, const dsm_placement *placement) {
  if (!placement->ticket || placement->queue == DSM_QUEUE_DIRTY) return true;
  const dsm_ticket_shm *ticket = dsm_ticket(space, cache, placement->ticket);
  return placement->queue != DSM_QUEUE_LOADING &&
         dsm_bound_weight(dsm_cache_bound(space, cache), placement->bytes) >
             dsm_size_unpack(&ticket->weight);
}

static bool is_oversized(const dsm_space *space, dsm_cache *cache, dsm_bound bound,
                         uint64_t bytes) {
  return dsm_bound_weight(bound, bytes) > bound.limit || dsm_quota_refuses(space, cache, bytes);
}

/* Raises the ticket's claim, publishes the entry, then lowers the claim (tickets.h). */
static dsm_status store(writer *self, draft *next) {
  dsm_cache_access *access = &self->access;
  dsm_cache *cache = access->cache;
  dsm_call *call = access->put.change.call;
  dsm_space *space = call->space;
  dsm_placement wanted = dsm_access_placement(access, &next->trailer, next->length);
  dsm_bound bound = dsm_cache_bound(space, cache);
  bool may_drop = !self->overdraw || self->request->operation == DSM_CACHE_MARK_SAVED;
  if (wanted.queue == DSM_QUEUE_SMALL && !next->trailer.holder_count && may_drop &&
      is_oversized(space, cache, bound, wanted.bytes)) {
    if (found_of(self)->offset) DSM_TRY(delete_entry(self));
    self->request->version = 0;
    self->request->exceeds_quota = bound.kind == DSM_BOUND_NONE;
    return DSM_OK;
  }
  dsm_placement claim = wanted;
  uint64_t bytes_before = dsm_size_unpack(&dsm_ticket(space, cache, claim.ticket)->bytes);
  if (claim.ticket && claim.bytes < bytes_before) claim.bytes = bytes_before;
  bool raises = claims_more(space, cache, &claim);
  if (raises) {
    claim.spare = self->spare;
    claim.overdraw = self->overdraw;
    dsm_status status = dsm_ticket_place(call, cache, &claim);
    self->spare = claim.spare;
    self->needed = claim.needed;
    self->request->backlog_ms = claim.backlog_ms;
    DSM_TRY(status);
  }
  DSM_CRASH_POINT("cache.claimed");
  wanted.ticket = next->trailer.ticket = claim.ticket;
  dsm_ticket_shm *ticket = dsm_ticket(space, cache, claim.ticket);
  if (!dsm_queue_is_dirty(dsm_ticket_queue(ticket))) dsm_store_relaxed_u32(&ticket->due, 0);
  dsm_status status = publish(self, next);
  DSM_CRASH_POINT("cache.published");
  if (DSM_UNLIKELY(status != DSM_OK)) {
    dsm_cache_note_due(space, cache, 0);
    if (access->ticket) return status;
    dsm_store_release_u64(&ticket->hash, 0);
    dsm_ticket_free(space, cache, claim.ticket);
    return status;
  }
  self->request->version = access->put.change.version;
  self->inserted = !access->ticket;
  dsm_call quick = dsm_call_make(space, 0);
  wanted.overdraw = true;
  if ((raises && claim.bytes == wanted.bytes) || dsm_ticket_place(&quick, cache, &wanted) == DSM_OK)
    dsm_access_schedule(access, claim.ticket, &next->trailer);
  else
    dsm_cache_note_due(space, cache, 0); /* the sweep or the next flush settles the ticket */
  return DSM_OK;
}

/* Stores a new value. Overwriting a value counts as a use of the key. */
static dsm_status store_value(writer *self, draft *next) {
  dsm_cache_access *access = &self->access;
  if (access->ticket && dsm_entry_state(&access->entry.trailer) != DSM_ENTRY_UNKNOWN)
    dsm_ticket_count_read(access->put.change.call->space, access->cache, access->ticket);
  return store(self, next);
}

static dsm_status undecided(const writer *self) {
  const dsm_change *change = &self->access.put.change;
  return dsm_fail(change->call, DSM_WRONG_TYPE, "counter", change->route.nodes[0], change->stripe,
                  self->access.entry.trailer.codec, DSM_CODEC_INT64);
}

static bool has_value(const writer *self) {
  const dsm_trailer_shm *trailer = &self->access.entry.trailer;
  return self->access.is_entry && dsm_entry_state(trailer) == DSM_ENTRY_PRESENT &&
         dsm_entry_usable(trailer, self->request->now);
}

static dsm_status put(writer *self) {
  const dsm_cache_request *request = self->request;
  const dsm_trailer_shm *old = &self->access.entry.trailer;
  if (self->access.is_entry && request->operation == DSM_CACHE_PUT_IF_VACANT &&
      (old->holder_count || old->flags & DSM_ENTRY_DIRTY || dsm_entry_usable(old, request->now)))
    return conflict(self);
  if (self->access.is_entry && request->operation == DSM_CACHE_PUT_IF_ABSENT) {
    if (old->holder_count) return undecided(self);
    if (has_value(self)) return conflict(self);
  }
  draft next = {request->parts,   request->part_count, request->part_count ? request->length : 0,
                request->trailer, request->holders,    0};
  return store_value(self, &next);
}

static dsm_status add(writer *self) {
  dsm_cache_request *request = self->request;
  const dsm_entry *old = &self->access.entry;
  int64_t before = 0;
  dsm_part parts[1 + DSM_CACHE_EXTRA_PARTS] = {{&request->counter, sizeof before}};
  draft next = {parts, 1, sizeof before, request->trailer, NULL, 0};
  if (self->access.is_entry && old->trailer.holder_count) return undecided(self);
  if (has_value(self)) {
    if (old->trailer.codec != DSM_CODEC_INT64 || old->value_bytes != sizeof before)
      return undecided(self);
    memcpy(&before, old->value, sizeof before);
    next.trailer.fresh = old->trailer.fresh;
    next.trailer.expires = old->trailer.expires;
    next.trailer.flags &= (uint8_t)~DSM_ENTRY_OWN_TTL;
    next.trailer.flags |= old->trailer.flags & DSM_ENTRY_OWN_TTL;
  } else if (request->operation == DSM_CACHE_ADD_IF_PRESENT) {
    return DSM_NOT_FOUND;
  }
  if (__builtin_add_overflow(before, request->delta, &request->counter))
    return dsm_fail(self->access.put.change.call, DSM_OVERFLOW, "counter", -1, -1, (uint64_t)before,
                    (uint64_t)request->delta);
  next.trailer.codec = DSM_CODEC_INT64;
  return store_value(self, &next);
}

/* Stores the present value again under another trailer. */
static dsm_status rewrite(writer *self) {
  const dsm_cache_request *request = self->request;
  dsm_change *change = &self->access.put.change;
  const dsm_found *found = found_of(self);
  dsm_entry old = self->access.entry;
  if (!self->access.is_entry) { /* an object of checkpoint format 1 */
    const dsm_object_shm *object =
        dsm_object_at(change->call->space, change->route.nodes[0], found->offset);
    old = (dsm_entry){.trailer.codec = found->header.codec,
                      .value = (const uint8_t *)object + found->header.value_offset,
                      .value_bytes = found->header.value_bytes};
  }
  if (found->header.flags & DSM_OBJECT_LAZY) { /* a corrupt value must not get a new checksum */
    dsm_header header;
    dsm_key key;
    DSM_TRY(dsm_slot_verify(change->call, change->route.nodes[0], change->stripe, found->slot_word,
                            &header, &key));
  }
  dsm_part parts[1 + DSM_CACHE_EXTRA_PARTS] = {{old.value, old.value_bytes}};
  draft next = {
      parts, 1, old.value_bytes, old.trailer, old.value + old.value_bytes, old.previous_version};
  if (request->operation == DSM_CACHE_MARK_SAVED) {
    next.trailer.flags = (old.trailer.flags & ~DSM_ENTRY_DIRTY) | DSM_ENTRY_RESAVED;
    next.previous_version = found->header.version;
  } else if (request->operation != DSM_CACHE_REINDEX) {
    next.trailer = request->trailer;
    next.trailer.codec = old.trailer.codec;
    next.trailer.flags |= old.trailer.flags & DSM_ENTRY_WRAPPED;
    next.holders = request->holders;
    if (dsm_entry_state(&next.trailer) != DSM_ENTRY_PRESENT) next.length = next.part_count = 0;
  }
  if (request->operation == DSM_CACHE_ADOPT) {
    change->transfer = found->header.version;
    next.trailer.flags |= old.trailer.flags & DSM_ENTRY_OWN_TTL;
  }
  self->overdraw = true;
  return store(self, &next);
}

static dsm_status restore(writer *self) {
  self->access.put.change.transfer = (uint64_t)self->request->delta;
  self->overdraw = true;
  return put(self);
}

static dsm_status postpone(writer *self) {
  dsm_cache_access *access = &self->access;
  dsm_placement placement =
      dsm_access_placement(access, &access->entry.trailer, access->entry.value_bytes);
  if (!access->ticket || placement.queue != DSM_QUEUE_DIRTY) return DSM_OK;
  placement.queue = DSM_QUEUE_RETRY;
  placement.due_ms = dsm_cache_ms() + (uint32_t)self->request->delta;
  placement.overdraw = true;
  return dsm_ticket_place(access->put.change.call, access->cache, &placement);
}

static dsm_status operate(writer *self) {
  const dsm_cache_access *access = &self->access;
  DSM_TRY(dsm_access_find(&self->access));
  if (!version_matches(self)) return conflict(self);
  switch (self->request->operation) {
  case DSM_CACHE_PUT:
  case DSM_CACHE_PUT_IF_ABSENT:
  case DSM_CACHE_PUT_IF_VACANT:
    return put(self);
  case DSM_CACHE_ADD:
  case DSM_CACHE_ADD_IF_PRESENT:
    return add(self);
  case DSM_CACHE_AMEND:
    return access->is_entry ? rewrite(self) : put(self);
  case DSM_CACHE_ADOPT:
    return found_of(self)->offset ? rewrite(self) : DSM_NOT_FOUND;
  case DSM_CACHE_MARK_SAVED:
    return access->is_entry && access->entry.trailer.flags & DSM_ENTRY_DIRTY ? rewrite(self)
                                                                             : DSM_OK;
  case DSM_CACHE_POSTPONE:
    return access->is_entry ? postpone(self) : DSM_OK;
  case DSM_CACHE_REINDEX:
    return access->is_entry && !access->ticket ? rewrite(self) : DSM_OK;
  case DSM_CACHE_RESTORE:
    return found_of(self)->offset ? DSM_OK : restore(self);
  case DSM_CACHE_DELETE:
    return found_of(self)->offset ? delete_entry(self) : DSM_NOT_FOUND;
  }
  return DSM_USAGE;
}

static dsm_status attempt(writer *self, dsm_call *call, dsm_cache *cache, const dsm_key *key) {
  dsm_status status;
  DSM_TRY(dsm_access_begin(&self->access, call, cache, key->hash));
  self->access.put.change.key = key;
  do status = operate(self);
  while (DSM_UNLIKELY(status == DSM_CORRUPT) && dsm_access_repair(&self->access));
  const dsm_change *change = &self->access.put.change;
  dsm_stripe_drop_keys(call, change->stripe, &change->route, dsm_topic_key_bit(key->hash));
  return status;
}

static bool stores_value(const dsm_cache_request *request) {
  return request->operation <= DSM_CACHE_PUT_IF_ABSENT || request->operation == DSM_CACHE_ADD;
}

/* Whether the request probably adds a value to the cache. */
static bool guess_adds(const dsm_space *space, const dsm_key *key,
                       const dsm_cache_request *request) {
  dsm_fast_read read;
  if (request->fills || request->if_version != DSM_ANY_VERSION) return request->fills;
  dsm_fast_read_head(space, key, &read);
  dsm_fast_read_table(space, key, &read);
  dsm_fast_read_slot(space, key, &read);
  return read.node < 0;
}

/* The weight that the request probably needs to free, or 0. Guessing before the stripe is locked
 * saves an evicting put from locking it twice. */
static uint64_t guess_needed(const dsm_space *space, const dsm_cache *cache, const dsm_key *key,
                             const dsm_cache_request *request) {
  if (!stores_value(request)) return 0;
  dsm_bound bound = dsm_cache_bound(space, cache);
  uint64_t weight = dsm_bound_weight(bound, dsm_entry_bytes(key->length, request->length));
  if (bound.kind == DSM_BOUND_NONE || weight > bound.limit || !guess_adds(space, key, request))
    return 0;
  return dsm_cache_weight(space, cache) + weight > bound.limit ? weight : 0;
}

static uint64_t object_bytes(const dsm_key *key, const dsm_cache_request *request) {
  return sizeof(dsm_object_shm) + key->length + request->length + sizeof(dsm_trailer_shm);
}

/* Keeps the store's headroom before a value is stored (headroom.h). */
static dsm_status admit(writer *self, dsm_call *call, dsm_cache *cache, const dsm_key *key) {
  const dsm_space *space = call->space;
  const dsm_cache_request *request = self->request;
  uint64_t bytes = object_bytes(key, request);
  if (DSM_UNLIKELY(dsm_cache_paused(space, cache)) && request->optional)
    DSM_TRY(dsm_cache_await_resumption(call, cache));
  if (DSM_LIKELY(!dsm_cache_spend(cache, bytes)) || !dsm_cache_yields(space, cache)) return DSM_OK;
  uint64_t entry_bytes = dsm_entry_bytes(key->length, request->length);
  if (is_oversized(space, cache, dsm_cache_bound(space, cache), entry_bytes)) return DSM_OK;
  dsm_admission put = {key->hash, bytes, !self->needed && guess_adds(space, key, request),
                       &self->spare};
  dsm_cache_admit(call, cache, &put);
  return DSM_OK;
}

dsm_status dsm_cache_write(dsm_call *call, dsm_cache *cache, const dsm_key *key,
                           dsm_cache_request *request) {
  writer self;
  dsm_status status = DSM_OK;
  if (!request->prefetched) dsm_cache_fetch_heads(call->space, cache, key->hash);
  self.request = request;
  self.spare = request->backlog_ms = 0;
  self.overdraw = self.inserted = false;
  self.needed = guess_needed(call->space, cache, key, request);
  if (self.needed) dsm_cache_fetch_probe(call->space, cache, key->hash, object_bytes(key, request));
  if (stores_value(request)) DSM_TRY(admit(&self, call, cache, key));
  for (unsigned failures = 0; status == DSM_OK;) {
    if (self.needed) {
      status = dsm_cache_evict_for(call, cache, self.needed, key->hash, &self.spare);
      self.overdraw = status == DSM_NOT_FOUND;
      if (status != DSM_OK && !self.overdraw) break;
      dsm_cache_fetch_extent(call->space, key->hash, object_bytes(key, request));
    }
    self.needed = 0;
    status = attempt(&self, call, cache, key);
    if (status == DSM_RETRY) {
      status = DSM_OK;
    } else if (DSM_UNLIKELY(status == DSM_STORE_FULL) &&
               dsm_cache_evict_for_fault(call, failures++, request->optional, key->hash)) {
      status = DSM_OK;
    } else {
      break;
    }
  }
  if (self.spare) dsm_ticket_free(call->space, cache, self.spare);
  if (self.inserted) {
    uint32_t inserts = dsm_load_relaxed_u32(&cache->inserts);
    dsm_store_relaxed_u32(&cache->inserts, inserts + 1);
    if (inserts % SWEEP_EVERY == 0) dsm_cache_sweep(call->space, cache, SWEEP_TICKETS);
  }
  return status;
}

dsm_status dsm_cache_peek(dsm_call *call, const dsm_key *key, dsm_trailer_shm *out) {
  for (;;) {
    dsm_read read;
    dsm_status status = dsm_read_begin(call, key, &read);
    if (status == DSM_NO_REPLICAS || status == DSM_CORRUPT) return DSM_NOT_FOUND;
    DSM_TRY(status);
    if (read.header.codec != DSM_CODEC_ENTRY || read.header.value_bytes < sizeof *out)
      return DSM_NOT_FOUND;
    const uint8_t *end = dsm_read_value(call->space, &read) + read.header.value_bytes;
    dsm_copy_out(out, end - sizeof *out, sizeof *out);
    if (dsm_read_valid(call->space, &read)) return DSM_OK;
  }
}
