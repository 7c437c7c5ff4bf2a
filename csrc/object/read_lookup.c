/* Looks up a key at one replica. */
#include "read_lookup.h"

#include "../base/crash.h"
#include "../stripe/route.h"

typedef enum probe {
  PROBE_HIT,
  PROBE_MISS,
  PROBE_CHANGED, /* the data was inconsistent: validate, then retry or report */
} probe;

/* Compares one candidate slot with the key. Nothing read here is trusted before validation. */
static probe candidate(const dsm_space *space, const dsm_key *key, uint64_t slot, dsm_read *out) {
  uint64_t offset = dsm_slot_offset(slot);
  if (DSM_UNLIKELY(!dsm_offset_fits(space, offset))) return PROBE_CHANGED;
  const dsm_object_shm *object = dsm_object_at(space, out->node, offset);
  __builtin_prefetch((const uint8_t *)object + DSM_LINE_BYTES); /* the value's cache line */
  dsm_header_read(object, &out->header);
  if (DSM_UNLIKELY(out->header.version == 0 || !dsm_object_fits(space, offset, &out->header)))
    return PROBE_CHANGED;
  out->offset = offset;
  bool same =
      out->header.key_bytes == key->length && dsm_key_same_kind(out->header.key_kind, key->kind) &&
      out->header.region == key->region &&
      dsm_copy_compare((const uint8_t *)object + out->header.key_offset, key->bytes, key->length) ==
          0;
  if (DSM_LIKELY(same)) return PROBE_HIT;
  /* Two keys may share a tag, but a key that does not match the slot's tag is corruption. */
  uint64_t hash = dsm_object_key(space, out->node, offset, &out->header).hash;
  return dsm_slot_tagged(slot, hash) ? PROBE_MISS : PROBE_CHANGED;
}

/* True if the slot cannot refer to an object, and is therefore corrupt. */
static bool leftover(const dsm_space *space, uint64_t slot) {
  return slot != DSM_SLOT_TOMBSTONE && !dsm_offset_fits(space, dsm_slot_offset(slot));
}

/* Checks that another key's slot on the probe path refers to that key's object. */
static bool other_slot_is_valid(const dsm_space *space, unsigned node, uint64_t slot) {
  dsm_header header;
  uint64_t offset = dsm_slot_offset(slot);
  if (slot == DSM_SLOT_TOMBSTONE) return true;
  return dsm_object_live(space, node, offset, &header) &&
         dsm_slot_tagged(slot, dsm_object_key(space, node, offset, &header).hash);
}

/* With `alone`, no backup can confirm a miss, so the slots on the probe path are verified. */
static probe probe_table(const dsm_space *space, const dsm_key *key, const dsm_table *table,
                         bool alone, dsm_read *out) {
  uint32_t at = dsm_slot_home(key->hash, table->capacity);
  bool odd = false;
  for (uint32_t step = 0; step < table->capacity; step++) {
    uint64_t slot = dsm_load_acquire_u64(&table->slots[at]);
    if (slot == DSM_SLOT_EMPTY) break;
    if (dsm_slot_tagged(slot, key->hash)) {
      probe result = candidate(space, key, slot, out);
      if (result != PROBE_MISS) return result;
    } else {
      odd |= leftover(space, slot) || (alone && !other_slot_is_valid(space, out->node, slot));
    }
    if (++at == table->capacity) at = 0;
  }
  return odd ? PROBE_CHANGED : PROBE_MISS;
}

/* The caller allocates the length in the header, so a long value's header is verified first. A
 * short value's header is verified together with the value. */
static bool length_is_valid(const dsm_read *read) {
  if (DSM_LIKELY(read->header.value_bytes < DSM_LAZY_BYTES_MIN)) return true;
  return read->header.flags & DSM_OBJECT_LAZY && dsm_read_header_valid(read, 0);
}

dsm_status dsm_read_lookup_at_node(dsm_call *call, const dsm_key *key, bool alone, dsm_read *out) {
  const dsm_space *space = call->space;
  DSM_CRASH_POINT("read.routed"); /* tests change the data here */
  out->copy = dsm_space_stripe_copy(space, out->node, out->stripe);
  out->gen_word = dsm_load_acquire_u64(&out->copy->gen);
  out->offset = 0;
  dsm_table table;
  probe result = PROBE_CHANGED;
  if (DSM_LIKELY(dsm_table_decode(space, out->node, out->stripe,
                                  dsm_load_acquire_u64(&out->copy->table), &table)))
    result = table.slots ? probe_table(space, key, &table, alone, out) : PROBE_MISS;
  if (DSM_UNLIKELY(!dsm_read_valid(space, out))) return DSM_RETRY;
  if (DSM_LIKELY(result == PROBE_HIT && length_is_valid(out))) return DSM_OK;
  if (result == PROBE_MISS) return DSM_NOT_FOUND;
  return dsm_fail(call, DSM_CORRUPT, "a slot or the hash table of the stripe is corrupt",
                  (int)out->node, out->stripe, out->gen_word, out->offset);
}

dsm_status dsm_read_lookup(dsm_call *call, const dsm_key *key, uint32_t replica, dsm_read *out) {
  dsm_route route;
  out->epoch = dsm_space_epoch(call->space);
  out->route_word = dsm_load_acquire_u64(dsm_space_route(call->space, out->stripe));
  if (!dsm_route_unseal(call->space, out->route_word, out->stripe, &route)) {
    DSM_TRY(dsm_route_read(call, out->stripe, &route));
    return DSM_RETRY;
  }
  if (replica >= route.count) return DSM_RETRY;
  out->node = route.nodes[replica];
  return dsm_read_lookup_at_node(call, key, false, out);
}
