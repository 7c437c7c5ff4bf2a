/* Verifies objects and copies them into a frame. */
#include "scan_slice.h"

#include <stdlib.h>

#include "../mem/pin.h"
#include "../mem/region_record.h"
#include "../stripe/stripe.h"
#include "../stripe/summary.h"
#include "../object/scan.h"
#include "../object/stripe_lock.h"

/* Slots are contiguous but objects are scattered, so page walks dominate the cost of a cold object.
 * The headers of many objects are therefore prefetched together, which overlaps their walks. Each
 * whole object is prefetched shortly before its turn. */
#define AHEAD_HEADERS 16u
#define AHEAD_OBJECTS 2u
#define AHEAD_BYTES 2048u /* per object; the hardware prefetcher handles the rest */

static bool needs_marks(const dsm_checkpoint_scan *scan) {
  return scan->incremental || scan->histories;
}

dsm_status dsm_scan_reserve_marks(dsm_call *call, dsm_checkpoint_scan *scan) {
  if (!needs_marks(scan) || scan->mark_capacity - scan->mark_count >= DSM_CHECKPOINT_SCAN_SLOTS)
    return DSM_OK;
  uint64_t capacity = scan->mark_capacity ? scan->mark_capacity * 2 : 4 * DSM_CHECKPOINT_SCAN_SLOTS;
  dsm_mark *larger = realloc(scan->marks, capacity * sizeof *larger);
  if (!larger)
    return dsm_fail(call, DSM_OS, "no memory for the checkpoint's list of keys", -1, scan->stripe,
                    capacity, 0);
  scan->marks = larger;
  scan->mark_capacity = capacity;
  return DSM_OK;
}

dsm_status dsm_slice_open(dsm_frames *frames, dsm_slice *out) {
  *out = (dsm_slice){.payload = dsm_frame_payload(frames, DSM_FRAME_BYTES_MAX)};
  return out->payload ? DSM_OK : DSM_USAGE;
}

void dsm_slice_seal(dsm_frames *frames, dsm_checkpoint_scan *scan, const dsm_slice *slice) {
  if (slice->used == 0) return;
  dsm_frame frame = {
      .kind = DSM_FRAME_OBJECTS, .bytes = (uint32_t)slice->used, .subject = scan->stripe};
  dsm_frame_seal(frames, &frame);
  scan->objects += slice->objects;
}

void dsm_scan_put_head(uint8_t *target, const dsm_record *record, const uint8_t *key) {
  uint64_t padded = dsm_padded(record->key_bytes);
  memcpy(target, record, sizeof *record);
  if (padded) memset(target + sizeof *record + padded - 8, 0, 8);
  dsm_copy_out(target + sizeof *record, key, record->key_bytes);
}

/* An object to write, either from a table or from the pre-images. */
typedef struct source {
  dsm_header header;
  uint64_t key_hash;
  const uint8_t *key, *value;
  uint64_t checksum; /* hash of a LAZY value, 0: not known */
  const dsm_atomic_u64 *checksum_word;
} source;

static dsm_record record_of(const dsm_header *header) {
  return (dsm_record){.version = header->version,
                      .value_bytes = header->value_bytes,
                      .key_bytes = header->key_bytes,
                      .region = header->region,
                      .key_kind = header->key_kind,
                      .codec = header->codec};
}

static bool sound(const source *object, const uint8_t *value) {
  return dsm_object_sound(&object->header, object->key_hash, value) &&
         (object->checksum == 0 ||
          object->checksum == dsm_value_hash(value, object->header.value_bytes));
}

/* Bytes of the object's record in a payload. */
static uint64_t record_bytes(const dsm_header *header) {
  return sizeof(dsm_record) + dsm_padded(header->key_bytes) + dsm_padded(header->value_bytes);
}

