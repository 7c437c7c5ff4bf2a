/* The steps that repair an array. */
#include "array_repair.h"

#include <string.h>

#include "../base/crash.h"
#include "array_directory.h"
#include "array_phase.h"
#include "page_diff.h"

#define CHUNK_BYTES (4u << 20)

typedef struct repair {
  dsm_call *call;
  dsm_array old, new;
  uint64_t bytes;      /* of each file */
  uint32_t fresh;      /* bit per copy that gets a new file */
  uint32_t source;     /* the copy of `old` that supplies the elements */
  bool can_lock_tiles; /* the old primary's words can be read, so tiles can be held */
  dsm_array_block block;
  dsm_array_repaired *done;
} repair;

/* Counts the corrupt sequence numbers. *zero is the number of those that are zero. */
static uint64_t sequences_invalid(const dsm_array *array, uint64_t *zero) {
  uint64_t unsound = 0;
  *zero = 0;
  for (uint64_t tile = 0; tile < array->geometry.tile_count; tile++) {
    bool ok;
    uint64_t raw = dsm_load_relaxed_u64(&dsm_array_tile(array, tile)->sequence);
    dsm_unseal(raw, dsm_array_tile_salt(array, tile), &ok);
    unsound += !ok;
    *zero += raw == 0;
  }
  return unsound;
}

bool dsm_array_words_valid(const dsm_array *array) {
  uint64_t zero;
  bool hold = sequences_invalid(array, &zero) == 0;
  for (uint64_t tile = 0; tile < array->geometry.tile_count; tile++)
    hold &= dsm_array_holder(array, tile) <= DSM_ARRAY_SESSIONS;
  return hold;
}

/* Rewrites the header. Unknown fields outside the checksum get their safe values. */
static void repair_header(const repair *self) {
  const dsm_array *array = &self->old;
  dsm_array_header_shm *header = dsm_array_header(array, 0);
  if (header->magic != DSM_ARRAY_MAGIC) dsm_array_raw(array);
  dsm_store_relaxed_u32(&header->sessions_high, DSM_ARRAY_SESSIONS);
  memcpy(header + 1, dsm_array_description(array), array->geometry.description_bytes);
  header->layout_version = DSM_LAYOUT_VERSION;
  header->copy = 0;
  header->geometry = array->geometry;
  header->check = dsm_array_header_check(header, 0);
  DSM_CRASH_POINT("repair.header");
  dsm_store_release_u64((dsm_atomic_u64 *)(void *)header, DSM_ARRAY_MAGIC);
  self->done->copies++;
}

/* Marks the primary as untrusted, so that no process publishes from it. A truncated file is
 * regrown. Returns DSM_OS if a local failure prevents this. */
static dsm_status distrust_primary(repair *self) {
  char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
  dsm_os_segment *segment = &self->old.segments[0], part = {.handle = -1};
  dsm_array_segment_name(name, self->call->space, self->old.number, 0);
  dsm_status status = segment->base ? DSM_OK : dsm_os_segment_open(name, &part);
  if (status == DSM_OS) return status;
  if (part.base) dsm_store_seq_cst_u64((dsm_atomic_u64 *)(void *)part.base, DSM_ARRAY_DOUBTED);
  dsm_os_segment_close(&part);
  if (segment->base)
    dsm_store_seq_cst_u64((dsm_atomic_u64 *)(void *)segment->base, DSM_ARRAY_DOUBTED);
  self->old.lost |= 1;
  DSM_CRASH_POINT("repair.doubted");
  if (!segment->base && dsm_os_segment_regrow(name, self->bytes) == DSM_OK)
    status = dsm_os_segment_open(name, segment);
  if (segment->base && segment->bytes != self->bytes) dsm_os_segment_close(segment);
  return status == DSM_OS ? status : DSM_OK;
}

