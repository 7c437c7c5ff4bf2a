/* Looks up and assigns the names of records. */
#include "sync_names.h"

#include <string.h>

#include "../base/crash.h"
#include "../base/hash.h"
#include "../mem/lock.h"
#include "../mem/nodes.h"
#include "../mem/saving.h"
#include "sync_block.h"
#include "sync_channel.h"
#include "sync_heap.h"
#include "sync_kind.h"
#include "sync_limit.h"
#include "sync_record.h"

#define NEXT_MASK (DSM__SYNC_NAMELESS - 1)
#define PROBES_MAX 64  /* records checked for reuse per new name, while spare ones are rare */
#define SPARE_SHARE 16 /* they are rare below one in this many */
#define HAND_BITS 20
#define HASH_DIGITS 32 /* of a long name, in hexadecimal */

_Static_assert(DSM_SYNCS_MAX < NEXT_MASK, "a record's number fits a link");

/* ---- chains; the registry lock is held ---- */

static dsm_atomic_u64 *chain_of(const dsm_space *space, uint32_t kind, const char *name,
                                uint32_t bytes) {
  return (dsm_atomic_u64 *)(void *)(space->control.base + space->layout.sync_names) +
         dsm_hash64(name, bytes, kind) % DSM_SYNC_CHAINS;
}

void dsm_sync_names_init(dsm_space *space) {
  dsm_control_shm *control = dsm_space_control(space);
  dsm_atomic_u64 *chains =
      (dsm_atomic_u64 *)(void *)(space->control.base + space->layout.sync_names);
  for (uint32_t i = 0; i < DSM_SYNC_CHAINS; i++) dsm_sync_set(space, &chains[i], 0);
  dsm_sync_set(space, &control->sync_naming, 0);
  dsm_sync_set(space, &control->sync_hand, 0);
  dsm_sync_set(space, &control->sync_count, 0);
}

static void enter(const dsm_space *space, uint32_t index) {
  bool ok;
  dsm_sync_shm *record = dsm_space_sync(space, index);
  dsm_atomic_u64 *chain = chain_of(space, record->kind, record->name, record->name_bytes);
  dsm_sync_set(space, &record->link, dsm_sync_get(space, chain, &ok) & NEXT_MASK);
  dsm_sync_set(space, chain, index + 1);
}

/* Finds the word that links to a record. Returns DSM_NOT_FOUND, or DSM_RETRY for a corrupt
 * chain. */
static dsm_status follow(dsm_call *call, const dsm_sync_request *request, uint32_t count,
                         uint32_t wanted, dsm_atomic_u64 **link) {
  const dsm_space *space = call->space;
  *link = chain_of(space, request->kind, request->name, request->name_bytes);
  for (uint32_t steps = 0; steps <= count; steps++) {
    bool ok;
    uint64_t next = dsm_sync_get(space, *link, &ok) & NEXT_MASK;
    if (!ok || next > count) return DSM_RETRY;
    if (next == 0) return DSM_NOT_FOUND;
    uint32_t index = (uint32_t)next - 1;
    dsm_sync_shm *record = dsm_space_sync(space, index);
    if (!dsm__sync_record_is_valid(space, index))
      return dsm_fail(call, DSM_CORRUPT, "the record of a named object is corrupt", -1, -1, index,
                      0);
    bool same = record->kind == (uint32_t)request->kind &&
                record->name_bytes == request->name_bytes &&
                memcmp(record->name, request->name, request->name_bytes) == 0;
    if (wanted == DSM_NOBODY ? same : wanted == index) return DSM_OK;
    *link = &record->link;
  }
  return DSM_RETRY;
}

static void enter_all(const dsm_space *space, uint32_t count) {
  dsm_atomic_u64 *chains =
      (dsm_atomic_u64 *)(void *)(space->control.base + space->layout.sync_names);
  for (uint32_t i = 0; i < DSM_SYNC_CHAINS; i++) dsm_sync_set(space, &chains[i], 0);
  for (uint32_t i = 0; i < count; i++) {
    bool ok;
    uint64_t link = dsm_sync_get(space, &dsm_space_sync(space, i)->link, &ok);
    if (dsm__sync_record_is_valid(space, i) && !(ok && link & DSM__SYNC_NAMELESS)) enter(space, i);
  }
}

