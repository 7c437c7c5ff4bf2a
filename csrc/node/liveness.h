/* Detects unresponsive nodes and an unresponsive owner, in this process's service thread.
 *
 * A heartbeat is a store by a service thread into its slot. It continues while Python computes, and
 * checking it needs no message. The pure detector (proto/failure_detector.h) receives the heartbeat
 * times, which use the clock that all processes of the machine share. A verdict is only an opinion.
 * Only the coordinator kills a process (coordinator.h), and the kernel reports its exit.
 *
 *   I  a process is not evaluated before its first heartbeat
 *   I  an observer that was itself paused (stopped, starved or suspended with the machine) excuses
 *      the same length of silence in all others, and is slower to suspect them for a while
 *   I  the verdict that an incarnation has failed is final
 *
 * Private to one service thread.
 *
 * Leases would need renewal on the hot path, and an expired one does not stop a process from
 * resuming in its critical section. Probes would fail while a healthy node holds the GIL. A single
 * observer would need an observer, and the kernel settles what a vote would. Phi accrual is
 * optional, because heartbeats in memory have no jitter to learn.
 */
#ifndef DSM_NODE_LIVENESS_H
#define DSM_NODE_LIVENESS_H

#include "../mem/space.h"
#include "../proto/failure_detector.h"

typedef struct dsm_liveness dsm_liveness;

/* Returns NULL if there is no memory. */
dsm_liveness *dsm_liveness_open(const dsm_space *space, uint64_t now_ns);
void dsm_liveness_close(dsm_liveness *liveness);
/* Evaluates all peers. Call it every heartbeat_ms, because a late call counts as a local stall. */
void dsm_liveness_evaluate(dsm_liveness *liveness, const dsm_space *space, uint64_t now_ns);
/* The verdict on that incarnation of participant 0 to 63. It is alive if it was never evaluated. */
dsm_peer_state dsm_liveness_verdict(const dsm_liveness *liveness, uint32_t participant,
                                    uint32_t incarnation);

#endif
