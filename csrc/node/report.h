/* Builds events about a participant from its slot, and records each once (event.h).
 *
 * Any process may report what it observes. The fact's value is the incarnation, which suppresses
 * duplicates. All functions may be called concurrently, including under the registry lock, because
 * the ring's lock is last in the lock order.
 *
 * All functions return the status of dsm_event_publish. After DSM_LOCK_TIMEOUT the caller retries
 * later.
 */
#ifndef DSM_NODE_REPORT_H
#define DSM_NODE_REPORT_H

#include "event.h"

/* Reports a participant's death. `noticed_ns` is when the kernel reported it, or 0 if no thread was
 * watching. Nothing is recorded for a child that was being forked, or while the cluster stops. */
dsm_status dsm_report_death(dsm_call *call, uint32_t participant, uint32_t incarnation,
                            uint64_t noticed_ns);
/* For a client or owner that closes its handle or exits on purpose. Its exit is then no death. */
void dsm_report_closed(const dsm_space *space);
/* Reports the removal of a node that has no process, unless its exit was already reported as
 * that. */
dsm_status dsm_report_left(dsm_call *call, uint32_t node, uint32_t segment_number);
/* Reports the repair of the locks that a dead participant held. */
dsm_status dsm_report_repair(dsm_call *call, uint32_t participant, uint32_t incarnation);
/* For the parent: reports the exit status of a node's process, even one that never joined. */
dsm_status dsm_report_exit(dsm_call *call, uint32_t node, uint32_t pid, int32_t status);
/* For a node: reports that it has started serving, after repairing `repaired` parts of its
 * segment. */
dsm_status dsm_report_serving(dsm_call *call, uint32_t repaired);
/* Reports that a node is suspected or cleared. Does nothing if that state is already recorded. */
dsm_status dsm_report_suspicion(dsm_call *call, uint32_t participant, uint32_t incarnation,
                                bool suspected);
/* Reports that a hung node is about to be killed. */
dsm_status dsm_report_fence(dsm_call *call, uint32_t participant, uint32_t incarnation);

/* Reports all processes' repairs and losses since the last report. `node` is the caller's, or
 * -1. */
void dsm_report_repairs(dsm_call *call, int node);
/* Reports the objects of `stripes` stripes restored from that checkpoint since the last report. */
dsm_status dsm_report_filled(dsm_call *call, int node, uint32_t stripes, uint64_t bytes,
                             uint64_t checkpoint, uint64_t checkpoint_ns);
/* Reports that `stripes` stripes still have lost objects after an attempt to restore them. */
dsm_status dsm_report_unfilled(dsm_call *call, int node, uint32_t stripes);

/* Records that a member of the cluster is about to kill the participant's process, and why. */
void dsm_report_kill(const dsm_space *space, uint32_t participant, dsm_finding why);

/* Whether that incarnation of a node is recorded as suspected. */
bool dsm_report_suspected(const dsm_space *space, uint32_t participant, uint32_t incarnation);
/* True if the death of that incarnation is recorded. */
static inline bool dsm_report_dead(const dsm_space *space, uint32_t participant,
                                   uint32_t incarnation) {
  return dsm_event_known(space, DSM_FACT_DEATH, participant) >= incarnation;
}

#endif