static dsm_status find(dsm_call *call, const dsm_sync_request *request, uint32_t count,
                       uint32_t wanted, dsm_atomic_u64 **link) {
  dsm_status status = follow(call, request, count, wanted, link);
  if (status != DSM_RETRY) return status;
  enter_all(call->space, count);
  return follow(call, request, count, wanted, link);
}

static dsm_sync_request request_of(const dsm_sync_shm *record) {
  return (dsm_sync_request){
      .kind = (dsm_sync_kind)record->kind, .name = record->name, .name_bytes = record->name_bytes};
}

static void leave(dsm_call *call, uint32_t index, uint32_t count) {
  bool ok;
  const dsm_space *space = call->space;
  dsm_sync_shm *record = dsm_space_sync(space, index);
  dsm_sync_request request = request_of(record);
  dsm_atomic_u64 *link;
  uint64_t next = dsm_sync_get(space, &record->link, &ok);
  if (!(ok && next & DSM__SYNC_NAMELESS) && find(call, &request, count, index, &link) == DSM_OK)
    dsm_sync_set(space, link, dsm_sync_get(space, &record->link, &ok) & NEXT_MASK);
  DSM_CRASH_POINT("sync.name.left");
  dsm_sync_set(space, &record->link, DSM__SYNC_NAMELESS);
}

/* ---- naming */

static void set_check(dsm_sync_shm *record, uint64_t check) {
  dsm_store_release_u64((dsm_atomic_u64 *)(void *)&record->check, check);
  dsm_fence_seq_cst();
}

static void note_naming(const dsm_space *space, uint32_t index) {
  dsm_sync_set(space, &dsm_space_control(space)->sync_naming, index + 1);
}

static void end_naming(const dsm_space *space) {
  dsm_sync_set(space, &dsm_space_control(space)->sync_naming, 0);
}

/* Gives the record a new checksum even if its name and settings recur. An incremental checkpoint
 * relies on that to recognize a queue that was deleted and created again. */
static void count_use(dsm_sync_shm *record) {
  uint64_t uses;
  memcpy(&uses, record->reserved, sizeof uses);
  uses++;
  memcpy(record->reserved, &uses, sizeof uses);
}

/* Writes the identity and the initial state. `fresh` means that the record has no queue blocks and
 * that its heap is zeroed. Otherwise a queue keeps its words, which describe its empty blocks. */
static void fill(const dsm_space *space, const dsm_sync_request *request, uint32_t index,
                 bool fresh) {
  dsm_sync sync;
  dsm_sync_shm *record = dsm_space_sync(space, index);
  if (request->kind == DSM_SYNC_QUEUE) count_use(record);
  record->kind = request->kind;
  record->name_bytes = request->name_bytes;
  memcpy(record->settings, request->settings, sizeof record->settings);
  memset(record->name, 0, sizeof record->name);
  memcpy(record->name, request->name, request->name_bytes);
  dsm_sync_set(space, dsm_sync_limit_word(record), request->settings[0]);
  for (size_t i = 0; i < sizeof record->rare_words / sizeof *record->rare_words; i++)
    dsm_sync_set(space, &record->rare_words[i], 0);
  dsm__sync_point(space, index, &sync);
  if (fresh || record->kind != DSM_SYNC_QUEUE) {
    memset((void *)record->words, 0, sizeof record->words);
    memset((void *)record->far_words, 0, sizeof record->far_words);
    dsm_sync_kind_init(space, &sync);
  }
  set_check(record, dsm__sync_record_check(record, index));
  DSM_CRASH_POINT("sync.filled");
}

/* An empty record is a nameless counter, because that kind owns no memory. */
static void fill_empty(const dsm_space *space, uint32_t index) {
  dsm_sync_set(space, &dsm_space_sync(space, index)->link, DSM__SYNC_NAMELESS);
  fill(space, &(dsm_sync_request){.kind = DSM_SYNC_COUNTER, .name = ""}, index, true);
}

static bool is_empty(const dsm_sync_shm *record) {
  return record->name_bytes == 0;
}

/* Frees the memory of a record whose checksum is cleared. `consistent` means that a queue's chains
 * contain all its blocks. */
static void wipe(dsm_call *call, uint32_t index, bool consistent) {
  dsm_sync sync;
  dsm__sync_point(call->space, index, &sync);
  if (sync.kind == DSM_SYNC_QUEUE && (!consistent || dsm__sync_queue_free(call, &sync) != DSM_OK))
    dsm_sync_blocks_drop_all(call, &sync);
  dsm__sync_heap_free(call->space, sync.record);
  fill_empty(call->space, index);
}

