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

/* True if this process must act on unresponsive peers. A node does so while the owner itself is
 * unresponsive. */
bool dsm_node_coordinator_evaluates(const dsm_space *space, const dsm_liveness *liveness);
/* True if this process must start nodes and do the cluster's background work. A live owner never
 * gives up this role, even while it is stopped. */
bool dsm_node_coordinator_serves(const dsm_space *space, const dsm_liveness *liveness);

/* For a process that is not the coordinator: records the end of a suspicion. A node that was
 * briefly unresponsive may be the coordinator again, and it does not evaluate itself. */
void dsm_node_clear_suspicions(dsm_call *call);

/* Records changed verdicts and kills hung nodes. */
void dsm_node_coordinator_evaluate(dsm_call *call, const dsm_liveness *liveness,
                                   const dsm_watch *watch);

/* True if a node has no live process, according to the recorded events. */
bool dsm_node_coordinator_absent(const dsm_space *space, uint32_t node);

#endif
