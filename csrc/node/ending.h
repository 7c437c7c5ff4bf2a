/* Lets the process that ends a cluster take a checkpoint after the stop, when no write can start.
 *
 * That process retains the cluster with a file lock. Other processes then leave its files in place,
 * and clients wait instead of restoring an earlier checkpoint. A kill releases the lock, and leaves
 * an ordinary stopped cluster.
 */
#ifndef DSM_NODE_ENDING_H
#define DSM_NODE_ENDING_H

#include "cluster.h"

/* The first step of leaving (lifetime.h). True if that ends the cluster. */
bool dsm_ending_is_due(const dsm_cluster *cluster);
/* Retains the cluster until this process closes it. False if another process does. */
bool dsm_ending_retain(const dsm_cluster *cluster);
/* True if another process retains the cluster. */
bool dsm_ending_is_retained(const dsm_cluster *cluster);

#endif
