/* Implements the semaphore with a total and two cells per participant. */
#include "sync_semaphore.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "sync_kind.h"
#include "sync_limit.h"

#define BALANCE 0 /* words of the record; signals 1 | balance 43, in two's complement */
#define AVAILABLE 1
#define EXCESS 2
#define COUNT_BITS 24 /* a cell: incarnation 20 | count 24 */
#define COUNT_MASK ((1ull << COUNT_BITS) - 1)
#define SIGNALS (1ull << 43)
#define HOLDINGS 0u /* a participant's cell has its number plus one of these */
#define LOANS DSM_PARTICIPANTS_MAX

static dsm_atomic_u64 *cell_of(const dsm_sync *sync, uint32_t index) {
  return (dsm_atomic_u64 *)(void *)sync->heap + index;
}

void dsm__sync_semaphore_init(const dsm_space *space, const dsm_sync *sync) {
  uint64_t value = sync->settings[DSM_SYNC_SEMAPHORE_VALUE];
  dsm_sync_set(space, &sync->record->words[BALANCE], 0);
  dsm_sync_set(space, &sync->record->words[EXCESS], 0);
  dsm_sync_set(space, &sync->record->words[AVAILABLE], value);
  for (uint32_t i = 0; i < DSM_SYNC_SEMAPHORE_CELLS; i++) dsm_sync_set(space, cell_of(sync, i), 0);
}

static dsm_status read_cell(dsm_call *call, const dsm_sync *sync, uint32_t index, uint64_t *cell) {
  return dsm_sync_read(call, sync, cell_of(sync, index), "a process's permit count is corrupt",
                       cell);
}

typedef struct semaphore_total {
  int64_t limit, balance;
  bool signals;
} semaphore_total;

static dsm_status read_total(dsm_call *call, const dsm_sync *sync, semaphore_total *out) {
  uint64_t limit, word;
  DSM_TRY(dsm_sync_limit(call, sync, &limit));
  DSM_TRY(dsm_sync_read(call, sync, &sync->record->words[BALANCE],
                        "the semaphore's total is corrupt", &word));
  uint64_t sign = SIGNALS >> 1;
  out->limit = (int64_t)limit;
  out->balance = (int64_t)(word & (sign - 1)) - (int64_t)(word & sign);
  out->signals = word & SIGNALS;
  return DSM_OK;
}

static void store_balance(dsm_call *call, const dsm_sync *sync, bool signals, int64_t balance) {
  dsm_sync_set(call->space, &sync->record->words[BALANCE],
               (signals ? SIGNALS : 0) | ((uint64_t)balance & (SIGNALS - 1)));
}

/* The *surplus* is available - excess. */
static dsm_status read_surplus(dsm_call *call, const dsm_sync *sync, int64_t *surplus) {
  uint64_t available, excess;
  DSM_TRY(dsm_sync_read(call, sync, &sync->record->words[AVAILABLE],
                        "the count of available permits is corrupt", &available));
  DSM_TRY(dsm_sync_read(call, sync, &sync->record->words[EXCESS],
                        "the count of excess permits is corrupt", &excess));
  *surplus = (int64_t)available - (int64_t)excess;
  return DSM_OK;
}

static void store_surplus(dsm_call *call, const dsm_sync *sync, int64_t surplus) {
  dsm_sync_set(call->space, &sync->record->words[EXCESS], surplus < 0 ? (uint64_t)-surplus : 0);
  dsm_sync_set(call->space, &sync->record->words[AVAILABLE], surplus > 0 ? (uint64_t)surplus : 0);
}

/* Subtracts all holdings or all loans from *permits. */
static dsm_status subtract_cells(dsm_call *call, const dsm_sync *sync, uint32_t kind,
                                 int64_t *permits) {
  uint64_t cell;
  for (uint32_t i = 0; i < DSM_PARTICIPANTS_MAX; i++) {
    DSM_TRY(read_cell(call, sync, kind + i, &cell));
    *permits -= (int64_t)(cell & COUNT_MASK);
  }
  return DSM_OK;
}

