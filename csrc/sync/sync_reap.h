/* Reaps one record on demand. sync.h has the functions that the registry and waiters call. */
#ifndef DSM_SYNC_SYNC_REAP_H
#define DSM_SYNC_SYNC_REAP_H

#include "sync.h"

/* Like dsm_sync_watch, but checks every participant, however many there are. */
dsm_status dsm_sync_reap_dead(dsm_call *call, const dsm_sync *sync);

#endif