/* Copies the object into the slice, which must have space. False if the copy fails its checksum. */
static bool append(dsm_checkpoint_scan *scan, dsm_slice *slice, const source *object) {
  const dsm_header *header = &object->header;
  dsm_record record = record_of(header);
  uint8_t *target = slice->payload + slice->used;
  uint8_t *value = target + sizeof record + dsm_padded(record.key_bytes);
  uint64_t padded = dsm_padded(record.value_bytes);
  dsm_scan_put_head(target, &record, object->key);
  if (padded) memset(value + padded - 8, 0, 8);
  dsm_copy_out(value, object->value, record.value_bytes);
  if (!sound(object, value)) return false;
  slice->used += record_bytes(header);
  slice->objects++;
  scan->value_bytes += record.value_bytes;
  return true;
}

static bool lacks_prefix(const dsm_checkpoint_scan *scan, const source *object) {
  dsm_key key = {object->key, object->header.key_bytes, object->header.key_kind, 0, 0};
  return scan->prefix && !dsm_key_has_prefix(&key, scan->prefix);
}

static bool is_large(const dsm_header *header) {
  return header->flags & DSM_OBJECT_ALIGNED && header->value_bytes > DSM_PREIMAGE_COPY_BYTES_MAX;
}

static void begin_large(dsm_checkpoint_scan *scan, const source *object, uint32_t pin) {
  dsm_scan_value *large = &scan->large;
  dsm_copy_out(large->key, object->key, object->header.key_bytes);
  large->active = true;
  large->pin = pin;
  large->record = record_of(&object->header);
  large->done = 0;
  large->value = object->value;
  large->checksum = object->header.flags & DSM_OBJECT_LAZY ? object->checksum_word : NULL;
}

static source source_at(const dsm_space *space, unsigned node, uint64_t slot,
                        const dsm_header *header, const dsm_key *key) {
  dsm_object_shm *object = dsm_object_at(space, node, dsm_slot_offset(slot));
  bool lazy = header->flags & DSM_OBJECT_LAZY;
  return (source){.header = *header,
                  .key_hash = key->hash,
                  .key = key->bytes,
                  .value = (const uint8_t *)object + header->value_offset,
                  .checksum = lazy ? dsm_load_relaxed_u64(dsm_object_value_hash(object)) : 0,
                  .checksum_word = dsm_object_value_hash(object)};
}

/* Finds a valid backup of the object that a slot of the primary should refer to. It searches by the
 * slot's tag, because any part of the primary's object may be corrupt. */
static dsm_status salvage(dsm_call *call, uint32_t stripe, const dsm_route *route, uint64_t slot,
                          uint64_t gen, unsigned *node, uint64_t *found) {
  dsm_fault fault = call->fault;
  for (uint32_t i = 1; i < route->count; i++) {
    dsm_table table;
    if (dsm_table_read(call, route->nodes[i], stripe, &table) != DSM_OK) continue;
    for (uint32_t at = 0; table.slots && at < table.capacity; at++) {
      dsm_header header;
      dsm_key key;
      *found = dsm_load_relaxed_u64(&table.slots[at]);
      *node = route->nodes[i];
      if (*found <= DSM_SLOT_TOMBSTONE || *found >> 36 != slot >> 36 ||
          dsm_slot_object(call, *node, stripe, *found, &header, &key) != DSM_OK ||
          header.version > gen)
        continue;
      source object = source_at(call->space, *node, *found, &header, &key);
      if (sound(&object, object.value)) return DSM_OK;
    }
  }
  call->fault = fault;
  return DSM_CORRUPT;
}

static void mark(dsm_checkpoint_scan *scan, uint64_t version, uint64_t key_hash) {
  if (needs_marks(scan)) scan->marks[scan->mark_count++] = (dsm_mark){version, key_hash};
}

