/* The native thread that applies log records to replicas, and runs anti-entropy in the background.
 *
 * Every node has one. A write wakes one of them, and that one serves all replicas. It skips a
 * replica that is locked or behind a slow link, and checks it again later. Replicas have locks, so
 * another follower continues the work of a killed one.
 *
 * Between records a follower takes single steps of its other work: rebuilding digests,
 * resynchronizing eventual replicas, rounds that are due, audits and removing tombstones. Without
 * any replicated region it sleeps.
 */
#ifndef DSM_NODE_FOLLOWER_H
#define DSM_NODE_FOLLOWER_H

#include "cluster.h"

typedef struct dsm_follower dsm_follower;

/* Returns NULL if memory or a thread is unavailable. */
dsm_follower *dsm_follower_open(dsm_cluster *cluster);
/* Joins the thread. */
void dsm_follower_close(dsm_follower *follower);

#endif
