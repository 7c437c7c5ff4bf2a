/* The contents of the small cluster, and the scenarios that change it. */
#include "world.h"

#include <stdio.h>
#include <string.h>

#include "../../csrc/array/array_directory.h"
#include "../../csrc/checkpoint/scan.h"
#include "../../csrc/object/overwrite.h"
#include "../../csrc/object/read.h"
#include "../../csrc/stripe/table.h"
#include "snapshot.h"

/* A stripe's first table grows at the sixth key, and the largest one in a slab at the 52nd. */
const scenario scenarios[] = {
    {"put new", true, 3, 64, 0, CHANGE_PUT, 3, 64, ABSENT, NARROW, NO_EVENT},
    {"put first", true, 0, 64, 0, CHANGE_PUT, 0, 64, ABSENT, NARROW, TABLE_CREATED},
    {"overwrite, same class", true, 3, 64, 0, CHANGE_PUT, 1, 64, NARROW, NARROW, NO_EVENT},
    {"overwrite in a batch", true, 3, 64, 0, CHANGE_BATCH, 1, 90, NARROW, NARROW, NO_EVENT},
    {"overwrite, other class", true, 3, 64, 0, CHANGE_PUT, 1, 700, NARROW, WIDE, SLAB_CREATED},
    {"put new, table grows", true, 5, 64, 0, CHANGE_PUT, 5, 64, ABSENT, NARROW, TABLE_GROWN},
    {"put new, table becomes a run", false, 51, 16, 0, CHANGE_PUT, 51, 16, ABSENT, NARROW,
     TABLE_TO_RUN},
    {"put new, new wide slab", false, 3, 1100, 0, CHANGE_PUT, 3, 3000, ABSENT, WIDE, SLAB_CREATED},
    {"overwrite in a wide slab", false, 3, 1100, 0, CHANGE_PUT, 2, 1100, WIDE, WIDE, NO_EVENT},
    {"delete, wide slab is released", false, 3, 1100, 0, CHANGE_DELETE, 0, 0, WIDE, ABSENT,
     SLAB_RELEASED},
    {"put new of pages", false, 2, 64, 0, CHANGE_PUT, 2, 9000, ABSENT, PAGES, NO_EVENT},
    {"overwrite of pages", false, 2, 64, 9000, CHANGE_PUT, 2, 9000, PAGES, PAGES, NO_EVENT},
    {"overwrite, pages to small", false, 2, 64, 9000, CHANGE_PUT, 2, 64, PAGES, NARROW, NO_EVENT},
    {"delete", true, 3, 64, 0, CHANGE_DELETE, 1, 0, NARROW, ABSENT, NO_EVENT},
    {"delete last key", true, 1, 64, 0, CHANGE_DELETE, 0, 0, NARROW, ABSENT, TABLE_EMPTIED},
    {"delete of pages", false, 2, 64, 9000, CHANGE_DELETE, 2, 0, PAGES, ABSENT, NO_EVENT},
    {"add", false, 2, 64, 8, CHANGE_ADD, 2, 8, NARROW, NARROW, NO_EVENT},
    {"add to an absent key", false, 2, 64, 0, CHANGE_ADD, 2, 8, ABSENT, NARROW, NO_EVENT},
    {"overwrite in a snapshot", false, 3, 64, 0, CHANGE_IN_SNAPSHOT, 1, 64, NARROW, NARROW,
     NO_EVENT},
};
const unsigned scenario_count = sizeof scenarios / sizeof *scenarios;

dsm_key world_key(const world *self, const dsm_space *space, uint32_t index) {
  const char *bytes = self->keys[index];
  uint32_t length = (uint32_t)strlen(bytes);
  return (dsm_key){bytes, length, DSM_KEY_TEXT, (uint16_t)self->region,
                   dsm_key_hash(space, bytes, length, DSM_KEY_TEXT, (uint16_t)self->region)};
}

void world_value(uint32_t index, const item *item, uint8_t *out) {
  if (item->counter) {
    memcpy(out, &item->tag, sizeof item->tag);
    return;
  }
  uint64_t state = (uint64_t)item->tag * 0x9E3779B97F4A7C15u + index;
  for (uint32_t i = 0; i < item->length; i++) {
    state = state * 6364136223846793005u + 1442695040888963407u;
    out[i] = (uint8_t)(state >> 56);
  }
}

/* The bytes of the next value to put. They are prepared once, outside the stepped code. */
const uint8_t *world_value_ready(uint32_t index, const item *it) {
  static uint8_t bytes[WORLD_VALUE_BYTES_MAX];
  static item created;
  static uint32_t created_index;
  if (!created.present || created_index != index || memcmp(&created, it, sizeof created) != 0) {
    world_value(index, it, bytes);
    memcpy(&created, it, sizeof created);
    created_index = index;
  }
  return bytes;
}