/* Writes or pins one object. Sets *full if it does not fit and is left for the next slice. */
static dsm_status write_object(dsm_call *call, dsm_checkpoint_scan *scan, dsm_slice *slice,
                               unsigned node, uint64_t slot, bool *full) {
  dsm_header header;
  dsm_key key;
  DSM_TRY(dsm_slot_object(call, node, scan->stripe, slot, &header, &key));
  if (header.version > scan->gen || scan->hidden[header.region]) return DSM_OK;
  source object = source_at(call->space, node, slot, &header, &key);
  if (lacks_prefix(scan, &object)) return DSM_OK;
  const char *what = "checksum mismatch in the object";
  if (header.version <= scan->after) {
    mark(scan, header.version, key.hash);
    return DSM_OK;
  }
  if (!is_large(&header)) {
    if (header.value_bytes > DSM_PREIMAGE_COPY_BYTES_MAX)
      return dsm_fail(call, DSM_CORRUPT, what, (int)node, scan->stripe, slot, header.version);
    *full = slice->used + record_bytes(&header) > DSM_FRAME_BYTES_MAX;
    if (*full) return DSM_OK;
    if (!append(scan, slice, &object))
      return dsm_fail(call, DSM_CORRUPT, what, (int)node, scan->stripe, slot, header.version);
  } else {
    object.checksum = 0; /* verify the value later, once it is pinned and the lock released */
    if (!sound(&object, NULL))
      return dsm_fail(call, DSM_CORRUPT, what, (int)node, scan->stripe, slot, header.version);
    uint32_t pin = dsm_pin_claim(call->space, node, dsm_slot_offset(slot) / DSM_ARENA_PAGE_BYTES);
    if (pin == DSM_PIN_NONE)
      return dsm_fail(call, DSM_TOO_MANY, "pinned values per process", -1, scan->stripe,
                      call->space->layout.pin_max, 0);
    begin_large(scan, &object, pin);
    scan->large.node = node;
    scan->large.slot = slot;
  }
  mark(scan, header.version, key.hash);
  return DSM_OK;
}

/* The replica whose table is read: the first that holds every region and whose words verify. */
static dsm_status find_table(dsm_call *call, dsm_checkpoint_scan *scan, const dsm_route *route,
                             unsigned *node, dsm_table *table) {
  uint32_t fewest = DSM_REPLICAS_MAX;
  uint64_t regions;
  DSM_TRY(dsm_region_count(call, &regions));
  for (uint32_t i = 0; i < regions; i++) {
    const dsm_region_shm *region = dsm_space_region(call->space, i);
    if (region->name_bytes && !scan->hidden[i] && region->replicas < fewest)
      fewest = region->replicas;
  }
  dsm_status status = DSM_CORRUPT;
  for (uint32_t i = 0; i < route->count && (i == 0 || i < fewest) && status == DSM_CORRUPT; i++) {
    *node = route->nodes[i];
    status = dsm_table_read(call, *node, scan->stripe, table);
  }
  return status;
}

/* The unverified offset and length are used only for prefetching, which cannot fault. */
__attribute__((always_inline)) static inline void prefetch_object(const dsm_space *space,
                                                                  unsigned node, uint64_t slot) {
  if (!dsm_offset_fits(space, dsm_slot_offset(slot))) return;
  const dsm_object_shm *object = dsm_object_at(space, node, dsm_slot_offset(slot));
  dsm_header header;
  dsm_header_read(object, &header);
  uint64_t bytes = header.value_offset + header.value_bytes;
  if (bytes > AHEAD_BYTES) bytes = AHEAD_BYTES;
  for (uint64_t line = DSM_LINE_BYTES; line < bytes; line += DSM_LINE_BYTES)
    __builtin_prefetch((const uint8_t *)object + line);
}

static bool is_wanted(const dsm_checkpoint_scan *scan, uint64_t slot) {
  if (scan->tag) return dsm_slot_region_tag(slot) == scan->tag;
  return (slot != DSM_SLOT_EMPTY) & (slot != DSM_SLOT_TOMBSTONE);
}

/* Sets scan->tag for a stripe of which one region is wanted. False if the region has no keys. */
static bool choose_tag(const dsm_space *space, dsm_checkpoint_scan *scan, const dsm_table *table) {
  bool ok;
  uint64_t count = dsm_summary_count(dsm_summary_read(space, scan->region, scan->stripe, &ok));
  uint32_t tag = dsm_region_tag(scan->region), tagged = 0;
  if (ok && count == 0) return false;
  for (uint32_t at = 0; at < table->capacity; at++)
    tagged += dsm_slot_region_tag(dsm_load_relaxed_u64(&table->slots[at])) == tag;
  scan->tag = ok && tagged >= count ? tag : 0;
  return true;
}

