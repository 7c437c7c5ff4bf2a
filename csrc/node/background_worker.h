/* The second native thread, which does slow work on behalf of the service thread.
 *
 * The service thread (service.h) sends heartbeats and detects failures, so it must not wait for a
 * lock or hash a gigabyte. It passes such work to this thread, which sleeps when idle.
 *
 *   a participant died  repair its locks, drop its pins and free its slot (registry.h). Retry at
 *                       the next heartbeat while a stopped process holds a needed lock
 *   the owner died      stop the cluster and remove its names, unless it is detached or kept alive.
 *                       The coordinator does the same when the time of an unowned, unused cluster
 *                       expires (lifetime.h)
 *   values over a page  compute the checksums of those on this node (stripe/fill_checksum.h)
 *   a node joined       map its segment (mem/nodes.h)
 *   coordinator only    move misplaced stripes, one piece at a time (balance.h)
 *
 * Only the service thread of the same process calls dsm_background_worker_*.
 */
#ifndef DSM_NODE_BACKGROUND_WORKER_H
#define DSM_NODE_BACKGROUND_WORKER_H

#include "cluster.h"

typedef struct dsm_background_worker dsm_background_worker;

/* `node` is negative for the owner. Returns NULL if memory or a thread is unavailable. */
dsm_background_worker *dsm_background_worker_open(dsm_cluster *cluster, int node);
/* Joins the thread, which first finishes its queued work. */
void dsm_background_worker_close(dsm_background_worker *worker);
/* Queues the cleanup after a participant's exit. */
void dsm_background_worker_reap(dsm_background_worker *worker, uint32_t participant);
/* Checks for work, once per heartbeat. `serves` is true if this process is the coordinator. */
void dsm_background_worker_tick(dsm_background_worker *worker, bool serves);

#endif
