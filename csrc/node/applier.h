/* The thread that completes the work that clients of consensus regions have left.
 *
 * Members only decide (consensus/member.h). Clients order the decided requests and apply them to
 * the replicas, because both steps take locks. The applier does the same when no client does: after
 * a client was killed or timed out, after a transaction, and behind an emulated link. It also
 * collects tombstones and runs the rounds of anti-entropy.
 *
 * Only the coordinator's applier works. The coordinator is the cluster's owner, which is no member,
 * or else a node. The applier waits until a replica has made no progress between two checks, so
 * such a node applies nothing while clients keep up.
 */
#ifndef DSM_NODE_APPLIER_H
#define DSM_NODE_APPLIER_H

#include "cluster.h"

typedef struct dsm_applier dsm_applier;

/* Returns NULL if memory or a thread is unavailable. */
dsm_applier *dsm_applier_open(dsm_cluster *cluster);
/* Joins the thread. Accepts NULL. */
void dsm_applier_close(dsm_applier *applier);
/* Reports whether this process is the coordinator. The service thread calls it at each heartbeat.
 */
void dsm_applier_serves(dsm_applier *applier, bool serves);

#endif
