/* The third native thread, which verifies and repairs segments in the background.
 *
 *   deferred repairs      done as soon as the stripe is unlocked (repair/repair.h)
 *   its own node, if any  scrubbed at a limited byte rate (object/scrub.h); immediately and faster
 *                         after a takeover (takeover.h)
 *   coordinator only      finds and rebuilds lost segments (rebuild.h) and lost array copies
 *                         (array_watch.h)
 *   repairs and losses    reported as events
 *
 * It is a separate thread because a rebuild can take arbitrarily long, and must not delay
 * heartbeats or the reaping of dead processes. In the process that serves the cluster, it polls a
 * few words ten times a second. In other nodes, the service thread wakes it for a repair.
 */
#ifndef DSM_NODE_INTEGRITY_WORKER_H
#define DSM_NODE_INTEGRITY_WORKER_H

#include "cluster.h"

typedef struct dsm_integrity_worker dsm_integrity_worker;

/* `node` is negative for the owner. Returns NULL if memory or a thread is unavailable. */
dsm_integrity_worker *dsm_integrity_worker_open(dsm_cluster *cluster, int node);
/* Joins the thread. */
void dsm_integrity_worker_close(dsm_integrity_worker *integrity);
/* Reports whether this process is the coordinator, and wakes the thread if it has new work. The
 * service thread calls it at each heartbeat. */
void dsm_integrity_worker_tick(dsm_integrity_worker *integrity, bool serves);

#endif
