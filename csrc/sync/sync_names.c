/* Looks up and assigns the names of records. */
#include "sync_names.h"

#include <string.h>

#include "../base/crash.h"
#include "../base/hash.h"
#include "../mem/lock.h"
#include "../mem/nodes.h"
#include "sync_kind.h"
#include "sync_record.h"

#define GIVEN_BACK (1ull << 20) /* a link: that | next record + 1 */
#define NEXT_MASK (GIVEN_BACK - 1)
#define LOOKS 64 /* at records that may have no user, for each new name */

_Static_assert(DSM_SYNCS_MAX < NEXT_MASK, "a record's number fits a link");

/* ---- chains; with the registry's lock held */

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

/* The word that leads to a record: DSM_OK, DSM_NOT_FOUND, or DSM_RETRY if the chain is damaged. */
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
    if (!dsm__sync_record_holds(space, index))
      return dsm_fail(call, DSM_CORRUPT, "synchronisation record does not verify", -1, -1, index,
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
    if (dsm__sync_record_holds(space, i) && !(ok && link & GIVEN_BACK)) enter(space, i);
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
  if (!(ok && next & GIVEN_BACK) && find(call, &request, count, index, &link) == DSM_OK)
    dsm_sync_set(space, link, dsm_sync_get(space, &record->link, &ok) & NEXT_MASK);
  DSM_CRASH_POINT("sync.name.left");
  dsm_sync_set(space, &record->link, GIVEN_BACK);
}

/* ---- naming */

/* The first three lines, and what the kind begins with. A queue begins with what it has: no items,
 * and some memory. */
static void fill(const dsm_space *space, const dsm_sync_request *request, uint32_t index,
                 bool first) {
  dsm_sync sync;
  dsm_sync_shm *record = dsm_space_sync(space, index);
  record->name_bytes = request->name_bytes;
  memcpy(record->settings, request->settings, sizeof record->settings);
  memset(record->name, 0, sizeof record->name);
  memcpy(record->name, request->name, request->name_bytes);
  dsm__sync_point(space, index, &sync);
  if (first || record->kind != DSM_SYNC_QUEUE) {
    memset((void *)record->words, 0, sizeof record->words);
    memset((void *)record->far_words, 0, sizeof record->far_words);
    if (!first && record->kind == DSM_SYNC_ATOMIC) memset(sync.heap, 0, record->heap_bytes);
    dsm_sync_kind_init(space, &sync);
  }
  dsm_store_release_u64((dsm_atomic_u64 *)(void *)&record->check,
                        dsm__sync_record_check(record, index));
  DSM_CRASH_POINT("sync.filled");
}

/* After a death in between: the record has a name as a whole, or none. */
static dsm_status finish_naming(dsm_call *call, uint32_t count) {
  bool ok;
  const dsm_space *space = call->space;
  dsm_atomic_u64 *naming = &dsm_space_control(space)->sync_naming;
  uint64_t index = dsm_sync_get(space, naming, &ok) - 1;
  if (ok && index + 1 == 0) return DSM_OK;
  if (ok && index < count && !dsm__sync_record_holds(space, (uint32_t)index)) {
    dsm_sync_request nameless = {
        .kind = (dsm_sync_kind)dsm_space_sync(space, (uint32_t)index)->kind, .name = ""};
    fill(space, &nameless, (uint32_t)index, false);
    dsm_sync_set(space, &dsm_space_sync(space, (uint32_t)index)->link, GIVEN_BACK);
  }
  enter_all(space, count);
  DSM_CRASH_POINT("sync.names.entered");
  dsm_sync_set(space, naming, 0);
  return DSM_OK;
}

static dsm_status rename_locked(dsm_call *call, const dsm_sync_request *request, uint32_t count,
                                const dsm_sync *sync) {
  const dsm_space *space = call->space;
  dsm_atomic_u64 *naming = &dsm_space_control(space)->sync_naming;
  if (sync->kind == DSM_SYNC_QUEUE) DSM_TRY(dsm__sync_queue_clear(call, sync));
  dsm_sync_set(space, naming, sync->index + 1);
  DSM_CRASH_POINT("sync.naming");
  leave(call, sync->index, count);
  dsm_store_release_u64((dsm_atomic_u64 *)(void *)&sync->record->check, 0);
  DSM_CRASH_POINT("sync.name.gone");
  fill(space, request, sync->index, false);
  enter(space, sync->index);
  DSM_CRASH_POINT("sync.named");
  dsm_sync_set(space, naming, 0);
  return DSM_OK;
}

static uint64_t heap_of(const dsm_sync_request *request) {
  return (request->heap_bytes + DSM_PAGE_BYTES - 1) & ~(DSM_PAGE_BYTES - 1ull);
}

/* Whether the record may have another name. Those whose name begins with a zero are our own. */
static bool is_spare(const dsm_space *space, const dsm_sync_request *request, uint32_t index) {
  bool ok;
  const dsm_sync_shm *record = dsm_space_sync(space, index);
  if (record->kind != (uint32_t)request->kind || record->heap_bytes != heap_of(request) ||
      dsm__sync_is_open(space, index) || !dsm__sync_record_holds(space, index))
    return false;
  if (dsm_sync_get(space, &record->link, &ok) & GIVEN_BACK && ok) return true;
  dsm_sync sync;
  dsm__sync_point(space, index, &sync);
  return record->name[0] != 0 && !dsm__sync_keeps(space, &sync);
}

