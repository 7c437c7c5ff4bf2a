/* Changes the limit of a record that is in use. */
#include "sync_limit.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "sync_kind.h"

static dsm_status set_locked(dsm_call *call, const dsm_sync *sync, uint64_t limit,
                             uint64_t *previous) {
  DSM_TRY(dsm_sync_limit(call, sync, previous));
  dsm_sync_set(call->space, dsm_sync_limit_word(sync->record), limit);
  DSM_CRASH_POINT("sync.limit.set");
  return sync->kind == DSM_SYNC_SEMAPHORE ? dsm__sync_semaphore_repair(call, sync) : DSM_OK;
}

dsm_status dsm_sync_limit_set(dsm_call *call, const dsm_sync *sync, uint64_t limit,
                              uint64_t *previous) {
  DSM_TRY(dsm_sync_take(call, sync));
  dsm_status status = set_locked(call, sync, limit, previous);
  dsm_lock_drop(&sync->record->lock);
  dsm_sync_wake(sync, 0, DSM_SYNC_EVERYONE);
  dsm_sync_wake(sync, 1, DSM_SYNC_EVERYONE);
  return status;
}