/* Completes the change of a killed process. The record then has a valid identity or is empty. */
static void finish_naming(dsm_call *call, uint32_t count) {
  bool ok;
  const dsm_space *space = call->space;
  uint64_t index = dsm_sync_get(space, &dsm_space_control(space)->sync_naming, &ok) - 1;
  if (ok && index + 1 == 0) return;
  if (ok && index < count && !dsm__sync_record_is_valid(space, (uint32_t)index) &&
      !dsm__sync_is_open(space, (uint32_t)index))
    wipe(call, (uint32_t)index, false);
  enter_all(space, count);
  DSM_CRASH_POINT("sync.names.entered");
  end_naming(space);
}

/* Takes the registry lock and counts the records. */
static dsm_status lock_names(dsm_call *call, uint32_t *count) {
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = dsm_sync_count(call, count);
  if (status == DSM_OK)
    finish_naming(call, *count);
  else
    dsm_registry_drop(call);
  return status;
}

/* Notes the record, removes its name and invalidates it for processes that have borrowed it. */
static void start_naming(dsm_call *call, uint32_t count, uint32_t index) {
  note_naming(call->space, index);
  DSM_CRASH_POINT("sync.naming");
  leave(call, index, count);
  set_check(dsm_space_sync(call->space, index), 0);
  DSM_CRASH_POINT("sync.name.gone");
}

static void publish(const dsm_space *space, const dsm_sync_request *request, uint32_t index,
                    bool fresh) {
  fill(space, request, index, fresh);
  enter(space, index);
  DSM_CRASH_POINT("sync.named");
}

static uint64_t heap_of(const dsm_sync_request *request) {
  return (request->heap_bytes + DSM_PAGE_BYTES - 1) & ~(DSM_PAGE_BYTES - 1ull);
}

/* Names that start with a zero byte are internal, and are never reclaimed unless deleted. */
static bool is_spare(const dsm_space *space, uint32_t index) {
  dsm_sync sync;
  if (dsm__sync_is_open(space, index)) return false;
  dsm__sync_point(space, index, &sync);
  return (dsm__sync_is_unused(space, index) ||
          (sync.record->name[0] != 0 && !dsm__sync_keeps(space, &sync))) &&
         dsm__sync_record_is_valid(space, index);
}

/* Takes the lock of a spare record without waiting. Its state needs no repair, because the caller
 * discards it. Returns false if a process that has borrowed the record holds the lock. */
static bool lock_spare(dsm_call *call, uint32_t index, bool *consistent) {
  bool must_repair;
  dsm_call own = dsm_call_make(call->space, 0);
  dsm_lock_shm *lock = &dsm_space_sync(call->space, index)->lock;
  if (dsm_lock_take_any(&own, lock, &must_repair) != DSM_OK) return false;
  *consistent = !must_repair && dsm_load_relaxed_u32(&lock->quarantined) == 0;
  return true;
}

static void unlock_spare(const dsm_space *space, uint32_t index) {
  dsm_lock_shm *lock = &dsm_space_sync(space, index)->lock;
  dsm_store_relaxed_u32(&lock->pending, 0);
  dsm_store_relaxed_u32(&lock->quarantined, 0);
  end_naming(space);
  dsm_lock_drop(lock);
}

/* The clock hand of the search for spare records. It passes all records in turn. */
typedef struct clock_hand {
  uint32_t at;
  uint32_t spares; /* passed in this revolution */
  bool plenty;     /* spare records were not rare in the previous one */
} clock_hand;

static clock_hand read_hand(const dsm_space *space) {
  bool ok;
  uint64_t word = dsm_sync_get(space, &dsm_space_control(space)->sync_hand, &ok);
  return (clock_hand){word & NEXT_MASK, word >> HAND_BITS & NEXT_MASK, word >> 2 * HAND_BITS & 1};
}

static void write_hand(const dsm_space *space, clock_hand hand) {
  dsm_sync_set(space, &dsm_space_control(space)->sync_hand,
               ((uint64_t)hand.plenty << HAND_BITS | hand.spares) << HAND_BITS | hand.at);
}

/* Makes a spare record empty. Returns false if its lock is busy. */
static bool release(dsm_call *call, uint32_t count, uint32_t index) {
  bool consistent;
  dsm_call own = dsm_call_make(call->space, 0);
  if (!lock_spare(&own, index, &consistent)) return false;
  start_naming(&own, count, index);
  wipe(&own, index, consistent);
  /* Reuse it first, unless moving the hand back could keep a search from reaching other records. */
  if (count <= PROBES_MAX) write_hand(own.space, (clock_hand){.at = index});
  unlock_spare(own.space, index);
  return true;
}

