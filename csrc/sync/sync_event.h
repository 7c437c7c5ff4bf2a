/* Events and 64-bit counters. Each is one word, and each change is one atomic operation.
 *
 * An event's word holds the flag and the number of times it was set (43 bits), so a waiter notices
 * a set even if it was cleared immediately. A counter uses all 64 bits for the user's value. It has
 * no checksum, so its corruption is not detected.
 */
#ifndef DSM_SYNC_SYNC_EVENT_H
#define DSM_SYNC_SYNC_EVENT_H

#include "sync.h"

/* Reads the event's word. Bit 0 is the flag. */
dsm_status dsm_sync_event_read(dsm_call *call, const dsm_sync *sync, uint64_t *word);
/* Sets or clears the flag. Setting it wakes all waiters. */
dsm_status dsm_sync_event_change(dsm_call *call, const dsm_sync *sync, bool flag);

#define DSM_SYNC_ATOMIC_DTYPE 0u /* settings of an atomic array: its type number */
#define DSM_SYNC_ATOMIC_NDIM 1u  /* its number of dimensions, followed by their lengths */
#define DSM_SYNC_ATOMIC_NDIM_MAX 4u

/* Stores the new value in *result. On DSM_OVERFLOW, the counter is unchanged. */
dsm_status dsm_sync_counter_add(dsm_call *call, const dsm_sync *sync, int64_t difference,
                                int64_t *result);
int64_t dsm_sync_counter_exchange(const dsm_sync *sync, int64_t value);
int64_t dsm_sync_counter_read(const dsm_sync *sync);

#endif
