/* The second native thread: work that may take its time, so that the service thread never does.
 *
 * The service thread (service.h) beats, watches and judges, and must not wait for a lock or hash a
 * gigabyte. What it finds is done here. Idle costs nothing: this thread sleeps until it is woken.
 *
 *   a participant died    repair the locks it held, drop its pins, free its slot (registry.h);
 *                         again at the next heartbeat while a stopped process keeps a lock that is
 *                         needed
 *   the owner died        unless detached or kept: it stops, its names are removed; likewise one
 *                         that nobody owns nor keeps, by the coordinator, when its time is over
 *                         (lifetime.h)
 *   values over a page    hash those of this node: their checksums (stripe/fill_checksum.h)
 *   a node has come       map its segment (mem/nodes.h)
 *   the coordinator's own move what is not where it is to be, a piece at a time (balance.h)
 *
 * dsm_background_worker_* are for the service thread of the same process.
 */
#ifndef DSM_NODE_BACKGROUND_WORKER_H
#define DSM_NODE_BACKGROUND_WORKER_H

#include "cluster.h"

typedef struct dsm_background_worker dsm_background_worker;

/* `node` < 0 for the owner. NULL without memory or thread. */
dsm_background_worker *dsm_background_worker_open(dsm_cluster *cluster, int node);
/* Joins the thread, which first does what it was told. */
void dsm_background_worker_close(dsm_background_worker *worker);
/* A participant's process has ended. */
void dsm_background_worker_reap(dsm_background_worker *worker, uint32_t participant);
/* Once per heartbeat: looks whether there is something to do. serves: this process is the
 * coordinator.
 */
void dsm_background_worker_tick(dsm_background_worker *worker, bool serves);

#endif
