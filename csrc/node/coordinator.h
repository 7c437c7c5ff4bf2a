/* The coordinator acts on failure verdicts. It is the owner while that is alive, and otherwise the
 * lowest live node.
 *
 * Every service thread detects failures independently, and picks the coordinator from the processes
 * that it does not suspect. Only the coordinator records suspicions and kills hung nodes. It
 * records the kill first, then sends SIGKILL through a pidfd, so that the signal reaches the right
 * incarnation. No takeover starts before the kernel has reported the exit (I-6). A traced process
 * is left to its tracer.
 *
 *   I  two simultaneous coordinators are harmless: each record is created once, a dead process
 *      cannot be killed again, and a node has one live process (registry.h)
 *   I  if a coordinator is killed between any two steps, its successor evaluates the state again
 *
 * Runs in the service thread. Waits at most a millisecond for the event ring.
 */
#ifndef DSM_NODE_COORDINATOR_H
#define DSM_NODE_COORDINATOR_H

#include "liveness.h"
#include "watch.h"

/* Whether this process is to act on silence; also while the owner is silent itself. */
bool dsm_node_coordinator_evaluates(const dsm_space *space, const dsm_liveness *liveness);
/* Whether this process is to start nodes and to do the cluster's background work: the owner never
 * yields that while it lives, be it stopped. */
bool dsm_node_coordinator_serves(const dsm_space *space, const dsm_liveness *liveness);

/* By who does not judge: records that a suspicion has ended. A node that was silent for a while may
 * be the coordinator again, and does not judge itself. */
void dsm_node_coordinator_hear(dsm_call *call);

/* Records what changed and kills who is hung. */
void dsm_node_coordinator_evaluate(dsm_call *call, const dsm_liveness *liveness,
                                   const dsm_watch *watch);

/* Whether a node has no living process, as far as is recorded. */
bool dsm_node_coordinator_absent(const dsm_space *space, uint32_t node);

#endif
