/* Claims a session, locks its tiles, waits for other sessions, and releases them. */
#include "array_session.h"

#include "../base/crash.h"
#include "../base/sizes.h"
#include "array_directory.h"
#include "array_phase.h"

#define SPIN_ROUNDS 400
#define PREFETCHED_BYTES 512u
/* A reader that waits for just one writer, maybe a stopped one, blocks no one. */
#define WRITERS_BEFORE_QUEUEING 1u

dsm_array_block dsm_array_block_make(const dsm_array *array, uint64_t low, uint64_t high) {
  dsm_array_block block = {.session = DSM_ARRAY_NO_SESSION, .low = low, .high = high, .first = 1};
  if (low >= high || high > array->geometry.data_bytes) return block;
  block.first = low / array->geometry.tile_bytes;
  block.last = (high - 1) / array->geometry.tile_bytes;
  return block;
}

static void raise_high(const dsm_array *array, uint32_t session) {
  dsm_atomic_u32 *word = &dsm_array_header(array, 0)->sessions_high;
  uint32_t high = dsm_load_relaxed_u32(word);
  while (high < session + 1 && !dsm_cas_acq_rel_u32(word, &high, session + 1)) continue;
}

static bool claim_free(const dsm_array *array, dsm_array_block *block, uint32_t pid) {
  for (uint32_t i = 0; i < DSM_ARRAY_SESSIONS; i++) {
    dsm_array_session_shm *session = dsm_array_session(array, i);
    uint64_t expected = 0;
    if (dsm_load_relaxed_u64(&session->owner) != 0 ||
        !dsm_cas_acq_rel_u64(&session->owner, &expected, block->owner))
      continue;
    DSM_CRASH_POINT("session.owned");
    raise_high(array, i);
    dsm_store_relaxed_u32(&session->pid, pid);
    dsm_store_relaxed_u64(&session->first, block->first);
    dsm_store_relaxed_u64(&session->last, block->last);
    dsm_store_release_u64(&session->low, block->low);
    dsm_store_release_u64(&session->high, block->high);
    dsm_array_phase_next(array, i);
    DSM_CRASH_POINT("session.claimed");
    block->session = i;
    return true;
  }
  return false;
}

static dsm_status claim(dsm_call *call, const dsm_array *array, dsm_array_block *block) {
  if (block->session != DSM_ARRAY_NO_SESSION) return DSM_OK;
  block->owner = dsm_array_self(call->space);
  block->taken = block->awaited_state = 0;
  block->is_queued = block->is_announced = false;
  uint32_t pid =
      dsm_load_relaxed_u32(&dsm_space_participant(call->space, call->space->participant)->pid);
  if (claim_free(array, block, pid)) return DSM_OK;
  DSM_TRY(dsm_array_replay_all(call, array));
  if (claim_free(array, block, pid)) return DSM_OK;
  return dsm_fail(call, DSM_TOO_MANY, "open blocks per array", -1, -1, DSM_ARRAY_SESSIONS, 0);
}

/* Fails with a timeout that names the holder. */
static dsm_status timed_out(dsm_call *call, const dsm_array *array, uint32_t holder,
                            const char *what, uint64_t tile) {
  dsm_os_process process;
  dsm_array_alive(call->space, dsm_load_acquire_u64(&dsm_array_session(array, holder)->owner),
                  &process);
  dsm_fail(call, DSM_LOCK_TIMEOUT, what, -1, -1, tile, call->wait_ms);
  call->fault.process = process;
  return DSM_LOCK_TIMEOUT;
}

static bool is_dead(const dsm_call *call, const dsm_array *array, uint32_t holder) {
  dsm_os_process process;
  uint64_t owner = dsm_load_acquire_u64(&dsm_array_session(array, holder)->owner);
  return owner != 0 && !dsm_array_alive(call->space, owner, &process);
}

/* The nanoseconds that a wait has left. *until is 0 before the first call, so that a block that
 * never waits does not read the clock. */
static uint64_t time_left(const dsm_call *call, uint64_t *until) {
  uint64_t now = dsm_os_monotonic_ns();
  if (*until == 0) *until = now + (uint64_t)call->wait_ms * 1000000u;
  return now < *until ? *until - now : 0;
}

/* The length of one sleep, given the remaining time (I-4). */
static uint32_t slice_us(uint64_t left_ns) {
  uint64_t left_us = left_ns / 1000 + 1;
  return left_us < DSM_LOCK_SLICE_MS * 1000 ? (uint32_t)left_us : DSM_LOCK_SLICE_MS * 1000;
}

