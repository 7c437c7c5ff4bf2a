/* A semaphore that returns the permits of a killed process, as long as its permits have holders.
 *
 *   I  the total is the limit (sync_limit.h) plus the balance, which may be negative
 *   I  a participant has a *holding* for the permits of `acquire`, and a *loan* for those of `with`
 *   I  available - excess = total - the sum of all holdings and loans. These two are derived, and
 *      at most one is not 0. There is an excess only after the limit was lowered below the permits
 *      in use
 *   I  a loan returns however its process ends
 *   I  the first release beyond a holding and a loan shows that the semaphore *signals*. One
 *      store records that and moves all holdings into the balance. From then on the holdings are
 *      ignored, and only `with` blocks change anything but the balance
 *   I  a normal exit consumes the holding, which lowers the balance
 *   I  a bounded semaphore never signals, and any exit returns the holding
 */
#ifndef DSM_SYNC_SYNC_SEMAPHORE_H
#define DSM_SYNC_SYNC_SEMAPHORE_H

#include "sync.h"

#define DSM_SYNC_SEMAPHORE_VALUE 0u /* settings */
/* 1: releasing more permits than the process holds is an error. */
#define DSM_SYNC_SEMAPHORE_BOUNDED 1u
#define DSM_SYNC_SEMAPHORE_CELLS (2 * DSM_PARTICIPANTS_MAX) /* the holdings, then the loans */
#define DSM_SYNC_SEMAPHORE_HEAP_BYTES (DSM_SYNC_SEMAPHORE_CELLS * 8u)
#define DSM_SYNC_PERMITS_MAX ((1u << 24) - 1)

/* Returns DSM_RETRY if no permit is available. *left is the number available afterward. */
dsm_status dsm_sync_semaphore_try(dsm_call *call, const dsm_sync *sync, uint32_t *left);
/* Releases permits and wakes waiters. Returns DSM_USAGE if the semaphore is bounded and the process
 * holds fewer, or DSM_OVERFLOW. */
dsm_status dsm_sync_semaphore_release(dsm_call *call, const dsm_sync *sync, uint32_t permits);
/* These two take and return the permit of a `with` block. Without a loan, the second releases. */
dsm_status dsm_sync_semaphore_borrow(dsm_call *call, const dsm_sync *sync, uint32_t *left);
dsm_status dsm_sync_semaphore_return(dsm_call *call, const dsm_sync *sync);
/* Consumes the holding of this process, which is about to exit. Its blocks may still be running. */
dsm_status dsm_sync_semaphore_consume(dsm_call *call, const dsm_sync *sync);
/* Reads the number of available permits. The result may be stale. */
dsm_status dsm_sync_semaphore_value(dsm_call *call, const dsm_sync *sync, uint32_t *value);

#endif
