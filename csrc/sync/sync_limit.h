/* The limit of a record: the one setting that may change while processes have it open. It is a
 * semaphore's value, a queue's maxsize or a channel's history, and starts as the first setting.
 *
 *   I  one store under the record's lock commits a new limit. The words that depend on it are
 *      derived, so the process that inherits the lock after a kill recomputes them
 *   I  a lower limit takes away no permit and no item. It applies to later calls
 */
#ifndef DSM_SYNC_SYNC_LIMIT_H
#define DSM_SYNC_SYNC_LIMIT_H

#include "sync.h"

static inline dsm_atomic_u64 *dsm_sync_limit_word(dsm_sync_shm *record) {
  return &record->limit;
}

static inline dsm_status dsm_sync_limit(dsm_call *call, const dsm_sync *sync, uint64_t *limit) {
  return dsm_sync_read(call, sync, dsm_sync_limit_word(sync->record), "the limit is corrupt",
                       limit);
}

/* Replaces the limit, returns the previous one, and wakes all waiters. */
dsm_status dsm_sync_limit_set(dsm_call *call, const dsm_sync *sync, uint64_t limit,
                              uint64_t *previous);

#endif
