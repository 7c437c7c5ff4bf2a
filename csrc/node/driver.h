/* The native thread that drives the members of agreed regions (agreement/member.h).
 *
 * A node has one, from the first such region on, for all regions and whatever their protocols; but
 * protocols written in Python have another, since they wait for the interpreter. It drives the
 * members of the seats that sit at its node (replica/group.h), and sleeps on
 *
 *   its pipe      letters of other members
 *   its socket    a client has left a request, or wants to read
 *   processes     of the other drivers: their end is told to the members at once
 *   the clock     for the next election, heartbeat, or letter that a slow link holds back
 *
 *   I  a seat's word says who drives it. It is taken only from a process that has ended, or given
 *      back by one that sees that the seat has moved; so nobody votes twice
 *   I  a letter is written whole or not at all, and what comes in is looked at as input
 *
 * Killed anywhere: the seats go to other nodes, whose drivers go on from what was kept.
 */
#ifndef DSM_NODE_DRIVER_H
#define DSM_NODE_DRIVER_H

#include "cluster.h"

typedef struct dsm_driver dsm_driver;

/* Whether there is a region for it; *regions: how many were looked at, 0 at first. custom: for the
 * protocols in Python. */
bool dsm_driver_wanted(const dsm_space *space, bool custom, uint64_t *regions);
/* NULL without memory, descriptors or thread. */
dsm_driver *dsm_driver_open(dsm_cluster *cluster, unsigned node, bool custom);
/* Joins the thread. */
void dsm_driver_close(dsm_driver *driver);
/* Has it look soon at who sits where. */
void dsm_driver_wake(const dsm_driver *driver);

#endif