/* Determines whether the primary is usable, or at least its words. */
static dsm_status check_primary(repair *self) {
  dsm_array *array = &self->old;
  bool there = array->segments[0].base != NULL;
  uint64_t zero = 0, unsound = there ? sequences_invalid(array, &zero) : 1;
  bool lost = array->lost & 1;
  if (lost && unsound == 0 && dsm_array_header(array, 0)->magic != DSM_ARRAY_DOUBTED) {
    repair_header(self);
    array->lost &= ~1u;
  } else if (lost || zero > 0 || (unsound > 2 && unsound > array->geometry.tile_count / 2)) {
    DSM_TRY(distrust_primary(self));
  }
  there = array->segments[0].base != NULL;
  self->can_lock_tiles = !(array->lost & 1) || (there && dsm_array_words_valid(array));
  return DSM_OK;
}

static dsm_status assess_copies(repair *self) {
  dsm_array *array = &self->old;
  DSM_TRY(check_primary(self));
  self->fresh = array->lost | array->unnamed;
  self->source = 0;
  while (self->source < array->geometry.replicas && !dsm_array_usable(array, self->source))
    self->source++;
  if (self->source < array->geometry.replicas) return DSM_OK;
  return dsm_fail(self->call, DSM_NO_REPLICAS, "all replicas of the array are lost", -1, -1,
                  array->number, array->geometry.replicas);
}

/* With the tiles held: restarts corrupt sequence numbers above all others. */
static void repair_sequences(const repair *self) {
  const dsm_array *array = &self->old;
  if (!self->can_lock_tiles || dsm_array_words_valid(array)) return;
  uint64_t sequence = (dsm_array_sequence_max(array) + 1) | 1;
  for (uint64_t tile = 0; tile < array->geometry.tile_count; tile++) {
    bool ok;
    dsm_array_sequence(array, tile, &ok);
    if (ok) continue;
    dsm_store_seq_cst_u64(&dsm_array_tile(array, tile)->sequence,
                          dsm_seal(sequence, dsm_array_tile_salt(array, tile)));
    self->done->copies++;
  }
}

static uint8_t *elements(const repair *self, uint32_t copy) {
  bool fresh = self->fresh >> copy & 1;
  return dsm_array_data(fresh ? &self->new : &self->old, copy);
}

/* Whether the copy must be filled from the source. */
static bool filled(const repair *self, uint32_t copy) {
  return copy < self->old.geometry.replicas &&
         ((self->fresh >> copy & 1) || (self->source > 0 && copy != self->source));
}

static dsm_status make_files(repair *self) {
  dsm_array *new = &self->new;
  for (uint32_t copy = 0; copy < self->old.geometry.copies; copy++) {
    char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
    dsm_array_segment_name(name, self->call->space, new->number, copy);
    if (!(self->fresh >> copy & 1)) {
      dsm_status status = dsm_os_segment_link(&self->old.segments[copy], name);
      /* The file was unlinked since the check, so restart. */
      if (status == DSM_NO_CLUSTER) return DSM_RETRY;
      DSM_TRY(status);
      DSM_CRASH_POINT("repair.linked");
      continue;
    }
    DSM_TRY(dsm_array_create_copy(self->call, new, copy, dsm_array_description(&self->old)));
  }
  if (self->fresh & 1) dsm_array_fill_words(new);
  return DSM_OK;
}

static void fill(repair *self, uint32_t copies) {
  uint64_t end = self->old.geometry.data_bytes;
  for (uint32_t copy = 0; copy < self->old.geometry.copies; copy++)
    for (uint64_t at = 0, next; (copies >> copy & 1) && filled(self, copy) && at < end; at = next) {
      next = end - at > CHUNK_BYTES ? at + CHUNK_BYTES : end;
      self->done->bytes +=
          DSM_PAGE_BYTES * dsm_page_diff_copy(elements(self, copy) + at,
                                              dsm_array_data(&self->old, self->source) + at,
                                              next - at);
      DSM_CRASH_POINT("repair.filled");
    }
}

/* Returns a copy with no interrupted publication of these bytes, or else the source. */
static uint32_t unmarked(const repair *self, uint64_t low, uint64_t high) {
  const dsm_array *old = &self->old;
  for (uint32_t copy = 1; copy < old->geometry.replicas; copy++) {
    bool clean = dsm_array_usable(old, copy);
    for (uint32_t session = 0; clean && session < DSM_ARRAY_SESSIONS; session++) {
      uint64_t from, to;
      clean = !dsm_array_marked(old, copy, session, &from, &to) || to <= low || from >= high;
    }
    if (clean) return copy;
  }
  return self->source;
}

