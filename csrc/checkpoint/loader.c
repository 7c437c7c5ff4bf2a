/* Chooses between the bulk load and single puts, and frees memory for required objects. */
#include "loader.h"

#include "../cache/access.h"
#include "../cache/reclaim.h"
#include "../cache/survey.h"
#include "../cache/write.h"
#include "../stripe/table_growth.h"

#define DROPPED_SHARE 16u              /* of a cache's entries, at each lack of memory */
#define SHORT_RUN_BYTES (16 * DSM_KIB) /* dropped entries leave such runs without any moves */
#define SCATTERED_BYTES DSM_MIB        /* less free memory is not worth moving objects for */

/* An object to store. For a cache entry, `value` excludes the trailer. */
typedef struct item {
  const dsm_key *key;
  dsm_value value;
  uint64_t version;
  uint32_t replicas;
  dsm_reload_cache *cache; /* NULL for a region */
  dsm_trailer_shm trailer;
} item;

static dsm_reload_cache *cache_of(const dsm_loader *self, uint16_t region) {
  return self->reload->caches ? self->reload->caches[region] : NULL;
}

/* Removes what belonged to the saved cluster's processes. A clean entry is not restored if it has
 * expired, if a backing store has it, or if a call was loading or changing it. */
static dsm_load_need resume_trailer(const dsm_loader *self, const dsm_reload_cache *target,
                                    dsm_trailer_shm *trailer) {
  bool was_held = trailer->holder_count;
  trailer->holder_count = 0;
  trailer->flags &= (uint8_t)~DSM_ENTRY_RESAVED;
  if (dsm_entry_state(trailer) == DSM_ENTRY_UNKNOWN) return DSM_LOAD_NEVER;
  if (trailer->flags & DSM_ENTRY_DIRTY) return DSM_LOAD_REQUIRED;
  int64_t now = (int64_t)((uint64_t)self->now_ns - (uint64_t)target->cache.shift);
  if (target->backed || was_held || !dsm_entry_usable(trailer, now)) return DSM_LOAD_NEVER;
  if (!target->evictable) return DSM_LOAD_REQUIRED;
  return self->reload->is_full ? DSM_LOAD_NEVER : DSM_LOAD_OPTIONAL;
}

dsm_load_need dsm_loader_need(const dsm_loader *self, const dsm_record *record,
                              const uint8_t *value) {
  const dsm_reload_cache *cache = cache_of(self, record->region);
  dsm_entry entry;
  if (!cache) return DSM_LOAD_REQUIRED;
  if (!dsm_entry_parse(record->codec, value, record->value_bytes, &entry)) return DSM_LOAD_NEVER;
  return resume_trailer(self, cache, &entry.trailer);
}

static dsm_status lock_stripe(dsm_loader *self) {
  if (!self->is_locked)
    DSM_TRY(dsm_stripe_take(self->bulk.call, self->bulk.stripe, &self->bulk.route));
  self->is_locked = true;
  return DSM_OK;
}

dsm_status dsm_loader_finish(dsm_loader *self, dsm_status status) {
  if (!self->is_locked) return status;
  dsm_status flushed = dsm_bulk_flush(&self->bulk);
  dsm_stripe_drop(self->bulk.call, self->bulk.stripe, &self->bulk.route);
  self->is_locked = false;
  return status != DSM_OK ? status : flushed;
}

static dsm_status presize_copy(const dsm_loader *self, unsigned node, uint64_t keys) {
  const dsm_reload *reload = self->reload;
  dsm_call *call = self->bulk.call;
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, reload->stripe);
  uint64_t used;
  DSM_TRY(dsm_sealed_read(call, node + 1, &copy->used, &used));
  keys -= dsm_min(keys, reload->gone_count);
  if (reload->marks) /* they include the keys of newer files */
    keys = dsm_min(keys, reload->mark_count - dsm_min(reload->mark_count, used / DSM_LIVE_ONE));
  return dsm_table_presize(call, node, reload->stripe, keys);
}