/* Returns whether any spare record had memory to free. */
static bool release_spares(dsm_call *call, uint32_t count) {
  bool any = false;
  for (uint32_t index = 0; index < count; index++) {
    const dsm_sync_shm *record = dsm_space_sync(call->space, index);
    if ((record->heap_bytes || record->kind == DSM_SYNC_QUEUE) && is_spare(call->space, index))
      any |= release(call, count, index);
  }
  return any;
}

/* Whether a spare record can take the new name with the memory that it has. */
static bool fits(const dsm_space *space, const dsm_sync_request *request, uint32_t index) {
  const dsm_sync_shm *record = dsm_space_sync(space, index);
  return record->kind == (uint32_t)request->kind && record->heap_bytes == heap_of(request) &&
         !dsm__sync_is_unused(space, index);
}

static dsm_status rename_in_place(dsm_call *call, const dsm_sync_request *request, uint32_t count,
                                  uint32_t index) {
  dsm_sync sync;
  dsm_call own = dsm_call_make(call->space, 0);
  dsm__sync_point(own.space, index, &sync);
  if (dsm_sync_take(&own, &sync) != DSM_OK) return DSM_RETRY;
  bool cleared = sync.kind != DSM_SYNC_QUEUE || dsm__sync_queue_clear(&own, &sync) == DSM_OK;
  if (cleared) {
    start_naming(&own, count, index);
    publish(own.space, request, index, false);
    end_naming(own.space);
  }
  dsm_lock_drop(&sync.record->lock);
  return cleared ? DSM_OK : DSM_RETRY;
}

/* Gives a spare record the new name. DSM_RETRY if its lock is busy or its state is corrupt. After
 * another error the record is empty. */
static dsm_status assign(dsm_call *call, const dsm_sync_request *request, uint32_t count,
                         uint32_t index) {
  bool consistent;
  const dsm_space *space = call->space;
  dsm_sync_shm *record = dsm_space_sync(space, index);
  if (fits(space, request, index)) return rename_in_place(call, request, count, index);
  if (!is_empty(record) && !release(call, count, index)) return DSM_RETRY;
  if (!lock_spare(call, index, &consistent)) return DSM_RETRY;
  start_naming(call, count, index);
  uint64_t bytes = heap_of(request);
  dsm_status status = bytes ? dsm__sync_heap_allocate(call, count, record, bytes) : DSM_OK;
  if (status == DSM_OK)
    publish(space, request, index, true);
  else
    fill_empty(space, index);
  unlock_spare(space, index);
  return status;
}

/* Returns a spare record, or DSM_NOBODY. It prefers one whose reuse frees no memory that its
 * present name may need again. The search gives up after `limit` records only while spare ones are
 * rare. That bounds both their number and the average cost of a search. */
static uint32_t find_spare(const dsm_space *space, const dsm_sync_request *request, uint32_t count,
                           uint32_t limit) {
  clock_hand hand = read_hand(space), after_found = hand;
  uint32_t found = DSM_NOBODY;
  for (uint32_t step = 0; step < count; step++) {
    if (step >= limit && (found != DSM_NOBODY || !hand.plenty)) break;
    if (hand.at >= count) hand = (clock_hand){.plenty = hand.spares > count / SPARE_SHARE};
    uint32_t index = hand.at++;
    if (!is_spare(space, index)) continue;
    hand.spares++;
    found = index;
    after_found = hand;
    if (fits(space, request, index) || dsm__sync_is_unused(space, index)) break;
  }
  write_hand(space, found == DSM_NOBODY ? hand : after_found);
  return found;
}

/* Appends an empty record. It belongs to no process until the count includes it. */
static dsm_status append(dsm_call *call, uint32_t index) {
  const dsm_space *space = call->space;
  if (index >= space->layout.sync_max)
    return dsm_fail(call, DSM_TOO_MANY, "named objects", -1, -1, space->layout.sync_max, 0);
  DSM_TRY(dsm__sync_populate_record(call, index));
  dsm_sync_shm *record = dsm_space_sync(space, index);
  memset(record, 0, sizeof *record);
  DSM_TRY(dsm_os_mutex_init(&record->lock.mutex));
  for (uint32_t i = 0; i < DSM_SYNC_OPENERS; i++) dsm_sync_set(space, &record->openers[i], 0);
  dsm__sync_heap_free(space, record);
  fill_empty(space, index);
  dsm_sync_set(space, &dsm_space_control(space)->sync_count, index + 1);
  DSM_CRASH_POINT("sync.counted.one");
  return DSM_OK;
}

