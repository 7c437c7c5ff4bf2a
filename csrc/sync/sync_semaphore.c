/* Implements the semaphore with a total and a cell per participant. */
#include "sync_semaphore.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "sync_kind.h"
#include "sync_limit.h"

#define ADDED 0 /* words of the record */
#define AVAILABLE 1
#define EXCESS 2
#define COUNT_BITS 24 /* a cell: incarnation 20 | count 24 */
#define COUNT_MASK ((1ull << COUNT_BITS) - 1)

static dsm_atomic_u64 *cell_of(const dsm_sync *sync, uint32_t participant) {
  return (dsm_atomic_u64 *)(void *)sync->heap + participant;
}

void dsm__sync_semaphore_init(const dsm_space *space, const dsm_sync *sync) {
  uint64_t value = sync->settings[DSM_SYNC_SEMAPHORE_VALUE];
  dsm_sync_set(space, &sync->record->words[ADDED], 0);
  dsm_sync_set(space, &sync->record->words[EXCESS], 0);
  dsm_sync_set(space, &sync->record->words[AVAILABLE], value);
  for (uint32_t i = 0; i < DSM_PARTICIPANTS_MAX; i++) dsm_sync_set(space, cell_of(sync, i), 0);
}

static dsm_status read_cell(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                            uint64_t *cell) {
  return dsm_sync_read(call, sync, cell_of(sync, participant),
                       "a process's permit count is corrupt", cell);
}

static dsm_status read_total(dsm_call *call, const dsm_sync *sync, uint64_t *limit,
                             uint64_t *total) {
  DSM_TRY(dsm_sync_limit(call, sync, limit));
  DSM_TRY(dsm_sync_read(call, sync, &sync->record->words[ADDED], "the semaphore's total is corrupt",
                        total));
  *total += *limit;
  return DSM_OK;
}

dsm_status dsm__sync_semaphore_repair(dsm_call *call, const dsm_sync *sync) {
  uint64_t limit, total, held = 0, cell;
  DSM_TRY(read_total(call, sync, &limit, &total));
  for (uint32_t i = 0; i < DSM_PARTICIPANTS_MAX; i++) {
    DSM_TRY(read_cell(call, sync, i, &cell));
    held += cell & COUNT_MASK;
  }
  dsm_sync_set(call->space, &sync->record->words[AVAILABLE], held < total ? total - held : 0);
  dsm_sync_set(call->space, &sync->record->words[EXCESS], held > total ? held - total : 0);
  return DSM_OK;
}

/* Reads this process's cell. Permits left by an earlier process in the slot are returned first. */
static dsm_status own_cell(dsm_call *call, const dsm_sync *sync, uint64_t *cell) {
  uint32_t self = call->space->participant;
  uint64_t incarnation = dsm_sync_party_self(call->space) >> DSM_SYNC_SLOT_BITS;
  DSM_TRY(read_cell(call, sync, self, cell));
  if (*cell >> COUNT_BITS == incarnation) return DSM_OK;
  bool stale = *cell & COUNT_MASK;
  *cell = incarnation << COUNT_BITS;
  dsm_sync_set(call->space, cell_of(sync, self), *cell);
  return stale ? dsm__sync_semaphore_repair(call, sync) : DSM_OK;
}

static dsm_status try_locked(dsm_call *call, const dsm_sync *sync, uint32_t *left) {
  uint64_t cell, available;
  dsm_space *space = call->space;
  DSM_TRY(own_cell(call, sync, &cell));
  DSM_TRY(dsm_sync_read(call, sync, &sync->record->words[AVAILABLE],
                        "the count of available permits is corrupt", &available));
  if (available == 0) return DSM_RETRY;
  dsm_sync_set(space, cell_of(sync, space->participant), cell + 1);
  DSM_CRASH_POINT("sync.semaphore.held");
  dsm_sync_set(space, &sync->record->words[AVAILABLE], available - 1);
  *left = (uint32_t)available - 1;
  return DSM_OK;
}

