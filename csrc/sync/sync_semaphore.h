/* A semaphore that returns the permits of a killed process, as long as its permits have holders.
 *
 *   I  the total is the limit (sync_limit.h) plus the balance, which may be negative
 *   I  available - excess = total - the sum of all holdings. These two are derived, and at most one
 *      is not 0. There is an excess only after the limit was lowered below the permits in use
 *   I  acquiring or returning permits changes one holding
 *   I  the first release beyond a holding shows that the semaphore *signals*. One store records
 *      that and moves all holdings into the balance. From then on the holdings are ignored, and
 *      each call changes only the balance, which stays as small as the available permits
 *   I  a normal exit consumes the holding, which lowers the balance
 *   I  a bounded semaphore never signals, and any exit returns the holding
 */
#ifndef DSM_SYNC_SYNC_SEMAPHORE_H
#define DSM_SYNC_SYNC_SEMAPHORE_H

#include "sync.h"

#define DSM_SYNC_SEMAPHORE_VALUE 0u /* settings */
/* 1: releasing more permits than the process holds is an error. */
#define DSM_SYNC_SEMAPHORE_BOUNDED 1u
#define DSM_SYNC_SEMAPHORE_HEAP_BYTES (DSM_PARTICIPANTS_MAX * 8u)
#define DSM_SYNC_PERMITS_MAX ((1u << 24) - 1)

/* Returns DSM_RETRY if no permit is available. *left is the number available afterward. */
dsm_status dsm_sync_semaphore_try(dsm_call *call, const dsm_sync *sync, uint32_t *left);
/* Releases permits and wakes waiters. Returns DSM_USAGE if the semaphore is bounded and the process
 * holds fewer, or DSM_OVERFLOW. */
dsm_status dsm_sync_semaphore_release(dsm_call *call, const dsm_sync *sync, uint32_t permits);
/* Reads the number of available permits. The result may be stale. */
dsm_status dsm_sync_semaphore_value(dsm_call *call, const dsm_sync *sync, uint32_t *value);

#endif