static dsm_status create(dsm_call *call, const dsm_sync_request *request, uint32_t *count,
                         uint32_t *index) {
  *index = find_spare(call->space, request, *count,
                      *count < call->space->layout.sync_max ? PROBES_MAX : *count);
  dsm_status status = *index == DSM_NOBODY ? DSM_RETRY : assign(call, request, *count, *index);
  while (status == DSM_RETRY) {
    DSM_TRY(append(call, *count));
    *index = (*count)++;
    status = assign(call, request, *count, *index);
  }
  return status;
}

static void remove_name(dsm_call *call, uint32_t count, uint32_t index) {
  note_naming(call->space, index);
  leave(call, index, count);
  end_naming(call->space);
}

static bool has_settings(const dsm_space *space, const dsm_sync_request *request, uint32_t index) {
  bool ok;
  dsm_sync_shm *record = dsm_space_sync(space, index);
  uint64_t limit = dsm_sync_get(space, dsm_sync_limit_word(record), &ok);
  return memcmp(record->settings, request->settings, sizeof request->settings) == 0 && ok &&
         limit == (request->settings[0] & DSM_SEAL_VALUE_MASK);
}

/* DSM_NOT_FOUND if the name has to be created. */
static dsm_status open_existing(dsm_call *call, const dsm_sync_request *request, uint32_t count,
                                uint32_t *index) {
  bool ok;
  dsm_atomic_u64 *link;
  const dsm_space *space = call->space;
  DSM_TRY(find(call, request, count, DSM_NOBODY, &link));
  *index = (uint32_t)(dsm_sync_get(space, link, &ok) & NEXT_MASK) - 1;
  if (dsm_sync_channel_expired(space, *index)) {
    remove_name(call, count, *index);
    return DSM_NOT_FOUND;
  }
  if (has_settings(space, request, *index) || !is_spare(space, *index)) return DSM_OK;
  /* A spare name is equivalent to a new one, so it takes the requested settings. */
  if (!fits(space, request, *index)) return release(call, count, *index) ? DSM_NOT_FOUND : DSM_OK;
  rename_in_place(call, request, count, *index);
  return DSM_OK;
}

static dsm_status open_locked(dsm_call *call, const dsm_sync_request *request, uint32_t count,
                              dsm_sync *out) {
  uint32_t index = 0;
  dsm_status status = open_existing(call, request, count, &index);
  if (status == DSM_NOT_FOUND) status = create(call, request, &count, &index);
  if ((status == DSM_TOO_MANY || status == DSM_STORE_FULL) && release_spares(call, count))
    status = create(call, request, &count, &index);
  DSM_TRY(status);
  dsm__sync_point(call->space, index, out);
  dsm_sync_hold(call->space, index);
  return DSM_OK;
}

/* Replaces a long name by one in `stored`. The byte before the hash occurs in no UTF-8 text, so the
 * result differs from every short name. */
static void shorten_name(const dsm_space *space, dsm_sync_request *request, char *stored) {
  if (request->name_bytes <= DSM_SYNC_NAME_BYTES) return;
  char *digits = stored + DSM_SYNC_NAME_BYTES - HASH_DIGITS;
  uint64_t hash = 0;
  memcpy(stored, request->name, DSM_SYNC_NAME_BYTES);
  digits[-1] = (char)0xFF;
  for (uint32_t i = 0; i < HASH_DIGITS; i++, hash >>= 4) {
    if (i % 16 == 0)
      hash = dsm_hash64(request->name, request->name_bytes,
                        i ? space->hash_seed : dsm_name_salt(space));
    digits[i] = "0123456789abcdef"[hash & 15];
  }
  request->name = stored;
  request->name_bytes = DSM_SYNC_NAME_BYTES;
}

