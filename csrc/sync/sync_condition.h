/* A condition variable: its waiters, their order, and which of them have been notified.
 *
 *   I  each waiting thread has an entry: state (2), ticket (20), participant + 1 (9),
 *      incarnation (13). Enlisting, notifying and leaving each store one entry once
 *   I  a notification goes to the longest waiter. If that process dies before it leaves the wait,
 *      the notification passes to the next waiter
 *
 * The condition's associated lock is a separate record. Callers hold it when they enlist or notify.
 */
#ifndef DSM_SYNC_SYNC_CONDITION_H
#define DSM_SYNC_SYNC_CONDITION_H

#include "sync.h"

#define DSM_SYNC_CONDITION_LOCK 0u /* setting: number of the lock's record */
#define DSM_SYNC_WAITERS_MAX 1024u
#define DSM_SYNC_CONDITION_HEAP_BYTES (DSM_SYNC_WAITERS_MAX * 8u)

/* DSM_TOO_MANY beyond DSM_SYNC_WAITERS_MAX. */
dsm_status dsm_sync_condition_enlist(dsm_call *call, const dsm_sync *sync, uint32_t *entry);
/* Returns DSM_RETRY while the entry waits, and DSM_OK once it is notified. Takes no lock. */
dsm_status dsm_sync_condition_poll(dsm_call *call, const dsm_sync *sync, uint32_t entry);
/* Ends the wait. Returns DSM_OK if it was notified, and DSM_RETRY if not. Call it exactly once on
 * every path. */
dsm_status dsm_sync_condition_leave(dsm_call *call, const dsm_sync *sync, uint32_t entry);
/* Notifies up to `waiters` waiters. */
dsm_status dsm_sync_condition_notify(dsm_call *call, const dsm_sync *sync, uint32_t waiters);

#endif