/* DSM_RETRY: somebody is inside the record, or it is damaged. */
static dsm_status take_over(dsm_call *call, const dsm_sync_request *request, uint32_t count,
                            uint32_t index, dsm_sync *out) {
  dsm_call own = dsm_call_make(call->space, 0);
  dsm__sync_point(call->space, index, out);
  if (dsm_sync_take(&own, out) != DSM_OK) return DSM_RETRY;
  dsm_status status = rename_locked(&own, request, count, out);
  dsm_lock_drop(&out->record->lock);
  if (status == DSM_OK) dsm__sync_point(call->space, index, out);
  return status == DSM_OK ? DSM_OK : DSM_RETRY;
}

static dsm_status reuse(dsm_call *call, const dsm_sync_request *request, uint32_t count,
                        dsm_sync *out) {
  bool ok;
  dsm_atomic_u64 *hand = &dsm_space_control(call->space)->sync_hand;
  uint64_t at = dsm_sync_get(call->space, hand, &ok);
  for (uint32_t looks = 0; looks < LOOKS && looks < count; looks++) {
    uint32_t index = (uint32_t)((at + looks) % count);
    if (!is_spare(call->space, request, index)) continue;
    dsm_sync_set(call->space, hand, index + 1);
    return take_over(call, request, count, index, out);
  }
  dsm_sync_set(call->space, hand, at + LOOKS);
  return DSM_RETRY;
}

/* What lies behind the count belongs to nobody, so a kill before that is stored leaves nothing. */
static dsm_status create(dsm_call *call, const dsm_sync_request *request, uint32_t index,
                         dsm_sync *out) {
  const dsm_space *space = call->space;
  dsm_control_shm *control = dsm_space_control(space);
  const dsm_sync_shm *before = index ? dsm_space_sync(space, index - 1) : NULL;
  uint64_t heap_offset = before ? before->heap_offset + before->heap_bytes : 0;
  uint64_t heap_bytes = heap_of(request);
  if (index >= DSM_SYNCS_MAX)
    return dsm_fail(call, DSM_TOO_MANY, "objects of synchronisation", -1, -1, DSM_SYNCS_MAX, 0);
  if (before && !dsm__sync_record_holds(space, index - 1))
    return dsm_fail(call, DSM_CORRUPT, "synchronisation record does not verify", -1, -1, index - 1,
                    0);
  if (heap_bytes > space->layout.sync_heap_bytes - heap_offset)
    return dsm_fail(call, DSM_TOO_MANY, "bytes for atomic arrays and the like", -1, -1,
                    space->layout.sync_heap_bytes, heap_offset);
  DSM_TRY(dsm__sync_back_record(call, index));
  if (heap_bytes) DSM_TRY(dsm__sync_back(call, space->layout.sync_heap + heap_offset, heap_bytes));
  dsm_sync_shm *record = dsm_space_sync(space, index);
  memset(record, 0, sizeof *record);
  record->kind = request->kind;
  record->heap_offset = heap_offset;
  record->heap_bytes = heap_bytes;
  DSM_TRY(dsm_os_mutex_init(&record->lock.mutex));
  for (uint32_t i = 0; i < DSM_SYNC_OPENERS; i++) dsm_sync_set(space, &record->openers[i], 0);
  fill(space, request, index, true);
  dsm_sync_set(space, &control->sync_naming, index + 1);
  dsm_sync_set(space, &control->sync_count, index + 1);
  DSM_CRASH_POINT("sync.counted.one");
  enter(space, index);
  DSM_CRASH_POINT("sync.entered");
  dsm_sync_set(space, &control->sync_naming, 0);
  dsm__sync_point(space, index, out);
  return DSM_OK;
}

static dsm_status open_locked(dsm_call *call, const dsm_sync_request *request, dsm_sync *out) {
  uint32_t count;
  dsm_atomic_u64 *link;
  bool ok;
  DSM_TRY(dsm_sync_count(call, &count));
  DSM_TRY(finish_naming(call, count));
  dsm_status status = find(call, request, count, DSM_NOBODY, &link);
  if (status == DSM_OK) {
    uint32_t index = (uint32_t)(dsm_sync_get(call->space, link, &ok) & NEXT_MASK) - 1;
    dsm__sync_point(call->space, index, out);
    /* A name without a user is as good as a new one: with the settings that are asked for. */
    if (memcmp(out->settings, request->settings, sizeof out->settings) != 0 &&
        is_spare(call->space, request, index) &&
        take_over(call, request, count, index, out) != DSM_OK)
      dsm__sync_point(call->space, index, out);
  } else if (status == DSM_NOT_FOUND) {
    status = reuse(call, request, count, out);
    if (status == DSM_RETRY) status = create(call, request, count, out);
  }
  if (status == DSM_OK) dsm_sync_hold(call->space, out->index);
  return status;
}

dsm_status dsm_sync_open(dsm_call *call, const dsm_sync_request *request, dsm_sync *out) {
  if (request->name_bytes == 0 || request->name_bytes > DSM_SYNC_NAME_BYTES)
    return dsm_fail(call, DSM_USAGE, "bytes of the name", -1, -1, request->name_bytes,
                    DSM_SYNC_NAME_BYTES);
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = open_locked(call, request, out);
  dsm_registry_drop(call);
  return status;
}

dsm_status dsm_sync_delete(dsm_call *call, const dsm_sync *sync) {
  uint32_t count;
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = dsm_sync_count(call, &count);
  if (status == DSM_OK) status = finish_naming(call, count);
  if (status == DSM_OK) {
    dsm_atomic_u64 *naming = &dsm_space_control(call->space)->sync_naming;
    dsm_sync_set(call->space, naming, sync->index + 1);
    leave(call, sync->index, count);
    dsm_sync_set(call->space, naming, 0);
  }
  dsm_registry_drop(call);
  return status;
}