dsm_status dsm_sync_open(dsm_call *call, const dsm_sync_request *request, dsm_sync *out) {
  if (request->name_bytes == 0 || request->name_bytes > DSM_SYNC_LONG_NAME_BYTES)
    return dsm_fail(call, DSM_USAGE, "the name has {left} bytes; use a name of 1 to {right} bytes",
                    -1, -1, request->name_bytes, DSM_SYNC_LONG_NAME_BYTES);
  uint32_t count;
  char stored[DSM_SYNC_NAME_BYTES];
  dsm_sync_request shortened = *request;
  shorten_name(call->space, &shortened, stored);
  DSM_TRY(lock_names(call, &count));
  dsm_status status = open_locked(call, &shortened, count, out);
  dsm_registry_drop(call);
  return status;
}

/* Compares the settings on which a handle relies. A limit may differ, and so may the setting of a
 * condition, which is the record number of its lock. */
static bool has_structure(const dsm_sync *sync, const dsm_sync_request *request) {
  if (sync->kind == DSM_SYNC_CONDITION || sync->kind == DSM_SYNC_CHANNEL) return true;
  bool limited = sync->kind == DSM_SYNC_SEMAPHORE || sync->kind == DSM_SYNC_QUEUE;
  return memcmp(sync->settings + limited, request->settings + limited,
                (DSM_SYNC_SETTINGS - limited) * sizeof *sync->settings) == 0;
}

/* The caller relies on the settings that it has, such as the shape of an array. If the name now has
 * others, the caller gets a new object that is already deleted. */
static dsm_status open_with_same_settings(dsm_call *call, const dsm_sync_request *request,
                                          uint32_t count, dsm_sync *out) {
  dsm_sync found;
  DSM_TRY(open_locked(call, request, count, &found));
  if (!has_structure(&found, request)) {
    char name[1 + sizeof(uint64_t)] = {0};
    uint64_t unique = dsm_os_random_u64();
    memcpy(name + 1, &unique, sizeof unique);
    dsm_sync_request orphan = *request;
    orphan.name = name;
    orphan.name_bytes = sizeof name;
    DSM_TRY(dsm_sync_count(call, &count));
    DSM_TRY(open_locked(call, &orphan, count, &found));
    DSM_TRY(dsm_sync_count(call, &count));
    remove_name(call, count, found.index);
  }
  *out = found;
  return DSM_OK;
}

dsm_status dsm_sync_reopen(dsm_call *call, const char *name, uint32_t name_bytes, dsm_sync *sync) {
  uint32_t count;
  char stored[DSM_SYNC_NAME_BYTES];
  dsm_status status = DSM_OK;
  dsm_sync_request request = {.kind = (dsm_sync_kind)sync->kind,
                              .name = name,
                              .name_bytes = name_bytes,
                              .heap_bytes = sync->heap_bytes};
  memcpy(request.settings, sync->settings, sizeof request.settings);
  shorten_name(call->space, &request, stored);
  DSM_TRY(lock_names(call, &count));
  if (dsm_sync_current(sync))
    dsm_sync_hold(call->space, sync->index);
  else
    status = open_with_same_settings(call, &request, count, sync);
  dsm_registry_drop(call);
  return status;
}

dsm_status dsm_sync_delete(dsm_call *call, const dsm_sync *sync) {
  uint32_t count;
  DSM_TRY(lock_names(call, &count));
  remove_name(call, count, sync->index);
  dsm_registry_drop(call);
  return DSM_OK;
}

void dsm_sync_expire(dsm_call *call, uint32_t index) {
  uint32_t count;
  if (lock_names(call, &count) != DSM_OK) return;
  if (dsm_sync_channel_expired(call->space, index)) remove_name(call, count, index);
  dsm_registry_drop(call);
}

/* ---- freeing the memory of deleted records */

static bool awaits_release(const dsm_space *space, uint32_t index) {
  return dsm__sync_is_unused(space, index) &&
         !(is_empty(dsm_space_sync(space, index)) && dsm__sync_record_is_valid(space, index));
}

/* This process may be the one that retires a killed releaser, so lock_names also runs for a record
 * that does not verify. */
void dsm_sync_release_deleted(dsm_call *call, uint32_t index) {
  uint32_t count;
  if (!awaits_release(call->space, index) || lock_names(call, &count) != DSM_OK) return;
  if (awaits_release(call->space, index) && dsm__sync_record_is_valid(call->space, index))
    release(call, count, index);
  dsm_registry_drop(call);
}

void dsm_sync_release_all_deleted(dsm_call *call) {
  uint32_t count;
  if (dsm_sync_count(call, &count) != DSM_OK) return;
  for (uint32_t index = 0; index < count; index++) dsm_sync_release_deleted(call, index);
}
