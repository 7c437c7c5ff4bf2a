/* The image, publish, restore and release steps, and the recovery that is built from them. */
#include "array_phase.h"

#include "../base/crash.h"
#include "../base/sizes.h"
#include "../mem/backing.h"
#include "array_directory.h"
#include "array_notifier.h"
#include "page_diff.h"

#define STATE_SERIAL_SHIFT 4
#define STATE_SERIAL_MASK (DSM_SEAL_VALUE_MASK >> STATE_SERIAL_SHIFT)

dsm_array_phase dsm_array_phase_read(const dsm_array *array, uint32_t session, uint64_t *state) {
  bool ok;
  *state = dsm_load_acquire_u64(&dsm_array_session(array, session)->state);
  uint64_t value = dsm_unseal(*state, dsm_array_session_salt(array, session), &ok);
  dsm_array_phase phase = (dsm_array_phase)(value & ((1u << STATE_SERIAL_SHIFT) - 1));
  return ok && phase < DSM_ARRAY_PHASES ? phase : DSM_ARRAY_PHASES;
}

static void state_store(const dsm_array *array, uint32_t session, uint64_t serial,
                        dsm_array_phase phase) {
  uint64_t value = (serial & STATE_SERIAL_MASK) << STATE_SERIAL_SHIFT | phase;
  dsm_store_seq_cst_u64(&dsm_array_session(array, session)->state,
                        dsm_seal(value, dsm_array_session_salt(array, session)));
  dsm_fence_release(); /* a snapshot that sees a later store to the elements sees this phase */
}

static uint64_t serial_of(const dsm_array *array, uint32_t session) {
  bool ok;
  uint64_t raw = dsm_load_relaxed_u64(&dsm_array_session(array, session)->state);
  return dsm_unseal(raw, dsm_array_session_salt(array, session), &ok) >> STATE_SERIAL_SHIFT;
}

void dsm_array_phase_next(const dsm_array *array, uint32_t session) {
  state_store(array, session, serial_of(array, session) + 1, DSM_ARRAY_CLAIMED);
}

void dsm_array_phase_set(const dsm_array *array, uint32_t session, dsm_array_phase phase) {
  state_store(array, session, serial_of(array, session), phase);
}

void dsm_array_session_wake(const dsm_array *array, uint32_t session) {
  dsm_array_session_shm *words = dsm_array_session(array, session);
  if (!dsm_load_seq_cst_u32(&words->awaited)) return;
  dsm_store_seq_cst_u32(&words->awaited, 0);
  dsm_os_word_wake((const dsm_atomic_u32 *)(const void *)&words->state, UINT32_MAX);
}

bool dsm_array_is_partial(const dsm_array *array, uint64_t low, uint64_t high) {
  uint64_t tile_bytes = array->geometry.tile_bytes;
  return low % tile_bytes != 0 || (high != array->geometry.data_bytes && high % tile_bytes != 0);
}

bool dsm_array_claims(const dsm_array *array, uint32_t session, uint64_t low, uint64_t high,
                      dsm_array_claim *out) {
  const dsm_array_session_shm *words = dsm_array_session(array, session);
  if (dsm_load_acquire_u64(&words->owner) == 0) return false;
  out->phase = dsm_array_phase_read(array, session, &out->state);
  if (out->phase < DSM_ARRAY_READING) return false;
  out->low = dsm_load_acquire_u64(&words->low);
  out->high = dsm_load_acquire_u64(&words->high);
  if (out->high <= low || out->low >= high || out->high > array->geometry.data_bytes) return false;
  return out->phase == DSM_ARRAY_READING || dsm_array_is_partial(array, out->low, out->high);
}

static bool is_partial_writer(const dsm_array *array, uint32_t session) {
  dsm_array_claim own;
  return dsm_array_claims(array, session, 0, UINT64_MAX, &own) && own.phase != DSM_ARRAY_READING;
}

/* Adds one of two steps to a sequence number. Partial writers do so without the tile's lock. */
static bool sequence_add(const dsm_array *array, uint64_t tile, uint64_t if_even, uint64_t if_odd) {
  dsm_atomic_u64 *word = &dsm_array_tile(array, tile)->sequence;
  uint64_t salt = dsm_array_tile_salt(array, tile), raw = dsm_load_relaxed_u64(word), sequence;
  do {
    bool ok;
    sequence = dsm_unseal(raw, salt, &ok);
    if (!ok) return false;
    sequence += sequence & 1 ? if_odd : if_even;
  } while (!dsm_cas_acq_rel_u64(word, &raw, dsm_seal(sequence & DSM_SEAL_VALUE_MASK, salt)));
  return true;
}

