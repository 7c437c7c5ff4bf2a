/* Validates and counts records, and tracks the participants that have them open. */
#include "sync_record.h"

#include <string.h>

#include "../base/crash.h"
#include "../base/hash.h"
#include "../mem/backing.h"
#include "sync_barrier.h"
#include "sync_channel.h"
#include "sync_limit.h"
#include "sync_lock.h"
#include "sync_names.h"
#include "sync_queue_chain.h"
#include "sync_semaphore.h"

#define CHECK_SEED 0x53594E43ull
#define CHECKED_BYTES (offsetof(dsm_sync_shm, rare_words) - offsetof(dsm_sync_shm, kind))
#define BACKED_BYTES 16384ull /* records are backed in chunks of this size */
#define OPENER_BITS 44
#define BORROW_TRIES 8

uint64_t dsm__sync_record_check(const dsm_sync_shm *record, uint32_t index) {
  return dsm_hash64(&record->kind, CHECKED_BYTES, CHECK_SEED + index);
}

bool dsm__sync_record_is_valid(const dsm_space *space, uint32_t index) {
  const dsm_sync_shm *record = dsm_space_sync(space, index);
  uint64_t heap = space->layout.sync_heap_bytes;
  return record->check == dsm__sync_record_check(record, index) && record->kind >= DSM_SYNC_LOCK &&
         record->kind <= DSM_SYNC_CHANNEL && record->name_bytes <= DSM_SYNC_NAME_BYTES &&
         record->heap_offset <= heap && record->heap_bytes <= heap - record->heap_offset;
}

void dsm__sync_point(const dsm_space *space, uint32_t index, dsm_sync *out) {
  dsm_sync_shm *record = dsm_space_sync(space, index);
  *out = (dsm_sync){.record = record,
                    .heap = space->control.base + space->layout.sync_heap + record->heap_offset,
                    .index = index,
                    .kind = record->kind,
                    .heap_bytes = record->heap_bytes,
                    .check = record->check};
  memcpy(out->settings, record->settings, sizeof out->settings);
}

dsm_status dsm__sync_populate(dsm_call *call, uint64_t offset, uint64_t bytes) {
  dsm_status status = dsm_backing_acquire(call, &call->space->control, offset, bytes);
  return dsm_fail_if_full(call, status, "no space for a named object", -1, bytes);
}

/* The offset of the words with the bits of the slots from DSM_SYNC_OPENERS_INLINE on. They are
 * backed only once such a slot may be in use (node/registry.c). */
static uint64_t more_openers_of(const dsm_space *space, uint32_t index) {
  return space->layout.sync_openers + (uint64_t)index * DSM_SYNC_MORE_OPENERS * 8;
}

/* Backs a record's 16 KiB chunk, if it is the first record to reach into it. */
dsm_status dsm__sync_populate_record(dsm_call *call, uint32_t index) {
  if (dsm_space_slots(call->space) > DSM_SYNC_OPENERS_INLINE)
    DSM_TRY(
        dsm__sync_populate(call, more_openers_of(call->space, index), DSM_SYNC_MORE_OPENERS * 8));
  uint64_t end = (index + 1ull) * sizeof(dsm_sync_shm) - 1, before = end - sizeof(dsm_sync_shm);
  if (index && end / BACKED_BYTES == before / BACKED_BYTES) return DSM_OK;
  return dsm__sync_populate(call, call->space->layout.syncs + end / BACKED_BYTES * BACKED_BYTES,
                            BACKED_BYTES);
}

/* Recounts the records. They are never removed, and a record's checksum is written last. */
static dsm_status recount_all(dsm_call *call, uint64_t corrupt, uint32_t *count) {
  const dsm_space *space = call->space;
  dsm_atomic_u64 *word = &dsm_space_control(space)->sync_count;
  for (*count = 0; *count < call->space->layout.sync_max; ++*count) {
    DSM_TRY(dsm__sync_populate_record(call, *count));
    if (!dsm__sync_record_is_valid(space, *count)) break;
  }
  uint64_t salt = dsm_space_locator(space, DSM_CONTROL_SEGMENT, word);
  dsm_cas_acq_rel_u64(word, &corrupt, dsm_seal(*count, salt));
  DSM_CRASH_POINT("sync.counted");
  return DSM_OK;
}