static dsm_status compute_surplus(dsm_call *call, const dsm_sync *sync, int64_t *surplus) {
  semaphore_total total;
  DSM_TRY(read_total(call, sync, &total));
  *surplus = total.limit + total.balance;
  if (!total.signals) DSM_TRY(subtract_cells(call, sync, HOLDINGS, surplus));
  return subtract_cells(call, sync, LOANS, surplus);
}

dsm_status dsm__sync_semaphore_repair(dsm_call *call, const dsm_sync *sync) {
  int64_t surplus;
  DSM_TRY(compute_surplus(call, sync, &surplus));
  store_surplus(call, sync, surplus);
  return DSM_OK;
}

dsm_status dsm__sync_semaphore_check(dsm_call *call, const dsm_sync *sync) {
  int64_t stored, computed;
  DSM_TRY(read_surplus(call, sync, &stored));
  DSM_TRY(compute_surplus(call, sync, &computed));
  return stored == computed
             ? DSM_OK
             : dsm_sync_fail_corrupt(call, sync,
                                     "the held and available permits do not add up to the total");
}

static void store_own(dsm_call *call, const dsm_sync *sync, uint32_t kind, uint64_t cell) {
  dsm_sync_set(call->space, cell_of(sync, kind + call->space->participant), cell);
}

/* Reads this process's cell. Permits left by an earlier process in the slot are returned first. */
static dsm_status own_cell(dsm_call *call, const dsm_sync *sync, uint32_t kind, uint64_t *cell) {
  uint64_t incarnation = dsm_sync_party_self(call->space) >> DSM_SYNC_SLOT_BITS;
  DSM_TRY(read_cell(call, sync, kind + call->space->participant, cell));
  if (*cell >> COUNT_BITS == incarnation) return DSM_OK;
  bool stale = *cell & COUNT_MASK;
  *cell = incarnation << COUNT_BITS;
  store_own(call, sync, kind, *cell);
  return stale ? dsm__sync_semaphore_repair(call, sync) : DSM_OK;
}

static dsm_status try_locked(dsm_call *call, const dsm_sync *sync, uint32_t kind, uint32_t *left) {
  uint64_t cell, available;
  semaphore_total total;
  DSM_TRY(own_cell(call, sync, kind, &cell));
  DSM_TRY(read_total(call, sync, &total));
  DSM_TRY(dsm_sync_read(call, sync, &sync->record->words[AVAILABLE],
                        "the count of available permits is corrupt", &available));
  if (available == 0) return DSM_RETRY;
  if (total.signals && kind == HOLDINGS)
    store_balance(call, sync, true, total.balance - 1);
  else
    store_own(call, sync, kind, cell + 1);
  DSM_CRASH_POINT("sync.semaphore.held");
  dsm_sync_set(call->space, &sync->record->words[AVAILABLE], available - 1);
  *left = (uint32_t)available - 1;
  return DSM_OK;
}

static dsm_status try_as(dsm_call *call, const dsm_sync *sync, uint32_t kind, uint32_t *left) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = try_locked(call, sync, kind, left);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

dsm_status dsm_sync_semaphore_try(dsm_call *call, const dsm_sync *sync, uint32_t *left) {
  return try_as(call, sync, HOLDINGS, left);
}

dsm_status dsm_sync_semaphore_borrow(dsm_call *call, const dsm_sync *sync, uint32_t *left) {
  return try_as(call, sync, LOANS, left);
}

/* A kill between the two stores returns the rest of the permits too. */
static dsm_status release_locked(dsm_call *call, const dsm_sync *sync, uint32_t permits) {
  uint64_t holding, loan = 0;
  int64_t surplus;
  semaphore_total total;
  DSM_TRY(own_cell(call, sync, HOLDINGS, &holding));
  uint64_t held = holding & COUNT_MASK;
  if (permits > held) DSM_TRY(own_cell(call, sync, LOANS, &loan));
  uint64_t owned = held + (loan & COUNT_MASK);
  DSM_TRY(read_total(call, sync, &total));
  DSM_TRY(read_surplus(call, sync, &surplus));
  if (!total.signals && permits <= owned) {
    store_own(call, sync, HOLDINGS, holding - (permits < held ? permits : held));
    if (permits > held) store_own(call, sync, LOANS, loan - (permits - held));
  } else if (sync->settings[DSM_SYNC_SEMAPHORE_BOUNDED]) {
    return dsm_fail(call, DSM_USAGE,
                    "released too many times: cannot release {left} permits, because this process "
                    "holds {right}",
                    -1, -1, permits, owned);
  } else if (surplus + permits > DSM_SYNC_PERMITS_MAX) {
    return dsm_fail(call, DSM_OVERFLOW, "permits", -1, -1, (uint64_t)surplus, permits);
  } else {
    if (!total.signals) DSM_TRY(subtract_cells(call, sync, HOLDINGS, &total.balance));
    store_balance(call, sync, true, total.balance + permits);
  }
  DSM_CRASH_POINT("sync.semaphore.returned");
  store_surplus(call, sync, surplus + permits);
  return DSM_OK;
}