bool dsm_array_sequence_advance(const dsm_array *array, uint64_t tile, bool held) {
  return held ? sequence_add(array, tile, 1, 2) : sequence_add(array, tile, 0, 1);
}

uint64_t dsm_array_sequence_max(const dsm_array *array) {
  uint64_t greatest = 0;
  for (uint64_t tile = 0; tile < array->geometry.tile_count; tile++) {
    bool ok;
    uint64_t sequence = dsm_array_sequence(array, tile, &ok);
    if (sequence > greatest) greatest = sequence;
  }
  return greatest;
}

dsm_status dsm_array_check_torn(dsm_call *call, const dsm_array *array, uint64_t first,
                                uint64_t last) {
  for (uint64_t tile = first; tile <= last; tile++) {
    uint32_t torn = dsm_load_acquire_u32(&dsm_array_tile(array, tile)->torn);
    if (torn) return dsm_fail(call, DSM_TORN, "the tile is torn", -1, -1, tile, torn);
  }
  return DSM_OK;
}

/* Backs the tiles' undo image, for an array without backups. */
static dsm_status populate_image(dsm_call *call, const dsm_array *array,
                                 const dsm_array_block *block) {
  const dsm_array_geometry_shm *geometry = &array->geometry;
  for (uint64_t tile = block->first; tile <= block->last; tile++) {
    uint64_t end = tile;
    while (end <= block->last && !dsm_load_relaxed_u32(&dsm_array_tile(array, end)->imaged)) end++;
    if (end == tile) continue;
    uint64_t offset = tile * geometry->tile_bytes;
    uint64_t bytes = dsm_min(end * geometry->tile_bytes, geometry->data_bytes) - offset;
    if (bytes >= dsm_os_huge_page_bytes())
      dsm_backing_prefault(call->space, &array->segments[1], array->data + offset, bytes);
    dsm_status status = dsm_backing_acquire(call, &array->segments[1], array->data + offset, bytes);
    DSM_TRY(dsm_fail_if_full(call, status, "no space for the undo image of a tile", -1, bytes));
    DSM_CRASH_POINT("array.image_backed");
    for (; tile < end; tile++) dsm_store_release_u32(&dsm_array_tile(array, tile)->imaged, 1);
  }
  return DSM_OK;
}

/* Backups equal the primary as long as all writes use sessions. If the array may be written outside
 * sessions, or if copy 1 is only an undo image, the image is updated before the first store. */
dsm_status dsm_array_image(dsm_call *call, const dsm_array *array, const dsm_array_block *block) {
  const dsm_array_geometry_shm *geometry = &array->geometry;
  bool only_image = geometry->replicas == 1;
  if (geometry->undo && only_image) DSM_TRY(populate_image(call, array, block));
  if (geometry->undo && (only_image || dsm_array_is_raw(array))) {
    dsm_array_phase_set(array, block->session, DSM_ARRAY_IMAGING);
    DSM_CRASH_POINT("array.imaging");
    dsm_array_copy_out(array, block->low, block->high);
  }
  DSM_CRASH_POINT("array.imaged");
  dsm_array_phase_set(array, block->session, DSM_ARRAY_WRITING);
  DSM_CRASH_POINT("array.writing");
  return DSM_OK;
}

uint64_t dsm_array_copy_out(const dsm_array *array, uint64_t low, uint64_t high) {
  uint64_t pages = 0;
  if (!dsm_array_trusted(array)) return 0;
  for (uint32_t copy = 1; copy < array->geometry.copies; copy++)
    if (dsm_array_usable(array, copy))
      pages += dsm_page_diff_copy(dsm_array_data(array, copy) + low, dsm_array_data(array, 0) + low,
                                  high - low);
  return pages;
}

