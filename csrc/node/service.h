/* The service thread of the owner and of each node, which sends heartbeats and detects failures.
 *
 * It is a native thread with all signals blocked. It never calls Python and never blocks for more
 * than a millisecond, so heartbeats continue whatever Python does. It is joined before anything is
 * unmapped. Between heartbeats it sleeps on the pidfds of the other participants, and on a wakeup
 * socket that joining processes signal (watch.h).
 *
 *   heartbeat                  a store into this process's slot
 *   a process exited           recorded (report.h); background_worker.h does the cleanup
 *   a process is unresponsive  evaluated (liveness.h); the coordinator acts (coordinator.h)
 *   a node is missing          the coordinator of an ownerless cluster starts it (spawner.h). An
 *                              owner's scheduler starts it itself, because tasks depend on it
 */
#ifndef DSM_NODE_SERVICE_H
#define DSM_NODE_SERVICE_H

#include "cluster.h"

/* `node` is negative for the owner. Unless `stopping` is NULL, it receives a descriptor that
 * becomes readable when the cluster stops. */
dsm_status dsm_service_start(dsm_cluster *cluster, int node, int *stopping);
/* Joins the threads, if there are any. */
void dsm_service_stop(dsm_cluster *cluster);

#endif
