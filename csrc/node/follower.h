/* The native thread that applies records to the copies of replicated regions.
 *
 * Every node has one, asleep until somebody writes; one of them wakes and does it for all seats.
 * What it cannot do now (a seat that is in use, a slow link) it leaves, and looks again. Nothing
 * depends on who it is: seats have locks, and another goes on where a killed or stopped one is
 * missed.
 *
 * While there is nothing to be followed it looks ten times a second whether there is; without any
 * replicated region it sleeps.
 */
#ifndef DSM_NODE_FOLLOWER_H
#define DSM_NODE_FOLLOWER_H

#include "cluster.h"

typedef struct dsm_follower dsm_follower;

/* NULL without memory or thread. */
dsm_follower *dsm_follower_open(dsm_cluster *cluster);
/* Joins the thread. */
void dsm_follower_close(dsm_follower *follower);

#endif