static void mark(const dsm_array *array, uint32_t copy, uint32_t session) {
  const dsm_array_session_shm *words = dsm_array_session(array, session);
  dsm_array_session_shm *to = dsm_array_mark(array, copy, session);
  dsm_store_relaxed_u64(&to->low, dsm_load_relaxed_u64(&words->low));
  dsm_store_relaxed_u64(&to->high, dsm_load_relaxed_u64(&words->high));
  dsm_store_relaxed_u32(&to->pid, dsm_load_relaxed_u32(&words->pid));
  dsm_store_seq_cst_u64(&to->state,
                        dsm_seal(DSM_ARRAY_PUBLISHING, dsm_array_session_salt(array, session)));
  dsm_fence_release(); /* a repair that sees a part of the block in this copy sees the mark */
}

bool dsm_array_marked(const dsm_array *array, uint32_t copy, uint32_t session, uint64_t *low,
                      uint64_t *high) {
  const dsm_array_session_shm *from = dsm_array_mark(array, copy, session);
  uint64_t state = dsm_seal(DSM_ARRAY_PUBLISHING, dsm_array_session_salt(array, session));
  if (dsm_load_acquire_u64(&from->state) != state) return false;
  *low = dsm_load_relaxed_u64(&from->low);
  *high = dsm_load_relaxed_u64(&from->high);
  return *low < *high && *high <= array->geometry.data_bytes;
}

uint64_t dsm_array_publish_out(const dsm_array *array, uint32_t session) {
  const dsm_array_session_shm *words = dsm_array_session(array, session);
  uint64_t low = dsm_load_relaxed_u64(&words->low), high = dsm_load_relaxed_u64(&words->high);
  uint64_t pages = 0;
  for (uint32_t copy = 1; copy < array->geometry.replicas; copy++) {
    if (!dsm_array_usable(array, copy) || !dsm_array_trusted(array)) continue;
    mark(array, copy, session);
    DSM_CRASH_POINT("array.marked");
    pages += dsm_page_diff_copy(dsm_array_data(array, copy) + low, dsm_array_data(array, 0) + low,
                                high - low);
    dsm_store_release_u64(&dsm_array_mark(array, copy, session)->state, 0);
    DSM_CRASH_POINT("array.unmarked");
  }
  return pages;
}

void dsm_array_replicate(const dsm_array *array) {
  if (array->geometry.replicas > 1) dsm_array_copy_out(array, 0, array->geometry.data_bytes);
}

bool dsm_array_copy_back(const dsm_array *array, uint64_t low, uint64_t high) {
  uint32_t image = dsm_array_image_copy(array);
  if (image == 0) return false;
  dsm_page_diff_copy(dsm_array_data(array, 0) + low, dsm_array_data(array, image) + low,
                     high - low);
  return true;
}

void dsm_array_unlock(const dsm_array *array, uint64_t tile) {
  dsm_atomic_u32 *lock = &dsm_array_tile(array, tile)->lock;
  if (dsm_exchange_acq_rel_u32(lock, 0) & DSM_ARRAY_AWAITED) dsm_os_word_wake(lock, 1);
}

static void release_tiles(const dsm_array *array, uint32_t session, uint64_t first, uint64_t last) {
  bool is_partial = is_partial_writer(array, session);
  for (uint64_t tile = first; tile <= last; tile++) {
    if (is_partial) {
      sequence_add(array, tile, 2, 2);
      DSM_CRASH_POINT("tile.advanced");
    }
    if (dsm_array_holder(array, tile) != session + 1) continue;
    dsm_array_sequence_advance(array, tile, false);
    DSM_CRASH_POINT("tile.released");
    dsm_array_unlock(array, tile);
  }
}

static void free_session(const dsm_array *array, uint32_t session) {
  dsm_array_phase_set(array, session, DSM_ARRAY_FREE);
  DSM_CRASH_POINT("session.freed");
  dsm_array_session_wake(array, session);
  dsm_store_release_u64(&dsm_array_session(array, session)->owner, 0);
}

void dsm_array_release(const dsm_array *array, uint32_t session, uint64_t first, uint64_t last) {
  release_tiles(array, session, first, last);
  free_session(array, session);
}

static void clear_torn(const dsm_array *array, const dsm_array_block *block) {
  if (!block->accepts_torn) return;
  for (uint64_t tile = block->first; tile <= block->last; tile++)
    dsm_store_release_u32(&dsm_array_tile(array, tile)->torn, 0);
}