/* Spins and then sleeps until the lock word differs from `word` or the deadline passes. Recovers a
 * dead holder. DSM_OK means check again. A release wakes one sleeper. If that one `takes` the lock,
 * its own release wakes the next. Otherwise it wakes the others here. */
static dsm_status await_tile(dsm_call *call, const dsm_array *array, uint64_t tile, uint32_t word,
                             uint64_t *until, bool takes) {
  dsm_atomic_u32 *lock = &dsm_array_tile(array, tile)->lock;
  uint32_t holder = (word & ~DSM_ARRAY_AWAITED) - 1;
  if (holder >= DSM_ARRAY_SESSIONS)
    return dsm_fail(call, DSM_CORRUPT, "a tile's lock has an invalid holder", -1, -1, tile, word);
  for (int round = 0; round < SPIN_ROUNDS; round++) {
    if (dsm_load_relaxed_u32(lock) != word) return DSM_OK;
    dsm_cpu_relax();
  }
  if (is_dead(call, array, holder)) return dsm_array_replay(call, array, holder);
  uint64_t left = time_left(call, until);
  if (left == 0) return timed_out(call, array, holder, "a tile of the array is locked", tile);
  if (!(word & DSM_ARRAY_AWAITED) && !dsm_cas_acq_rel_u32(lock, &word, word | DSM_ARRAY_AWAITED))
    return DSM_OK;
  dsm_os_word_wait(lock, word | DSM_ARRAY_AWAITED, slice_us(left));
  if (!takes && dsm_load_relaxed_u32(lock) != (word | DSM_ARRAY_AWAITED))
    dsm_os_word_wake(lock, UINT32_MAX);
  return DSM_OK;
}

static dsm_status lock_tile(dsm_call *call, const dsm_array *array, const dsm_array_block *block,
                            uint64_t tile) {
  dsm_array_tile_shm *words = dsm_array_tile(array, tile);
  uint64_t until = 0;
  uint32_t awaited = 0;
  for (;;) {
    uint32_t word = dsm_load_acquire_u32(&words->lock);
    if ((word & ~DSM_ARRAY_AWAITED) != 0) {
      awaited = DSM_ARRAY_AWAITED;
      DSM_TRY(await_tile(call, array, tile, word, &until, true));
      continue;
    }
    /* A thread that slept cannot know if others still sleep, so it retains the flag for its
     * release. */
    uint32_t mine = (block->session + 1) | awaited | (word & DSM_ARRAY_AWAITED);
    if (dsm_cas_acq_rel_u32(&words->lock, &word, mine)) break;
  }
  DSM_CRASH_POINT("tile.locked");
  return DSM_OK;
}

static dsm_status take_tile(dsm_call *call, const dsm_array *array, const dsm_array_block *block,
                            uint64_t tile) {
  DSM_TRY(lock_tile(call, array, block, tile));
  bool sound;
  if (dsm_array_is_partial(array, block->low, block->high))
    dsm_array_sequence(array, tile, &sound);
  else
    sound = dsm_array_sequence_advance(array, tile, true);
  DSM_CRASH_POINT("tile.stamped");
  if (sound || block->excludes_only) return DSM_OK;
  return dsm_fail(call, DSM_CORRUPT, "a tile's sequence number is corrupt", -1, -1, tile, 0);
}

static dsm_status check_torn(dsm_call *call, const dsm_array *array, const dsm_array_block *block) {
  if (block->accepts_torn || block->excludes_only) return DSM_OK;
  return dsm_array_check_torn(call, array, block->first, block->last);
}

/* With the tiles held, checks that the block may start. A block that only excludes others does not
 * need a trusted primary. */
static dsm_status check_current(dsm_call *call, const dsm_array *array,
                                const dsm_array_block *block) {
  if (!dsm_array_is_current(call->space, array)) return DSM_RETRY;
  if (block->excludes_only || dsm_array_trusted(array)) return DSM_OK;
  return dsm_fail(call, DSM_CORRUPT, "the array's primary replica is corrupt", -1, -1,
                  array->number, 0);
}

/* Spins and then sleeps until a session leaves the state in which it was seen. Recovers a dead
 * owner. DSM_OK means check again. */
