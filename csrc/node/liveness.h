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
 */
#ifndef DSM_NODE_LIVENESS_H
#define DSM_NODE_LIVENESS_H

#include "../mem/space.h"
#include "../proto/failure_detector.h"

typedef struct dsm_liveness dsm_liveness;

/* NULL without memory. */
dsm_liveness *dsm_liveness_open(const dsm_space *space, uint64_t now_ns);
void dsm_liveness_close(dsm_liveness *liveness);
/* One judgement of all; to be called every heartbeat_ms, for lateness is told from its calls. */
void dsm_liveness_evaluate(dsm_liveness *liveness, const dsm_space *space, uint64_t now_ns);
/* The verdict over that incarnation of participant 0 … 63; alive if it was never judged. */
dsm_peer_state dsm_liveness_verdict(const dsm_liveness *liveness, uint32_t participant,
                                    uint32_t incarnation);

#endif