dsm_status dsm_loader_presize(dsm_loader *self, const uint64_t *keys) {
  dsm_status status = lock_stripe(self);
  for (uint32_t i = 0; status == DSM_OK && i < self->bulk.route.count; i++)
    status = presize_copy(self, self->bulk.route.nodes[i], keys[i]);
  return dsm_loader_finish(self, status);
}

/* ---- storing one object ---- */

/* Gives a new entry its ticket. Nothing can fail between this and the put. */
static dsm_status add_ticket(const dsm_loader *self, item *entry) {
  dsm_cache_access access;
  access.cache = &entry->cache->cache;
  access.ticket = 0;
  access.put.change.call = self->bulk.call;
  access.put.change.key = entry->key;
  dsm_placement placement = dsm_access_placement(&access, &entry->trailer, entry->value.length);
  placement.overdraw = true;
  DSM_TRY(dsm_ticket_place(self->bulk.call, access.cache, &placement));
  entry->trailer.ticket = placement.ticket;
  dsm_access_schedule(&access, placement.ticket, &entry->trailer);
  return DSM_OK;
}

/* Returns DSM_RETRY if the object needs a single put. */
static dsm_status put_in_bulk(dsm_loader *self, item *object) {
  if (self->reload->source) return DSM_RETRY;
  dsm_part parts[] = {object->value.parts[0], {&object->trailer, sizeof object->trailer}};
  dsm_value value = object->value;
  dsm_new_object wanted;
  if (object->cache) value = (dsm_value){parts, 2, DSM_CODEC_ENTRY, value.length + parts[1].length};
  DSM_TRY(dsm_new_object_make(self->bulk.call, object->key, &value, &wanted));
  if (!dsm_bulk_takes(&wanted)) return DSM_RETRY;
  DSM_TRY(lock_stripe(self));
  dsm_status status = dsm_bulk_reserve(&self->bulk, object->key, &wanted, object->replicas);
  if (status != DSM_OK) return status == DSM_VERSION_CONFLICT ? DSM_OK : status;
  if (object->cache) DSM_TRY(add_ticket(self, object));
  dsm_bulk_put(&self->bulk, object->key, &value, &wanted, object->version, object->replicas);
  self->reload->objects += !object->cache;
  return DSM_OK;
}

static dsm_status put_entry(dsm_loader *self, const item *entry) {
  dsm_part parts[1 + DSM_CACHE_EXTRA_PARTS] = {entry->value.parts[0]};
  dsm_cache_request request = {.operation = DSM_CACHE_RESTORE,
                               .if_version = DSM_ANY_VERSION,
                               .parts = parts,
                               .part_count = 1,
                               .length = entry->value.length,
                               .trailer = entry->trailer,
                               .delta = (int64_t)entry->version};
  return dsm_cache_write(self->bulk.call, &entry->cache->cache, entry->key, &request);
}

/* The trailer of a streamed value is known only after the value is stored. */
static dsm_status adopt_entry(const dsm_loader *self, const item *entry) {
  dsm_call *call = self->bulk.call;
  dsm_cache *cache = &entry->cache->cache;
  dsm_cache_request request = {.operation = DSM_CACHE_ADOPT, .if_version = DSM_ANY_VERSION};
  dsm_load_need need = dsm_cache_peek(call, entry->key, &request.trailer) == DSM_OK
                           ? resume_trailer(self, entry->cache, &request.trailer)
                           : DSM_LOAD_NEVER;
  if (need != DSM_LOAD_NEVER) {
    dsm_status status = dsm_cache_write(call, cache, entry->key, &request);
    bool may_drop = status == DSM_STORE_FULL && need == DSM_LOAD_OPTIONAL;
    if (status != DSM_NOT_FOUND && !may_drop) return status;
  }
  request.operation = DSM_CACHE_DELETE;
  dsm_status status = dsm_cache_write(call, cache, entry->key, &request);
  return status == DSM_NOT_FOUND ? DSM_OK : status;
}

static dsm_status put_singly(dsm_loader *self, const item *object) {
  dsm_reload *reload = self->reload;
  bool stored;
  DSM_TRY(dsm_loader_finish(self, DSM_OK));
  if (object->cache && !reload->source) return put_entry(self, object);
  DSM_TRY(dsm_put_restored(self->bulk.call, object->key, &object->value, reload->source,
                           object->version, object->replicas, &stored));
  reload->objects += stored;
  return DSM_OK;
}

