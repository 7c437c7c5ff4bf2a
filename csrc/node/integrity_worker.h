/* The third native thread: what keeps the segments whole, at leisure.
 *
 *   damage that was met and left   repaired as soon as the stripe is free (repair/repair.h)
 *   its own node, if it has one    scrubbed, at most so many bytes a second (object/scrub.h); at
 *                                  once, and faster, if it was taken over (takeover.h)
 *   in the coordinator alone       looks for lost segments and rebuilds them (rebuild.h), and for
 *                                  copies of arrays (array_watch.h)
 *   what was repaired or lost      told as events
 *
 * A thread of its own, since a rebuild takes as long as it takes, and neither heartbeats nor the
 * reaping of the dead wait for it. Idle, it looks ten times a second at a few words.
 */
#ifndef DSM_NODE_INTEGRITY_WORKER_H
#define DSM_NODE_INTEGRITY_WORKER_H

#include "cluster.h"

typedef struct dsm_integrity_worker dsm_integrity_worker;

/* `node` < 0 for the owner. NULL without memory or thread. */
dsm_integrity_worker *dsm_integrity_worker_open(dsm_cluster *cluster, int node);
/* Joins the thread. */
void dsm_integrity_worker_close(dsm_integrity_worker *integrity);
/* Whether this process is the coordinator; from the service thread, at each heartbeat. */
void dsm_integrity_worker_serves(dsm_integrity_worker *integrity, bool serves);

#endif