dsm_status dsm_sync_count(dsm_call *call, uint32_t *count) {
  bool ok;
  dsm_atomic_u64 *word = &dsm_space_control(call->space)->sync_count;
  uint64_t raw = dsm_load_acquire_u64(word);
  uint64_t value = dsm_unseal(raw, dsm_space_locator(call->space, DSM_CONTROL_SEGMENT, word), &ok);
  if (DSM_UNLIKELY(!ok || value > call->space->layout.sync_max))
    return recount_all(call, raw, count);
  *count = (uint32_t)value;
  return DSM_OK;
}

static bool borrow(const dsm_space *space, uint32_t index, dsm_sync *out) {
  const void *word = &dsm_space_sync(space, index)->check;
  uint64_t check = dsm_load_acquire_u64(word);
  dsm__sync_point(space, index, out);
  out->check = check;
  out->borrowed = true;
  bool valid = dsm__sync_record_is_valid(space, index);
  dsm_fence_seq_cst();
  return valid && dsm_sync_current(out);
}

/* Tries several times, because a naming can start and finish between the two checks. */
dsm_status dsm_sync_at(dsm_call *call, uint32_t index, dsm_sync *out) {
  uint32_t count;
  bool ok;
  const dsm_space *space = call->space;
  DSM_TRY(dsm_sync_count(call, &count));
  if (index >= count)
    return dsm_fail(call, DSM_CORRUPT, "the number of a named object is out of range", -1, -1,
                    index, count);
  for (unsigned tries = 0; tries < BORROW_TRIES; tries++) {
    if (borrow(space, index, out))
      return dsm__sync_is_unused(space, index)
                 ? dsm_fail(call, DSM_NOT_FOUND, "record is unused", -1, -1, index, 0)
                 : DSM_OK;
    if (dsm_sync_get(space, &dsm_space_control(space)->sync_naming, &ok) == index + 1)
      return dsm_fail(call, DSM_NOT_FOUND, "the synchronization primitive is being created", -1, -1,
                      index, 0);
  }
  return dsm_fail(call, DSM_CORRUPT, "the record of a named object is corrupt", -1, -1, index, 0);
}

/* ---- openers ---- */

static dsm_atomic_u64 *opener_word(const dsm_space *space, uint32_t index, uint32_t word) {
  if (word < DSM_SYNC_OPENERS) return &dsm_space_sync(space, index)->openers[word];
  uint8_t *more = space->control.base + more_openers_of(space, index);
  return (dsm_atomic_u64 *)(void *)more + (word - DSM_SYNC_OPENERS);
}

/* A corrupt word counts as open in all participants. */
static void open_bit(const dsm_space *space, uint32_t index, uint32_t participant, bool set) {
  dsm_sync_shm *record = dsm_space_sync(space, index);
  dsm_atomic_u64 *word = opener_word(space, index, participant / OPENER_BITS);
  uint64_t salt = dsm_space_locator(space, DSM_CONTROL_SEGMENT, word);
  uint64_t raw = dsm_load_relaxed_u64(word), bit = 1ull << participant % OPENER_BITS, wanted;
  do {
    bool ok;
    uint64_t value = dsm_unseal(raw, salt, &ok);
    ok = ok || (raw == 0 && participant >= DSM_SYNC_OPENERS_INLINE);
    if (!ok) value = DSM_SEAL_VALUE_MASK;
    if (ok && !!(value & bit) == set) return;
    if (ok && !set && record->kind == DSM_SYNC_CHANNEL)
      dsm__sync_channel_note_closing(space, record);
    wanted = dsm_seal(set ? value | bit : value & ~bit, salt);
  } while (!dsm_cas_acq_rel_u64(word, &raw, wanted));
}