static dsm_status put(const world *self, dsm_call *call, uint32_t index, const item *item) {
  uint64_t version;
  dsm_key key = world_key(self, call->space, index);
  dsm_part part = {world_value_ready(index, item), item->length};
  dsm_value value = {&part, 1, item->counter ? DSM_CODEC_INT64 : 7, item->length};
  return dsm_put(call, &key, &value, (dsm_condition){self->replicas, DSM_ANY_VERSION}, &version);
}

/* Fails if the put needs the general path. */
static dsm_status put_in_batch(const world *self, dsm_call *call, const change *change) {
  dsm_key key = world_key(self, call->space, change->target);
  dsm_part part = {world_value_ready(change->target, &change->after), change->after.length};
  dsm_value value = {&part, 1, 7, part.length};
  dsm_ahead ahead;
  dsm_ahead_heads(&ahead, call->space, key.hash);
  dsm_ahead_slots(&ahead, call->space);
  dsm_ahead_slabs(&ahead, call->space, part.length);
  return dsm_batch_overwrite(call->space, &ahead, &key, &value, self->replicas) ? DSM_OK
                                                                                : DSM_RETRY;
}

static bool matches_record(const world *self, uint32_t index, const dsm_record *record,
                           const uint8_t *key, const uint8_t *value) {
  uint8_t wanted[WORLD_VALUE_BYTES_MAX];
  const item *it = &self->items[index];
  if (!it->present || memcmp(key, self->keys[index], record->key_bytes) != 0) return false;
  world_value(index, it, wanted);
  return record->value_bytes == it->length && memcmp(value, wanted, it->length) == 0;
}

/* Whether the frames hold the present keys with their values, each once. */
static bool matches_frames(const world *self, const dsm_frames *frames) {
  bool found[WORLD_KEYS_MAX] = {0};
  for (uint64_t offset = 0; offset < frames->used;) {
    const dsm_frame *frame = (const void *)(frames->bytes + offset);
    const uint8_t *key, *value;
    dsm_record record;
    for (uint64_t at = 0; dsm_record_next((const void *)(frame + 1), frame->bytes, true, &at,
                                          &record, &key, &value);) {
      uint32_t index = 0;
      while (index < self->key_count && !matches_record(self, index, &record, key, value)) index++;
      if (index == self->key_count || found[index]) return false;
      found[index] = true;
    }
    offset += dsm_frame_bytes_padded(frame->bytes);
  }
  for (uint32_t i = 0; i < self->key_count; i++)
    if (found[i] != self->items[i].present) return false;
  return true;
}

dsm_status world_snapshot(const world *self, dsm_call *call, const change *meanwhile) {
  static _Alignas(DSM_FRAME_ALIGN) uint8_t buffer[2 * DSM_CHECKPOINT_SCAN_BUFFER_MIN];
  static dsm_checkpoint_scan scan;
  dsm_frames frames = {.bytes = buffer, .capacity = sizeof buffer, .file = 1};
  uint64_t number, gens[call->space->stripe_count];
  bool done = false;
  DSM_TRY(dsm_snapshot_begin_region(call, (uint16_t)self->region, &number));
  DSM_TRY(dsm_snapshot_open(call, number, dsm_array_directory_sum(call->space)));
  dsm_checkpoint_scan_init_region(call->space, &scan, number, (uint16_t)self->region, NULL, gens);
  if (meanwhile) DSM_TRY(put(self, call, meanwhile->target, &meanwhile->after));
  DSM_TRY(dsm_checkpoint_scan_fill(call, &scan, &frames, &done));
  bool is_valid = done && !dsm_snapshot_invalid(call->space, number);
  dsm_checkpoint_scan_drop(call->space, &scan);
  dsm_snapshot_end(call, done);
  return is_valid && matches_frames(self, &frames) ? DSM_OK : DSM_CORRUPT;
}

dsm_status world_change(const world *self, dsm_call *call, const change *change) {
  dsm_key key = world_key(self, call->space, change->target);
  dsm_condition condition = {self->replicas, DSM_ANY_VERSION};
  uint64_t version;
  int64_t result,
      before = self->items[change->target].present ? self->items[change->target].tag : 0;
  if (change->kind == CHANGE_PUT) return put(self, call, change->target, &change->after);
  if (change->kind == CHANGE_BATCH) return put_in_batch(self, call, change);
  if (change->kind == CHANGE_IN_SNAPSHOT) return world_snapshot(self, call, change);
  if (change->kind == CHANGE_DELETE) return dsm_delete(call, &key, condition, &version);
  return dsm_add(call, &key, change->after.tag - before, self->replicas, &result, &version);
}

static void choose_keys(world *self, const dsm_space *space) {
  self->stripe = space->stripe_count - 1;
  for (unsigned number = 0; self->key_count < WORLD_KEYS_MAX; number++) {
    snprintf(self->keys[self->key_count], sizeof self->keys[0], "key:%06u", number);
    dsm_key key = world_key(self, space, self->key_count);
    if (dsm_key_stripe(space, key.hash) == self->stripe) self->key_count++;
  }
}

