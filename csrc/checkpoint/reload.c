/* Turns checkpoint records back into objects. */
#include "reload.h"

#include <stdlib.h>

#include "../stripe/losses.h"
#include "../stripe/stripe.h"
#include "../object/stripe_lock.h"
#include "loader.h"

static int compare(const void *left, const void *right) {
  const dsm_mark *a = left, *b = right;
  if (a->version != b->version) return a->version < b->version ? -1 : 1;
  return (a->key_hash > b->key_hash) - (a->key_hash < b->key_hash);
}

void dsm_marks_sort(dsm_mark *marks, uint64_t count) {
  qsort(marks, count, sizeof *marks, compare);
}

static bool marked(const dsm_reload *reload, const dsm_record *record, uint64_t hash) {
  dsm_mark wanted = {record->version, hash};
  if (reload->gone_count &&
      bsearch(&wanted, reload->gone, reload->gone_count, sizeof wanted, compare))
    return false;
  return !reload->marks ||
         bsearch(&wanted, reload->marks, reload->mark_count, sizeof wanted, compare) != NULL;
}

dsm_status dsm_reload_cache_open(dsm_call *call, uint32_t region, uint32_t replicas, bool evictable,
                                 int64_t shift, dsm_reload_cache *out) {
  DSM_TRY(dsm_cache_open(call, region, replicas, evictable ? DSM_CACHE_YIELDS : 0, &out->cache));
  dsm_cache_set_shift(call->space, &out->cache, shift);
  out->evictable = evictable;
  return DSM_OK;
}

static dsm_status put_lost(dsm_call *call, dsm_reload *reload, const dsm_key *key,
                           const dsm_value *value) {
  bool stored;
  /* Already lost when the checkpoint was taken. */
  if (value->codec == DSM_CODEC_LOST) return DSM_OK;
  DSM_TRY(dsm_put_lost(call, key, value, reload->replicas[key->region], &stored));
  if (stored) dsm_fetch_add_relaxed_u64(&dsm_space_repair_counts(call->space)->objects_filled, 1);
  reload->objects += stored;
  reload->value_bytes += stored ? value->length : 0;
  return DSM_OK;
}

static dsm_status put_absent(dsm_call *call, dsm_reload *reload, const dsm_key *key,
                             const dsm_value *value) {
  uint64_t version;
  if (value->codec == DSM_CODEC_LOST) return DSM_OK;
  dsm_condition absent = {reload->replicas[key->region], 0};
  dsm_status status = dsm_put(call, key, value, absent, &version);
  reload->objects += status == DSM_OK;
  return status == DSM_VERSION_CONFLICT ? DSM_OK : status;
}

/* Sets *out to the record's key. Returns DSM_NOT_FOUND if the record is not to be restored. */
static dsm_status check_record(dsm_call *call, const dsm_reload *reload, const dsm_record *record,
                               const uint8_t *key, dsm_key *out) {
  if (reload->replicas[record->region] == 0)
    return dsm_fail(call, DSM_CORRUPT, "a checkpoint record refers to an unknown region", -1,
                    reload->stripe, record->region, record->version);
  if (reload->replicas[record->region] == DSM_RELOAD_SKIPPED) return DSM_NOT_FOUND;
  if (record->version == 0 || record->version >= DSM_SEAL_VALUE_MASK / 2 ||
      (record->key_kind & DSM_KEY_KINDS) < DSM_KEY_TEXT ||
      (record->key_kind & DSM_KEY_KINDS) > DSM_KEY_OTHER)
    return dsm_fail(call, DSM_CORRUPT, "a checkpoint record has an invalid header", -1,
                    reload->stripe, record->version, record->key_kind);
  *out = (dsm_key){
      key, record->key_bytes, record->key_kind, record->region,
      dsm_key_hash(call->space, key, record->key_bytes, record->key_kind, record->region)};
  uint32_t stripe = dsm_key_stripe(call->space, out->hash);
  if (stripe != reload->stripe)
    return dsm_fail(call, DSM_CORRUPT, "a checkpoint record belongs to another stripe", -1,
                    reload->stripe, stripe, record->version);
  return marked(reload, record, out->hash) ? DSM_OK : DSM_NOT_FOUND;
}