/* Without an undo image, the dead writer's partial changes cannot be undone. */
static void mark_torn(const dsm_array *array, uint32_t session, uint64_t first, uint64_t last) {
  uint32_t pid = dsm_load_relaxed_u32(&dsm_array_session(array, session)->pid);
  bool is_partial = is_partial_writer(array, session);
  for (uint64_t tile = first; tile <= last; tile++) {
    if (!is_partial && dsm_array_holder(array, tile) != session + 1) continue;
    dsm_store_release_u32(&dsm_array_tile(array, tile)->torn, pid ? pid : UINT32_MAX);
    DSM_CRASH_POINT("array.torn");
  }
}

/* The primary may have been corrupted or replaced while the block was open. Its contents must then
 * not reach the copies, and the writer gets an error. */
static bool may_publish(const dsm_call *call, const dsm_array *array,
                        const dsm_array_block *block) {
  uint64_t state;
  return dsm_array_trusted(array) && dsm_array_is_current(call->space, array) &&
         dsm_array_phase_read(array, block->session, &state) == DSM_ARRAY_WRITING &&
         dsm_load_relaxed_u64(&dsm_array_session(array, block->session)->owner) == block->owner;
}

static dsm_status refuse(dsm_call *call, const dsm_array *array, dsm_array_block *block) {
  dsm_array_cancel(array, block);
  return dsm_fail(call, DSM_CORRUPT,
                  "the array's primary replica was corrupted while a block was open", -1, -1,
                  array->number, 0);
}

dsm_status dsm_array_write_publish(dsm_call *call, const dsm_array *array, dsm_array_block *block,
                                   uint64_t *pages) {
  *pages = 0;
  if (block->session == DSM_ARRAY_NO_SESSION) return DSM_OK;
  if (!may_publish(call, array, block)) return refuse(call, array, block);
  if (array->geometry.replicas > 1) {
    dsm_array_phase_set(array, block->session, DSM_ARRAY_PUBLISHING);
    DSM_CRASH_POINT("array.publishing");
    *pages = dsm_array_publish_out(array, block->session);
    if (!dsm_array_trusted(array)) return refuse(call, array, block);
  }
  DSM_CRASH_POINT("array.copied");
  clear_torn(array, block);
  dsm_array_phase_set(array, block->session, DSM_ARRAY_DONE);
  DSM_CRASH_POINT("array.done");
  release_tiles(array, block->session, block->first, block->last);
  dsm_array_notifiers_post(call->space, array->entry);
  free_session(array, block->session);
  block->session = DSM_ARRAY_NO_SESSION;
  return DSM_OK;
}

dsm_status dsm_array_write_restore(dsm_call *call, const dsm_array *array, dsm_array_block *block) {
  if (block->session == DSM_ARRAY_NO_SESSION) return DSM_OK;
  if (!may_publish(call, array, block)) return refuse(call, array, block);
  dsm_array_phase_set(array, block->session, DSM_ARRAY_RESTORING);
  DSM_CRASH_POINT("array.restoring");
  bool restored = dsm_array_copy_back(array, block->low, block->high);
  if (restored)
    clear_torn(array, block);
  else
    mark_torn(array, block->session, block->first, block->last);
  dsm_array_phase_set(array, block->session, DSM_ARRAY_DONE);
  DSM_CRASH_POINT("array.restored");
  dsm_array_cancel(array, block);
  return restored ? DSM_OK
                  : dsm_fail(call, DSM_TORN, "the block has no undo image to restore", -1, -1,
                             block->first, 0);
}