void world_build(world *self, dsm_call *call, uint32_t replicas, const scenario *plan,
                 change *out) {
  dsm_region_settings settings = {.replicas = replicas, .allow_pickle = 1}, actual;
  *self = (world){.replicas = replicas};
  dsm_status status = dsm_region_open(call, "world", 5, &settings, true, &self->region, &actual);
  choose_keys(self, call->space);
  for (uint32_t i = 0; i < plan->present && status == DSM_OK; i++) {
    self->items[i] = (item){true, false, plan->length, 1};
    status = put(self, call, i, &self->items[i]);
  }
  if (plan->also && status == DSM_OK) {
    bool counter = plan->kind == CHANGE_ADD;
    self->items[plan->present] = (item){true, counter, plan->also, 41};
    status = put(self, call, plan->present, &self->items[plan->present]);
  }
  if (status != DSM_OK) give_up("%s: %s %s", plan->name, dsm_status_name(status), call->fault.what);
  *out = (change){.kind = plan->kind, .target = plan->target};
  if (plan->kind != CHANGE_DELETE)
    out->after = (item){true, plan->kind == CHANGE_ADD, plan->target_length,
                        self->items[plan->target].tag + 1};
}

dsm_status world_read(const world *self, dsm_call *call, uint32_t index, const item *candidates,
                      unsigned candidate_count, int *which) {
  uint8_t found[WORLD_VALUE_BYTES_MAX], wanted[WORLD_VALUE_BYTES_MAX];
  dsm_key key = world_key(self, call->space, index);
  dsm_read read;
  *which = -1;
  dsm_status status = dsm_read_begin(call, &key, &read);
  bool present = status == DSM_OK;
  if (present && read.header.value_bytes > sizeof found) return DSM_CORRUPT;
  if (present) status = dsm_read_copy(call, &read, found);
  if (status != DSM_OK && status != DSM_NOT_FOUND) return status;
  for (unsigned i = 0; i < candidate_count; i++) {
    const item *it = &candidates[i];
    if (it->present != present) continue;
    world_value(index, it, wanted);
    if (!present || (read.header.value_bytes == it->length &&
                     read.header.codec == (it->counter ? DSM_CODEC_INT64 : 7) &&
                     memcmp(found, wanted, it->length) == 0))
      *which = (int)i;
  }
  return DSM_OK;
}

typedef struct run_counter {
  const uint8_t *base;
  uint64_t target_page;
  survey found;
} run_counter;

static void count_run(void *context, uint64_t page, const dsm_run *run) {
  run_counter *self = context;
  placement kind = PAGES;
  if (run->kind == DSM_RUN_SLAB) {
    const dsm_slab_shm *slab = (const void *)(self->base + page * DSM_ARENA_PAGE_BYTES);
    kind = dsm_load_relaxed_u64(&slab->shape) >> 31 & 1 ? WIDE : NARROW;
  }
  self->found.wide_slabs += kind == WIDE;
  self->found.table_runs += run->kind == DSM_RUN_TABLE;
  if (self->target_page - page < run->pages) self->found.target = kind;
}

survey world_survey(const world *self, dsm_call *call, uint32_t target) {
  dsm_key key = world_key(self, call->space, target);
  dsm_table table;
  dsm_found found;
  if (dsm_table_read(call, 0, self->stripe, &table) != DSM_OK ||
      dsm_table_probe(call, 0, self->stripe, &table, &key, &found) != DSM_OK)
    give_up("cannot read the table: %s", call->fault.what);
  run_counter counter = {.base = call->space->nodes[0].base,
                         .target_page = found.offset / DSM_ARENA_PAGE_BYTES,
                         .found.table_slots = table.slots ? table.capacity : 0};
  for (uint32_t i = 0; i < counter.found.table_slots; i++)
    counter.found.keys += dsm_load_relaxed_u64(&table.slots[i]) > DSM_SLOT_TOMBSTONE;
  if (dsm_arena_valid(call, 0, count_run, &counter) != DSM_OK) give_up("arena is not valid");
  return counter.found;
}

static event find_event(const survey *before, const survey *after) {
  if (after->keys == 0) return TABLE_EMPTIED;
  if (after->table_runs > before->table_runs) return TABLE_TO_RUN;
  if (after->table_slots > before->table_slots)
    return before->table_slots ? TABLE_GROWN : TABLE_CREATED;
  if (after->wide_slabs == before->wide_slabs) return NO_EVENT;
  return after->wide_slabs > before->wide_slabs ? SLAB_CREATED : SLAB_RELEASED;
}

bool scenario_reached(const scenario *plan, const survey *before, const survey *after) {
  return before->target == plan->from && after->target == plan->to &&
         find_event(before, after) == plan->event;
}