/* If the primary is lost, an interrupted publication leaves a partial block in one backup. Copies
 * are written one at a time, so any other backup has the complete old or new block. Without another
 * backup, the tiles are torn. */
static void repair_blocks(const repair *self) {
  const dsm_array *old = &self->old;
  uint64_t low, high;
  for (uint32_t session = 0; self->source > 0 && session < DSM_ARRAY_SESSIONS; session++) {
    if (!dsm_array_marked(old, self->source, session, &low, &high)) continue;
    uint32_t from = unmarked(self, low, high);
    uint32_t pid = dsm_load_relaxed_u32(&dsm_array_mark(old, self->source, session)->pid);
    uint64_t first = low / old->geometry.tile_bytes, last = (high - 1) / old->geometry.tile_bytes;
    for (uint64_t tile = first; from == self->source && tile <= last; tile++)
      dsm_store_relaxed_u32(&dsm_array_tile(&self->new, tile)->torn, pid ? pid : UINT32_MAX);
    if (from == self->source) continue; /* the mark stays until the torn tiles are published */
    dsm_page_diff_copy(dsm_array_data(old, self->source) + low, dsm_array_data(old, from) + low,
                       high - low);
    dsm_store_release_u64(&dsm_array_mark(old, self->source, session)->state, 0);
    DSM_CRASH_POINT("repair.block");
  }
}

/* Clears the marks after publishing, because the new primary now reflects them. */
static void clear_marks(const repair *self) {
  const dsm_array *old = &self->old;
  for (uint32_t copy = 1; self->source > 0 && copy < old->geometry.replicas; copy++)
    for (uint32_t i = 0; dsm_array_usable(old, copy) && i < DSM_ARRAY_SESSIONS; i++)
      if (dsm_load_relaxed_u64(&dsm_array_mark(old, copy, i)->state) != 0)
        dsm_store_release_u64(&dsm_array_mark(old, copy, i)->state, 0);
}

/* Transfers the old primary's words to the new one. A sequence number never decreases, so no
 * version repeats. */
static void transfer_words(const repair *self) {
  const dsm_array *old = &self->old, *new = &self->new;
  bool keeps_image = !(self->fresh & 2);
  for (uint64_t tile = 0; tile < old->geometry.tile_count; tile++) {
    bool ok;
    const dsm_array_tile_shm *from = dsm_array_tile(old, tile);
    dsm_array_tile_shm *to = dsm_array_tile(self->fresh & 1 ? new : old, tile);
    if (old->geometry.replicas == 1)
      dsm_store_relaxed_u32(&to->imaged, keeps_image ? dsm_load_relaxed_u32(&from->imaged) : 0);
    if (!(self->fresh & 1)) continue;
    uint64_t salt = dsm_array_tile_salt(old, tile);
    uint64_t sequence = dsm_unseal(dsm_load_relaxed_u64(&from->sequence), salt, &ok);
    dsm_store_relaxed_u64(&to->sequence, dsm_seal((sequence | 1) + 1, salt));
    dsm_store_relaxed_u32(&to->torn, dsm_load_relaxed_u32(&from->torn));
  }
  if ((self->fresh & 1) && !(old->lost & 1) && dsm_array_is_raw(old)) dsm_array_raw(new);
}

static dsm_status compare(const repair *self) {
  const dsm_array *old = &self->old;
  /* A process may be writing in place, so the copies cannot be compared. */
  if (self->source == 0 && dsm_array_is_raw(old)) return DSM_OK;
  for (uint32_t copy = 0; copy < old->geometry.copies; copy++)
    if (filled(self, copy) &&
        dsm_page_diff_count(elements(self, copy), dsm_array_data(old, self->source),
                            old->geometry.data_bytes) != 0)
      return dsm_fail(self->call, DSM_CORRUPT, "a new replica of the array differs from its source",
                      -1, -1, copy, self->source);
  return DSM_OK;
}

