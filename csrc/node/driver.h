/* The native thread that drives the members of consensus regions (consensus/member.h).
 *
 * A node starts one with its first consensus region, and uses it for all regions. Protocols written
 * in Python have a second one, because they wait for the interpreter. The thread drives the members
 * whose seats are at its node (replica/group.h), and sleeps on
 *
 *   its pipe      messages of other members
 *   its socket    a client has written a request, or wants to read
 *   processes     the other drivers, whose exit is reported to the members at once
 *   the clock     the next election, heartbeat, or message that a slow link holds back
 *
 *   I  a word in each seat names its driver. The word is taken only from a process that has exited,
 *      or released by one whose seat has moved, so no member votes twice
 *   I  a message is written completely or not at all, and received bytes are validated
 *
 * After a kill the seats move to other nodes, whose drivers continue from the members' journals.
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