/* The slots of one slice whose objects are read. */
typedef struct slot_list {
  uint32_t count, end; /* end: the position after the slice */
  uint32_t positions[DSM_CHECKPOINT_SCAN_SLOTS];
  uint64_t words[DSM_CHECKPOINT_SCAN_SLOTS];
} slot_list;

/* The loop has no branch that depends on a slot, because the empty ones are unpredictable. */
static void collect_slots(const dsm_checkpoint_scan *scan, const dsm_table *table, uint32_t end,
                          slot_list *out) {
  uint32_t at = scan->slot, count = 0;
  if (end > at + DSM_CHECKPOINT_SCAN_SLOTS) end = at + DSM_CHECKPOINT_SCAN_SLOTS;
  for (; at < end; at++) {
    out->positions[count] = at;
    out->words[count] = dsm_load_relaxed_u64(&table->slots[at]);
    count += is_wanted(scan, out->words[count]);
  }
  out->count = count;
  out->end = at;
}

static dsm_status write_slots(dsm_call *call, dsm_checkpoint_scan *scan, const dsm_route *route,
                              unsigned node, const slot_list *list, dsm_slice *slice) {
  const dsm_space *space = call->space;
  for (uint32_t i = 0; i < list->count && i < AHEAD_HEADERS; i++)
    dsm_prefetch_object(space, node, list->words[i]);
  for (uint32_t i = 0; i < list->count; i++) {
    uint64_t slot = list->words[i], other;
    unsigned place = node;
    bool full = false;
    if (i + AHEAD_HEADERS < list->count)
      dsm_prefetch_object(space, node, list->words[i + AHEAD_HEADERS]);
    if (i + AHEAD_OBJECTS < list->count)
      prefetch_object(space, node, list->words[i + AHEAD_OBJECTS]);
    scan->slot = list->positions[i];
    dsm_status status = write_object(call, scan, slice, node, slot, &full);
    if (DSM_UNLIKELY(status == DSM_CORRUPT)) {
      DSM_TRY(salvage(call, scan->stripe, route, slot, scan->gen, &place, &other));
      status = write_object(call, scan, slice, place, other, &full);
    }
    DSM_TRY(status);
    scan->slot += !full;
    if (full || scan->large.active || slice->used > DSM_CHECKPOINT_SCAN_BYTES) return DSM_OK;
  }
  scan->slot = list->end;
  return DSM_OK;
}

dsm_status dsm_slice_fill(dsm_call *call, dsm_checkpoint_scan *scan, const dsm_route *route,
                          dsm_slice *slice) {
  unsigned node;
  dsm_table table;
  DSM_TRY(find_table(call, scan, route, &node, &table));
  uint64_t word =
      dsm_load_relaxed_u64(&dsm_space_stripe_copy(call->space, node, scan->stripe)->table) ^
      (uint64_t)node << 56;
  if (scan->slot && word != scan->table_word) scan->slot = 0, scan->mark_count = 0;
  scan->table_word = word;
  uint32_t end = table.slots ? table.capacity : 0;
  if (scan->has_one_region && end && scan->slot == 0 && !choose_tag(call->space, scan, &table))
    end = 0;
  slot_list list;
  collect_slots(scan, &table, end, &list);
  DSM_TRY(write_slots(call, scan, route, node, &list, slice));
  scan->scanned = scan->slot >= end;
  return DSM_OK;
}