/* Releases locks that refer to no valid session. */
static void repair_locks(const repair *self) {
  for (uint64_t tile = 0; tile < self->old.geometry.tile_count; tile++) {
    dsm_atomic_u32 *lock = &dsm_array_tile(&self->old, tile)->lock;
    uint32_t word = dsm_load_acquire_u32(lock);
    if ((word & ~DSM_ARRAY_AWAITED) <= DSM_ARRAY_SESSIONS) continue;
    if (dsm_cas_acq_rel_u32(lock, &word, 0)) self->done->copies++;
    dsm_os_word_wake(lock, UINT32_MAX);
  }
}

static dsm_status hold(repair *self) {
  self->block = dsm_array_block_make(&self->old, 0, self->old.geometry.data_bytes);
  self->block.excludes_only = true;
  if (!self->can_lock_tiles) return DSM_OK;
  repair_locks(self);
  return dsm_array_write_begin(self->call, &self->old, &self->block);
}

/* Fills and compares the array under its new number. The tiles stay held until it is published. */
static dsm_status replace(repair *self) {
  if (self->fresh) {
    DSM_TRY(make_files(self));
    fill(self, self->fresh); /* the other copies may still have blocks that the source lacks */
  }
  if (!self->fresh && dsm_array_words_valid(&self->old)) return DSM_OK;
  DSM_TRY(hold(self));
  DSM_CRASH_POINT("repair.held");
  repair_sequences(self);
  if (!self->fresh) return DSM_OK;
  if (self->can_lock_tiles) transfer_words(self);
  repair_blocks(self);
  fill(self, UINT32_MAX);
  DSM_TRY(compare(self));
  DSM_CRASH_POINT("repair.compared");
  DSM_TRY(dsm_array_publish(self->call, self->old.entry, self->new.number));
  DSM_CRASH_POINT("repair.published");
  clear_marks(self);
  self->done->copies += (uint32_t)__builtin_popcount(self->fresh);
  return DSM_OK;
}

static bool running(const dsm_space *space) {
  return dsm_load_acquire_u32(&dsm_space_control(space)->state) == DSM_STATE_RUNNING;
}

dsm_status dsm_array_repair(dsm_call *call, uint32_t entry, uint64_t number,
                            dsm_array_repaired *done) {
  repair self = {.call = call, .done = done};
  *done = (dsm_array_repaired){0};
  self.block.session = DSM_ARRAY_NO_SESSION;
  uint64_t next;
  DSM_TRY(dsm_array_reserve(call, entry, number, &next));
  DSM_CRASH_POINT("repair.reserved");
  dsm_status status = dsm_array_inspect(call, entry, number, &self.old);
  if (status == DSM_OK) {
    self.new = (dsm_array){.geometry = self.old.geometry, .number = next, .entry = entry};
    for (uint32_t i = 0; i < DSM_ARRAY_COPIES_MAX; i++) self.new.segments[i].handle = -1;
    dsm_array_lay_out(&self.new, &self.bytes);
    status = assess_copies(&self);
    if (status == DSM_OK) status = replace(&self);
  }
  if (status == DSM_NO_REPLICAS) dsm_array_note_lost(call->space, entry, number);
  if (status == DSM_OK) dsm_array_note_repaired(call->space, done->copies);
  dsm_fault fault = call->fault;
  /* Keep trying, because an incomplete entry blocks others until this process exits. */
  while (dsm_array_complete(call, entry) == DSM_LOCK_TIMEOUT && running(call->space)) continue;
  call->fault = fault;
  dsm_array_cancel(&self.old, &self.block);
  dsm_array_close(&self.old);
  dsm_array_close(&self.new);
  return status;
}

bool dsm_array_named(const dsm_space *space, uint64_t number, uint32_t copies, uint64_t bytes) {
  bool named = true;
  for (uint32_t copy = 0; copy < copies && named; copy++) {
    char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
    dsm_array_segment_name(name, space, number, copy);
    uint64_t found;
    named = dsm_os_segment_size(name, &found) == DSM_OK && found == bytes;
  }
  return named;
}
