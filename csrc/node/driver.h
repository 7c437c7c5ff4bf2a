/* The native thread that drives the members of consensus regions (consensus/member.h).
 *
 * A node starts one with its first consensus region, and uses it for all regions. Protocols written
 * in Python have a second one, because they wait for the interpreter. The thread drives the members
 * whose replicas are at its node (replica/group.h), and sleeps on
 *   its pipe      messages of other members
 *   its socket    a client has written a request, or wants to read
 *   processes     the other drivers, whose exit is reported to the members at once
 *   the clock     the next election, heartbeat, or message that a slow link holds back
 *
 *   I  a word in each member's state names its driver. The word is taken only from a process that
 *      has exited, or released by one whose member has moved, so no member votes twice
 *   I  a message is written completely or not at all, and received bytes are validated
 *
 * After a kill the members move to other nodes, whose drivers continue from the members' journals.
 */
#ifndef DSM_NODE_DRIVER_H
#define DSM_NODE_DRIVER_H

#include "cluster.h"

typedef struct dsm_driver dsm_driver;

/* True if a region needs a driver. *regions counts the regions already checked and starts at 0.
 * `custom` selects the protocols written in Python. */
bool dsm_driver_wanted(const dsm_space *space, bool custom, uint64_t *regions);
/* Returns NULL if memory, descriptors or a thread are unavailable. */
dsm_driver *dsm_driver_open(dsm_cluster *cluster, unsigned node, bool custom);
/* Joins the thread. */
void dsm_driver_close(dsm_driver *driver);
/* Makes the driver recheck soon which members belong to its node. */
void dsm_driver_wake(const dsm_driver *driver);

#endif