bool dsm__sync_is_open(const dsm_space *space, uint32_t index) {
  for (uint32_t i = 0, slots = dsm_space_slots(space); i * OPENER_BITS < slots; i++) {
    bool ok;
    const dsm_atomic_u64 *word = opener_word(space, index, i);
    if (i >= DSM_SYNC_OPENERS && dsm_load_acquire_u64(word) == 0) continue;
    if (dsm_sync_get(space, word, &ok) || !ok) return true;
  }
  return false;
}

bool dsm_sync_is_deleted(const dsm_space *space, uint32_t index) {
  bool ok;
  uint64_t link = dsm_sync_get(space, &dsm_space_sync(space, index)->link, &ok);
  return ok && link & DSM__SYNC_NAMELESS;
}

bool dsm__sync_is_abandoned(const dsm_space *space, uint32_t index) {
  return dsm_sync_is_deleted(space, index) && !dsm__sync_is_open(space, index);
}

bool dsm__sync_is_unused(const dsm_space *space, uint32_t index) {
  return dsm__sync_is_abandoned(space, index) && !dsm__sync_channel_has_messages(space, index);
}

bool dsm_sync_channel_abandoned(const dsm_space *space, uint32_t index) {
  return dsm_space_sync(space, index)->kind == DSM_SYNC_CHANNEL &&
         dsm__sync_is_abandoned(space, index);
}

bool dsm_sync_channel_expired(const dsm_space *space, uint32_t index) {
  /* The time is read last, because a participant stores it before it closes the record. */
  return dsm_space_sync(space, index)->kind == DSM_SYNC_CHANNEL &&
         !dsm__sync_is_open(space, index) && dsm__sync_channel_ttl_passed(space, index);
}

void dsm_sync_hold(const dsm_space *space, uint32_t index) {
  if (space->participant != DSM_NOBODY) open_bit(space, index, space->participant, true);
}

void dsm_sync_close(const dsm_space *space, uint32_t index) {
  if (space->participant != DSM_NOBODY) open_bit(space, index, space->participant, false);
}

void dsm_sync_close_all(dsm_call *call, uint32_t participant) {
  uint32_t count;
  if (dsm_sync_count(call, &count) != DSM_OK) return;
  for (uint32_t i = 0; i < count; i++) open_bit(call->space, i, participant, false);
}

/* ---- retained state ---- */

static bool word_equals(const dsm_space *space, const dsm_atomic_u64 *word, uint64_t value) {
  bool ok;
  return dsm_sync_get(space, word, &ok) == value && ok;
}

bool dsm__sync_keeps(const dsm_space *space, const dsm_sync *sync) {
  const dsm_atomic_u64 *words = sync->record->words;
  bool ok;
  switch (sync->kind) {
  case DSM_SYNC_LOCK:
    return dsm__sync_lock_keeps(space, sync->record);
  case DSM_SYNC_COUNTER:
    return dsm_load_acquire_u64(&words[0]) != 0;
  case DSM_SYNC_SEMAPHORE: /* retained unless the permits are in their initial state */
    return sync->settings[DSM_SYNC_SEMAPHORE_BOUNDED] || !word_equals(space, &words[0], 0) ||
           !word_equals(space, &words[1], 1) ||
           !word_equals(space, dsm_sync_limit_word(sync->record), 1);
  case DSM_SYNC_BARRIER:
    return dsm_sync_get(space, &words[0], &ok) & DSM_SYNC_BARRIER_BROKEN || !ok;
  case DSM_SYNC_EVENT:
    return dsm_sync_get(space, &words[0], &ok) & 1 || !ok;
  case DSM_SYNC_CONDITION:
    return false;
  case DSM_SYNC_QUEUE: {
    uint64_t head = dsm_sync_get(space, &words[DSM__QUEUE_HEAD], &ok);
    return !ok || !word_equals(space, &sync->record->far_words[DSM__QUEUE_TAIL], head) ||
           !word_equals(space, &words[DSM__QUEUE_TAKEN], 0) ||
           !word_equals(space, &sync->record->rare_words[DSM__QUEUE_TREE], 0) ||
           !word_equals(space, &sync->record->rare_words[DSM__QUEUE_SHUTDOWN], 0);
  }
  case DSM_SYNC_CHANNEL:
    return dsm__sync_channel_keeps(space, sync->record);
  default:
    return true;
  }
}