/* Describes a pre-image as a source. False if it is inconsistent. */
static bool saved_source(const dsm_space *space, const dsm_preimage_shm *saved, source *out) {
  dsm_header_decode(&out->header, saved->version, saved->shape, saved->binding);
  const dsm_header *header = &out->header;
  out->key = (const uint8_t *)(saved + 1);
  out->value = out->key + header->key_bytes;
  out->checksum = 0;
  out->checksum_word = NULL;
  uint64_t value_bytes = header->value_bytes;
  if (saved->pinned) {
    unsigned node = (unsigned)(saved->pinned >> 56) - 1;
    uint64_t offset = saved->pinned & ((1ull << 56) - 1);
    value_bytes = 0;
    if (node >= space->node_count || !dsm_space_present(space, node) ||
        !dsm_offset_fits(space, offset) || !dsm_object_fits(space, offset, header))
      return false;
    dsm_object_shm *object = dsm_object_at(space, node, offset);
    out->value = (const uint8_t *)object + header->value_offset;
    out->checksum_word = dsm_object_value_hash(object);
    if (dsm_load_relaxed_u64(&object->shape) != saved->shape ||
        dsm_load_relaxed_u64(&object->binding) != saved->binding)
      return false;
  }
  if (saved->bytes != header->key_bytes + value_bytes) return false;
  out->key_hash =
      dsm_key_hash(space, out->key, header->key_bytes, header->key_kind, header->region);
  return true;
}

dsm_status dsm_slice_preimage(dsm_call *call, dsm_checkpoint_scan *scan, dsm_slice *slice) {
  for (uint32_t visited = 0; scan->saved && visited < DSM_CHECKPOINT_SCAN_SLOTS; visited++) {
    const dsm_preimage_shm *saved;
    source object;
    DSM_TRY(dsm_preimage_read(call, scan->saved, scan->stripe, &saved));
    bool good = saved_source(call->space, saved, &object);
    bool is_omitted = good && (object.header.version <= scan->after || lacks_prefix(scan, &object));
    if (good && !is_omitted && (saved->pinned || is_large(&object.header))) {
      begin_large(scan, &object, DSM_PIN_NONE);
    } else if (good && !is_omitted) {
      if (slice->used + record_bytes(&object.header) > DSM_FRAME_BYTES_MAX) return DSM_OK;
      good = append(scan, slice, &object);
    }
    if (!good)
      return dsm_fail(call, DSM_CORRUPT, "an object saved for the checkpoint is corrupt", -1,
                      scan->stripe, scan->saved, saved->version);
    mark(scan, object.header.version, object.key_hash);
    scan->saved = saved->next;
    if (scan->large.active) return DSM_OK;
  }
  return DSM_OK;
}

/* Whether the pinned value matches its checksum. True if that is not computed yet. */
static bool value_is_valid(const dsm_scan_value *large) {
  const dsm_atomic_u64 *checksum = large->checksum;
  uint64_t expected = checksum ? dsm_load_acquire_u64(checksum) : 0;
  return expected == 0 || expected == dsm_value_hash(large->value, large->record.value_bytes);
}

dsm_status dsm_slice_value_verify(dsm_call *call, dsm_checkpoint_scan *scan) {
  dsm_scan_value *large = &scan->large;
  if (value_is_valid(large)) return DSM_OK;
  dsm_route route;
  dsm_header header;
  dsm_key key;
  uint64_t other = 0, slot = large->slot;
  unsigned node = large->node;
  bool ours = large->pin != DSM_PIN_NONE;
  dsm_fail(call, DSM_CORRUPT, "checksum mismatch in the value", (int)node, scan->stripe, slot,
           large->record.version);
  if (!ours) return DSM_CORRUPT;
  dsm_fault fault = call->fault;
  DSM_TRY(dsm_stripe_take(call, scan->stripe, &route));
  call->fault = fault;
  dsm_status status = salvage(call, scan->stripe, &route, slot, scan->gen, &node, &other);
  if (status == DSM_OK) status = dsm_slot_object(call, node, scan->stripe, other, &header, &key);
  uint32_t pin = DSM_PIN_NONE;
  if (status == DSM_OK && header.version == large->record.version)
    pin = dsm_pin_claim(call->space, node, dsm_slot_offset(other) / DSM_ARENA_PAGE_BYTES);
  dsm_stripe_drop(call, scan->stripe, &route);
  if (pin == DSM_PIN_NONE) return DSM_CORRUPT;
  dsm_pin_release(call->space, large->pin);
  source object = source_at(call->space, node, other, &header, &key);
  begin_large(scan, &object, pin);
  return DSM_OK;
}
