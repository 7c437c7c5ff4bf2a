/* Builds events about a participant from its slot, and records each once (event.h).
 *
 * Any process may report what it observes. The fact's value is the incarnation, which suppresses
 * duplicates. All functions may be called concurrently, including under the registry lock, because
 * the ring's lock is last in the lock order.
 *
 * All functions return the status of dsm_event_post. After DSM_LOCK_TIMEOUT the caller retries
 * later.
 */
#ifndef DSM_NODE_REPORT_H
#define DSM_NODE_REPORT_H

#include "event.h"

/* The participant's process has ended; `noticed_ns` is when the kernel said so, 0 if nobody
 * listened. Nothing is recorded of a child that was being forked, nor in a cluster that stops. */
dsm_status dsm_report_death(dsm_call *call, uint32_t participant, uint32_t incarnation,
                            uint64_t noticed_ns);
/* For a client that closes its handle or exits on purpose. Its exit is then not a death. */
void dsm_report_closed(const dsm_space *space);
/* A node is removed that has no process (any more): its going is told, if its end was not told as
 * that. */
dsm_status dsm_report_left(dsm_call *call, uint32_t node, uint32_t segment_number);
/* What it held is repaired, as far as its locks tell. */
dsm_status dsm_report_repair(dsm_call *call, uint32_t participant, uint32_t incarnation);
/* By the parent: how the process ended. Also if it never joined. */
dsm_status dsm_report_exit(dsm_call *call, uint32_t node, uint32_t pid, int32_t status);
/* By a node itself: it serves from now on, after it has repaired so many parts of its segment. */
dsm_status dsm_report_serving(dsm_call *call, uint32_t repaired);
/* A node is suspected, or cleared of it; nothing if that is what is recorded already. */
dsm_status dsm_report_suspicion(dsm_call *call, uint32_t participant, uint32_t incarnation,
                                bool suspected);
/* A hung node is about to be killed. */
dsm_status dsm_report_fence(dsm_call *call, uint32_t participant, uint32_t incarnation);

/* What was repaired or lost since it was last told, whoever has done it. node: the caller's, or -1.
 */
void dsm_report_repairs(dsm_call *call, int node);
/* What was filled from that checkpoint since it was last told, of so many stripes. */
dsm_status dsm_report_filled(dsm_call *call, int node, uint32_t stripes, uint64_t bytes,
                             uint64_t checkpoint, uint64_t checkpoint_ns);
/* Records that so many stripes still have lost objects after an attempt to fill them. */
dsm_status dsm_report_unfilled(dsm_call *call, int node, uint32_t stripes);

/* Somebody of the cluster is about to kill the participant's process, for that reason. */
void dsm_report_kill(const dsm_space *space, uint32_t participant, dsm_finding why);

/* Whether that incarnation of a node is recorded as suspected. */
bool dsm_report_suspected(const dsm_space *space, uint32_t participant, uint32_t incarnation);
/* Whether the end of that incarnation is recorded. */
static inline bool dsm_report_dead(const dsm_space *space, uint32_t participant,
                                   uint32_t incarnation) {
  return dsm_event_known(space, DSM_FACT_DEATH, participant) >= incarnation;
}

#endif