static dsm_status finish(dsm_call *call, const dsm_array *array, uint32_t session) {
  const dsm_array_session_shm *words = dsm_array_session(array, session);
  const dsm_array_geometry_shm *geometry = &array->geometry;
  uint64_t state;
  dsm_array_phase phase = dsm_array_phase_read(array, session, &state);
  uint64_t first = dsm_load_relaxed_u64(&words->first), last = dsm_load_relaxed_u64(&words->last);
  uint64_t low = dsm_load_relaxed_u64(&words->low), high = dsm_load_relaxed_u64(&words->high);
  /* FREE: killed before it started or after it ended. Its words may be the previous owner's. */
  if (phase == DSM_ARRAY_FREE) last = (first = 1) - 1;
  bool sound = phase == DSM_ARRAY_FREE || (last < geometry->tile_count && first <= last &&
                                           low <= high && high <= geometry->data_bytes);
  if (phase == DSM_ARRAY_PHASES || !sound)
    return dsm_fail(call, DSM_CORRUPT, "the state of an open array block is corrupt", -1, -1,
                    session, state);
  bool writing = phase == DSM_ARRAY_WRITING || phase == DSM_ARRAY_RESTORING;
  bool restorable = geometry->undo || phase == DSM_ARRAY_RESTORING;
  bool intact = !writing || (restorable && dsm_array_copy_back(array, low, high));
  if (phase == DSM_ARRAY_IMAGING) dsm_array_copy_out(array, low, high);
  if (phase == DSM_ARRAY_PUBLISHING) dsm_array_publish_out(array, session);
  /* The copies have only part of an untrusted primary's publication, and the rest is unknown. */
  if (phase == DSM_ARRAY_PUBLISHING && !dsm_array_trusted(array)) intact = false;
  if (!intact) mark_torn(array, session, first, last);
  DSM_CRASH_POINT("array.recovered");
  /* If this recovery is killed, the next must not copy to or from tiles that have a new holder. */
  if (phase >= DSM_ARRAY_IMAGING) dsm_array_phase_set(array, session, DSM_ARRAY_DONE);
  release_tiles(array, session, first, last);
  if (phase == DSM_ARRAY_PUBLISHING || phase == DSM_ARRAY_DONE)
    dsm_array_notifiers_post(call->space, array->entry);
  free_session(array, session);
  return DSM_OK;
}

dsm_status dsm_array_replay(dsm_call *call, const dsm_array *array, uint32_t session) {
  dsm_os_process process;
  dsm_atomic_u64 *owner = &dsm_array_session(array, session)->owner;
  uint64_t seen = dsm_load_acquire_u64(owner);
  if (seen == 0 || dsm_array_alive(call->space, seen, &process)) return DSM_OK;
  if (!dsm_cas_acq_rel_u64(owner, &seen, dsm_array_self(call->space))) return DSM_OK;
  DSM_CRASH_POINT("session.inherited");
  if (dsm_array_is_current(call->space, array)) return finish(call, array, session);
  /* The array was repaired after it was mapped here, so these copies are outdated. No repair was
   * possible while a dead process held tiles, so it is safe to leave this session to others. */
  uint64_t mine = dsm_array_self(call->space);
  dsm_cas_acq_rel_u64(owner, &mine, seen);
  return DSM_RETRY;
}

dsm_status dsm_array_replay_all(dsm_call *call, const dsm_array *array) {
  dsm_status first = DSM_OK;
  for (uint32_t i = 0; i < dsm_array_sessions(array); i++) {
    dsm_status status = dsm_array_replay(call, array, i);
    if (first == DSM_OK) first = status;
  }
  return first;
}

dsm_status dsm_array_release_dead(dsm_call *call) {
  uint32_t entries = dsm_array_entries(call->space);
  if (entries == 0) return DSM_OK;
  dsm_status first = dsm_array_clean_up_dead(call);
  for (uint32_t i = 0; i < entries; i++) {
    uint64_t segment_number = dsm_array_current(call->space, i);
    dsm_array array;
    dsm_array_notifiers_sweep(call, i);
    /* An array that is removed meanwhile, or cannot be mapped, needs no recovery. */
    if (!segment_number || dsm_array_inspect(call, i, segment_number, &array) != DSM_OK) continue;
    dsm_status status = dsm_array_usable(&array, 0) ? dsm_array_replay_all(call, &array) : DSM_OK;
    if (first == DSM_OK) first = status;
    dsm_array_close(&array);
  }
  return first;
}

uint32_t dsm_array_sessions(const dsm_array *array) {
  uint32_t high = dsm_load_acquire_u32(&dsm_array_header(array, 0)->sessions_high);
  return high < DSM_ARRAY_SESSIONS ? high : DSM_ARRAY_SESSIONS;
}

void dsm_array_cancel(const dsm_array *array, dsm_array_block *block) {
  if (block->session == DSM_ARRAY_NO_SESSION) return;
  dsm_array_release(array, block->session, block->first, block->last);
  block->session = DSM_ARRAY_NO_SESSION;
}