dsm_status dsm_sync_semaphore_release(dsm_call *call, const dsm_sync *sync, uint32_t permits) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = release_locked(call, sync, permits);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK) dsm_sync_wake(sync, 0, permits);
  return status;
}

static dsm_status return_locked(dsm_call *call, const dsm_sync *sync) {
  uint64_t loan;
  int64_t surplus;
  DSM_TRY(own_cell(call, sync, LOANS, &loan));
  if (!(loan & COUNT_MASK)) return release_locked(call, sync, 1);
  DSM_TRY(read_surplus(call, sync, &surplus));
  store_own(call, sync, LOANS, loan - 1);
  DSM_CRASH_POINT("sync.semaphore.returned");
  store_surplus(call, sync, surplus + 1);
  return DSM_OK;
}

dsm_status dsm_sync_semaphore_return(dsm_call *call, const dsm_sync *sync) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = return_locked(call, sync);
  dsm_lock_drop(&sync->record->lock);
  if (status == DSM_OK) dsm_sync_wake(sync, 0, 1);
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

/* The cell is cleared first, so a process that is killed while it exits returns its permits. */
static dsm_status reap_locked(dsm_call *call, const dsm_sync *sync, uint32_t index,
                              uint32_t incarnation, bool consumes, bool *changed) {
  uint64_t cell;
  semaphore_total total;
  DSM_TRY(read_cell(call, sync, index, &cell));
  if (!dead_cell(cell, incarnation)) return DSM_OK;
  DSM_TRY(read_total(call, sync, &total));
  dsm_sync_set(call->space, cell_of(sync, index), cell & ~COUNT_MASK);
  DSM_CRASH_POINT("sync.semaphore.reaped");
  if (consumes && !total.signals && !sync->settings[DSM_SYNC_SEMAPHORE_BOUNDED])
    store_balance(call, sync, false, total.balance - (int64_t)(cell & COUNT_MASK));
  *changed = true;
  return dsm__sync_semaphore_repair(call, sync);
}

static dsm_status reap_cell(dsm_call *call, const dsm_sync *sync, uint32_t kind,
                            uint32_t participant, uint32_t incarnation, bool consumes,
                            bool *changed) {
  uint64_t cell;
  /* No lock is needed, because a dead process's cell gains no permits. */
  DSM_TRY(read_cell(call, sync, kind + participant, &cell));
  bool inherited = dsm_load_relaxed_u32(&sync->record->lock.owner) == participant + 1;
  if (!dead_cell(cell, incarnation) && !inherited) return DSM_OK;
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = reap_locked(call, sync, kind + participant, incarnation, consumes, changed);
  dsm_lock_drop(&sync->record->lock);
  return status;
}

dsm_status dsm__sync_semaphore_reap(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                                    uint32_t incarnation, bool killed, bool *changed) {
  DSM_TRY(reap_cell(call, sync, HOLDINGS, participant, incarnation, !killed, changed));
  return reap_cell(call, sync, LOANS, participant, incarnation, false, changed);
}

dsm_status dsm_sync_semaphore_consume(dsm_call *call, const dsm_sync *sync) {
  bool changed;
  if (sync->settings[DSM_SYNC_SEMAPHORE_BOUNDED]) return DSM_OK;
  uint32_t incarnation = dsm_sync_party_self(call->space) >> DSM_SYNC_SLOT_BITS;
  return reap_cell(call, sync, HOLDINGS, call->space->participant, incarnation, true, &changed);
}