static dsm_status load_record(dsm_loader *loader, const dsm_record *record, const uint8_t *key,
                              const uint8_t *value) {
  dsm_call *call = loader->bulk.call;
  dsm_reload *reload = loader->reload;
  dsm_key encoded;
  dsm_status status = check_record(call, reload, record, key, &encoded);
  if (status != DSM_OK) return status == DSM_NOT_FOUND ? DSM_OK : status;
  dsm_part part = {value, record->value_bytes};
  dsm_value wanted = {&part, reload->source ? 0 : 1, record->codec, record->value_bytes};
  if (reload->lost_only) return put_lost(call, reload, &encoded, &wanted);
  if (reload->absent_only) return put_absent(call, reload, &encoded, &wanted);
  return dsm_loader_put(loader, &encoded, &wanted, record->version);
}

dsm_status dsm_reload_object(dsm_call *call, dsm_reload *reload, const dsm_record *record,
                             const uint8_t *key, const uint8_t *value) {
  dsm_loader loader = dsm_loader_make(call, reload);
  return dsm_loader_finish(&loader, load_record(&loader, record, key, value));
}

static dsm_status load_records(dsm_loader *loader, const uint8_t *payload, uint64_t bytes,
                               dsm_load_need need) {
  dsm_record record;
  const uint8_t *key, *value;
  uint64_t at = 0;
  dsm_status status = DSM_OK;
  while (status == DSM_OK && dsm_record_next(payload, bytes, true, &at, &record, &key, &value))
    if (dsm_loader_need(loader, &record, value) == need)
      status = load_record(loader, &record, key, value);
  return dsm_loader_finish(loader, status);
}

dsm_status dsm_reload_objects(dsm_call *call, dsm_reload *reload, const uint8_t *payload,
                              uint64_t bytes) {
  dsm_loader loader = dsm_loader_make(call, reload);
  dsm_record record;
  const uint8_t *key, *value;
  uint64_t at = 0, optional = 0, keys[DSM_REPLICAS_MAX] = {0};
  while (dsm_record_next(payload, bytes, true, &at, &record, &key, &value)) {
    dsm_load_need need = dsm_loader_need(&loader, &record, value);
    uint32_t replicas = need == DSM_LOAD_NEVER ? 0 : reload->replicas[record.region];
    optional += need == DSM_LOAD_OPTIONAL;
    for (uint32_t i = 0; i < replicas && i < DSM_REPLICAS_MAX; i++) keys[i]++;
  }
  if (at > bytes)
    return dsm_fail(call, DSM_CORRUPT, "a checkpoint record is truncated", -1, reload->stripe,
                    bytes, 0);
  if (!reload->lost_only && !reload->absent_only) DSM_TRY(dsm_loader_presize(&loader, keys));
  DSM_TRY(load_records(&loader, payload, bytes, DSM_LOAD_REQUIRED));
  /* These get slabs of their own, so that dropping them later frees whole pages. */
  return optional ? load_records(&loader, payload, bytes, DSM_LOAD_OPTIONAL) : DSM_OK;
}

dsm_status dsm_reload_gen(dsm_call *call, uint32_t stripe, uint64_t gen) {
  dsm_route route;
  DSM_TRY(dsm_stripe_take(call, stripe, &route));
  dsm_log log = dsm_stripe_log(call, stripe);
  for (uint32_t i = route.count; i-- > 0;) {
    const dsm_atomic_u64 *word = &dsm_space_stripe_copy(call->space, route.nodes[i], stripe)->gen;
    if (dsm_log_get_sealed(&log, route.nodes[i] + 1u, word) < gen)
      dsm_log_set_sealed(&log, route.nodes[i] + 1u, word, gen);
  }
  dsm_status status = log.count ? dsm_log_commit(&log) : log.status;
  dsm_stripe_drop(call, stripe, &route);
  return status;
}

dsm_status dsm_reload_losses(dsm_call *call, uint32_t stripe, uint64_t count) {
  dsm_route route;
  DSM_TRY(dsm_stripe_take(call, stripe, &route));
  dsm_losses_set(call->space, stripe, count);
  dsm_fetch_add_relaxed_u64(&dsm_space_repair_counts(call->space)->objects_lost, count ? count : 1);
  dsm_stripe_drop(call, stripe, &route);
  return DSM_OK;
}