static dsm_status await_session(dsm_call *call, const dsm_array *array, uint32_t session,
                                const dsm_array_claim *seen, uint64_t *until) {
  dsm_array_session_shm *words = dsm_array_session(array, session);
  for (int round = 0; round < SPIN_ROUNDS; round++) {
    if (dsm_load_relaxed_u64(&words->state) != seen->state) return DSM_OK;
    dsm_cpu_relax();
  }
  if (is_dead(call, array, session)) return dsm_array_replay(call, array, session);
  uint64_t left = time_left(call, until);
  if (left == 0)
    return timed_out(call, array, session,
                     seen->phase == DSM_ARRAY_READING ? "a tile of the array is being read"
                                                      : "a tile of the array is locked",
                     seen->low / array->geometry.tile_bytes);
  dsm_store_seq_cst_u32(&words->awaited, 1);
  dsm_os_word_wait((const dsm_atomic_u32 *)(const void *)&words->state, (uint32_t)seen->state,
                   slice_us(left));
  return DSM_OK;
}

/* True if another session is a reader or a partial writer of a row that the block touches.
 * Without an undo image a reader covers whole tiles, so that it can take snapshots of them. */
static bool shares_row(const dsm_array *array, const dsm_array_block *block, bool writes,
                       uint32_t session, dsm_array_claim *seen) {
  const dsm_array_geometry_shm *geometry = &array->geometry;
  if (session == block->session ||
      !dsm_array_claims(array, session, block->first * geometry->tile_bytes,
                        (block->last + 1) * geometry->tile_bytes, seen))
    return false;
  if (geometry->dimensions == 0) return true;
  if (geometry->copies == 1 && (!writes || seen->phase == DSM_ARRAY_READING)) return true;
  uint64_t rows = geometry->shape[geometry->fortran ? geometry->dimensions - 1 : 0];
  uint64_t row_bytes = geometry->data_bytes / rows;
  return seen->low / row_bytes * row_bytes < block->high &&
         block->low / row_bytes * row_bytes < seen->high;
}

/* Waits for the partial writers of the block's rows, and a writer also for their readers. The
 * caller has locked its tiles or is announced, so later ones wait. */
static dsm_status await_claims(dsm_call *call, const dsm_array *array, const dsm_array_block *block,
                               bool writes) {
  uint64_t until = 0;
  dsm_array_claim seen;
  dsm_fence_seq_cst();
  for (uint32_t i = 0; i < dsm_array_sessions(array); i++)
    while (shares_row(array, block, writes, i, &seen) &&
           (writes || seen.phase != DSM_ARRAY_READING))
      DSM_TRY(await_session(call, array, i, &seen, &until));
  return DSM_OK;
}

/* Waits for one partial writer while blocks on other rows of its tiles can still start. */
static dsm_status await_first_writer(dsm_call *call, const dsm_array *array, dsm_array_block *block,
                                     bool writes) {
  uint64_t until = 0;
  dsm_array_claim seen;
  for (uint32_t i = 0; !block->is_queued && i < dsm_array_sessions(array); i++)
    while (shares_row(array, block, writes, i, &seen) && seen.phase != DSM_ARRAY_READING) {
      if (block->awaited_state && block->awaited_state != seen.state) break;
      block->awaited_state = seen.state;
      DSM_TRY(await_session(call, array, i, &seen, &until));
    }
  block->is_queued = true;
  return DSM_OK;
}

static void unlock_tiles(const dsm_array *array, const dsm_array_block *block) {
  for (uint64_t tile = block->first; tile <= block->last; tile++) {
    dsm_array_unlock(array, tile);
    DSM_CRASH_POINT("tile.unlocked");
  }
}

/* A short block would otherwise spend much of its time on the cache misses of each copy in turn. */
static void prefetch_copies(const dsm_array *array, const dsm_array_block *block) {
  uint64_t end = dsm_min(block->high, block->low + PREFETCHED_BYTES);
  for (uint32_t copy = 0; copy < array->geometry.replicas; copy++)
    for (uint64_t at = block->low - block->low % DSM_LINE_BYTES; at < end; at += DSM_LINE_BYTES)
      __builtin_prefetch(dsm_array_data(array, copy) + at);
}