static dsm_status put_without_eviction(dsm_loader *self, item *object) {
  dsm_call *call = self->bulk.call;
  call->evicting = true;
  dsm_status status = put_in_bulk(self, object);
  if (DSM_UNLIKELY(status == DSM_RETRY)) status = put_singly(self, object);
  call->evicting = false;
  return status;
}

/* ---- lack of memory ---- */

/* Drops a share of each evictable cache. Returns false if there was nothing to drop. */
static bool drop_entries(const dsm_loader *self) {
  dsm_call call = dsm_call_make(self->bulk.call->space, self->bulk.call->wait_ms);
  bool has_dropped = false;
  for (uint32_t region = 0; region < DSM_REGIONS_MAX; region++) {
    dsm_reload_cache *target = cache_of(self, (uint16_t)region);
    if (!target || !target->evictable) continue;
    uint32_t spare = 0, count = dsm_cache_evictable_count(call.space, &target->cache);
    uint64_t bytes;
    for (uint32_t i = 0; i <= count / DROPPED_SHARE; i++) {
      if (dsm_cache_evict_any(&call, &target->cache, 0, &spare, &bytes) != DSM_OK) break;
      has_dropped = true;
    }
    if (spare) dsm_ticket_free(call.space, &target->cache, spare);
  }
  return has_dropped;
}

/* Whether the store's own eviction can help: it moves objects to join free pages, and it finds the
 * entries of older checkpoints, which have no tickets yet. */
static bool is_worth_evicting(const dsm_call *call) {
  dsm_survey survey;
  if (!dsm_survey_arenas(call->space, &survey)) return false;
  dsm_survey_caches(call->space, &survey);
  return survey.restoring || survey.free >= call->fault.left + SCATTERED_BYTES;
}

static dsm_status put_required(dsm_loader *self, item *object) {
  dsm_status status;
  while (DSM_UNLIKELY((status = put_without_eviction(self, object)) == DSM_STORE_FULL)) {
    DSM_TRY(dsm_loader_finish(self, DSM_OK));
    self->reload->is_full = true;
    if (self->bulk.call->fault.left <= SHORT_RUN_BYTES && drop_entries(self)) continue;
    if (is_worth_evicting(self->bulk.call) && (status = put_singly(self, object)) != DSM_STORE_FULL)
      break;
    if (!drop_entries(self)) break;
  }
  return status;
}

static dsm_status put_optional(dsm_loader *self, item *entry) {
  dsm_status status = put_without_eviction(self, entry);
  if (DSM_LIKELY(status != DSM_STORE_FULL)) return status;
  self->reload->is_full |= entry->value.length <= SHORT_RUN_BYTES; /* else smaller ones may fit */
  return dsm_loader_finish(self, DSM_OK);
}

dsm_status dsm_loader_put(dsm_loader *self, const dsm_key *key, const dsm_value *value,
                          uint64_t version) {
  dsm_reload *reload = self->reload;
  item object = {key, *value, version, reload->replicas[key->region], cache_of(self, key->region),
                 {0}};
  if (!object.cache) return put_required(self, &object);
  if (reload->source) {
    uint64_t before = reload->objects;
    DSM_TRY(put_required(self, &object));
    return reload->objects > before ? adopt_entry(self, &object) : DSM_OK;
  }
  dsm_entry entry;
  if (!dsm_entry_parse(value->codec, value->parts[0].bytes, value->length, &entry)) return DSM_OK;
  dsm_part part = {entry.value, entry.value_bytes};
  object.value = (dsm_value){&part, 1, value->codec, part.length};
  object.trailer = entry.trailer;
  dsm_load_need need = resume_trailer(self, object.cache, &object.trailer);
  if (need == DSM_LOAD_NEVER) return DSM_OK;
  return need == DSM_LOAD_OPTIONAL ? put_optional(self, &object) : put_required(self, &object);
}