dsm_status dsm_sync_semaphore_try(dsm_call *call, const dsm_sync *sync, uint32_t *left) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = try_locked(call, sync, left);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

/* Stores the added permits first. After a kill in between, reaping returns those still held. */
static dsm_status release_locked(dsm_call *call, const dsm_sync *sync, uint32_t permits) {
  uint64_t cell, limit, total, available, excess;
  dsm_space *space = call->space;
  dsm_sync_shm *record = sync->record;
  DSM_TRY(own_cell(call, sync, &cell));
  DSM_TRY(read_total(call, sync, &limit, &total));
  uint64_t held = cell & COUNT_MASK, returned = permits < held ? permits : held;
  uint64_t added = permits - returned;
  if (added && sync->settings[DSM_SYNC_SEMAPHORE_BOUNDED])
    return dsm_fail(call, DSM_USAGE,
                    "released too many times: cannot release {left} permits, because this process "
                    "holds {right}",
                    -1, -1, permits, held);
  if (total + added > DSM_SYNC_PERMITS_MAX)
    return dsm_fail(call, DSM_OVERFLOW, "permits", -1, -1, total, added);
  if (added) dsm_sync_set(space, &record->words[ADDED], total - limit + added);
  DSM_CRASH_POINT("sync.semaphore.added");
  if (returned) dsm_sync_set(space, cell_of(sync, space->participant), cell - returned);
  DSM_CRASH_POINT("sync.semaphore.returned");
  DSM_TRY(dsm_sync_read(call, sync, &record->words[AVAILABLE],
                        "the count of available permits is corrupt", &available));
  DSM_TRY(dsm_sync_read(call, sync, &record->words[EXCESS],
                        "the count of excess permits is corrupt", &excess));
  uint64_t retired = permits < excess ? permits : excess;
  if (retired) dsm_sync_set(space, &record->words[EXCESS], excess - retired);
  dsm_sync_set(space, &record->words[AVAILABLE], available + permits - retired);
  return DSM_OK;
}

dsm_status dsm_sync_semaphore_release(dsm_call *call, const dsm_sync *sync, uint32_t permits) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = release_locked(call, sync, permits);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK) dsm_sync_wake(sync, 0, permits);
  return status;
}

dsm_status dsm_sync_semaphore_value(dsm_call *call, const dsm_sync *sync, uint32_t *value) {
  uint64_t available;
  DSM_TRY(dsm_sync_read(call, sync, &sync->record->words[AVAILABLE],
                        "the count of available permits is corrupt", &available));
  *value = (uint32_t)available;
  return DSM_OK;
}

static bool dead_cell(uint64_t cell, uint32_t incarnation) {
  return cell & COUNT_MASK &&
         dsm_sync_up_to((uint32_t)(cell >> COUNT_BITS), incarnation, DSM_SYNC_INCARNATION_BITS);
}

dsm_status dsm__sync_semaphore_reap(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                                    uint32_t incarnation, bool killed, bool *changed) {
  (void)killed;
  uint64_t cell;
  /* No lock is needed, because a dead process's cell gains no permits. */
  DSM_TRY(read_cell(call, sync, participant, &cell));
  bool inherited = dsm_load_relaxed_u32(&sync->record->lock.owner) == participant + 1;
  if (!dead_cell(cell, incarnation) && !inherited) return DSM_OK;
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = read_cell(call, sync, participant, &cell);
  if (status == DSM_OK && dead_cell(cell, incarnation)) {
    dsm_sync_set(call->space, cell_of(sync, participant), cell & ~COUNT_MASK);
    DSM_CRASH_POINT("sync.semaphore.reaped");
    status = dsm__sync_semaphore_repair(call, sync);
    *changed = true;
  }
  dsm_lock_drop(&sync->record->lock);
  return status;
}