static dsm_status write_begin(dsm_call *call, const dsm_array *array, dsm_array_block *block) {
  DSM_TRY(claim(call, array, block));
  DSM_TRY(await_first_writer(call, array, block, true));
  for (; block->taken <= block->last - block->first; block->taken++)
    DSM_TRY(take_tile(call, array, block, block->first + block->taken));
  DSM_TRY(check_current(call, array, block));
  DSM_TRY(await_claims(call, array, block, true));
  DSM_TRY(check_torn(call, array, block));
  if (block->excludes_only) return DSM_OK;
  prefetch_copies(array, block);
  DSM_TRY(dsm_array_image(call, array, block));
  if (dsm_array_is_partial(array, block->low, block->high)) unlock_tiles(array, block);
  return DSM_OK;
}

dsm_status dsm_array_write_begin(dsm_call *call, const dsm_array *array, dsm_array_block *block) {
  if (block->first > block->last) return check_current(call, array, block);
  dsm_status status = write_begin(call, array, block);
  if (status != DSM_OK && status != DSM_LOCK_TIMEOUT) dsm_array_cancel(array, block);
  return status;
}

dsm_status dsm_array_lock_free_tiles(dsm_call *call, const dsm_array *array,
                                     dsm_array_block *block) {
  DSM_TRY(claim(call, array, block));
  for (uint64_t tile = block->first; tile <= block->last; tile++) {
    uint32_t unlocked = 0;
    dsm_cas_acq_rel_u32(&dsm_array_tile(array, tile)->lock, &unlocked, block->session + 1);
    DSM_CRASH_POINT("tile.locked");
  }
  return DSM_OK;
}

/* After the reader is announced, returns DSM_OK if no writer holds any of its tiles. */
static dsm_status check_tiles(dsm_call *call, const dsm_array *array, dsm_array_block *block,
                              uint64_t *until) {
  for (uint64_t tile = block->first; tile <= block->last; tile++) {
    uint32_t word = dsm_load_acquire_u32(&dsm_array_tile(array, tile)->lock);
    if ((word & ~DSM_ARRAY_AWAITED) == 0) continue;
    /* Withdraw first, because the writer may be waiting for this reader. */
    dsm_array_phase_set(array, block->session, DSM_ARRAY_CLAIMED);
    dsm_array_session_wake(array, block->session);
    uint64_t sequence = dsm_load_relaxed_u64(&dsm_array_tile(array, tile)->sequence);
    block->writers_seen += sequence != block->awaited_sequence;
    block->awaited_sequence = sequence;
    dsm_status status = await_tile(call, array, tile, word, until, false);
    return status == DSM_OK ? DSM_RETRY : status;
  }
  return DSM_OK;
}

/* Writers of different tiles may never leave all of them free at once. The reader therefore locks
 * each tile as they do, and unlocks them as soon as it is announced. */
static dsm_status queue_for_tiles(dsm_call *call, const dsm_array *array, dsm_array_block *block) {
  for (; block->taken <= block->last - block->first; block->taken++)
    DSM_TRY(lock_tile(call, array, block, block->first + block->taken));
  dsm_array_phase_set(array, block->session, DSM_ARRAY_READING);
  unlock_tiles(array, block);
  return DSM_OK;
}

static dsm_status announce(dsm_call *call, const dsm_array *array, dsm_array_block *block) {
  uint64_t until = 0;
  dsm_status status;
  do {
    if (block->writers_seen > WRITERS_BEFORE_QUEUEING) {
      status = queue_for_tiles(call, array, block);
      break;
    }
    dsm_array_phase_set(array, block->session, DSM_ARRAY_READING);
    DSM_CRASH_POINT("session.reading");
    dsm_fence_seq_cst();
    status = check_tiles(call, array, block, &until);
  } while (status == DSM_RETRY && dsm_array_is_current(call->space, array));
  block->is_announced = status == DSM_OK;
  return status;
}

static dsm_status read_begin(dsm_call *call, const dsm_array *array, dsm_array_block *block) {
  DSM_TRY(claim(call, array, block));
  DSM_TRY(await_first_writer(call, array, block, false));
  if (!block->is_announced) DSM_TRY(announce(call, array, block));
  DSM_TRY(await_claims(call, array, block, false));
  DSM_TRY(check_current(call, array, block));
  return check_torn(call, array, block);
}

dsm_status dsm_array_read_begin(dsm_call *call, const dsm_array *array, dsm_array_block *block) {
  if (block->first > block->last) return check_current(call, array, block);
  dsm_status status = read_begin(call, array, block);
  if (status != DSM_OK && status != DSM_LOCK_TIMEOUT) dsm_array_cancel(array, block);
  return status;
}
