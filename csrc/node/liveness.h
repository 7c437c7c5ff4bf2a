/* Who is silent: the nodes and the owner as this process's service thread judges them.
 *
 * A service thread's beat is a store into its slot, so it comes also while Python computes, and
 * judging costs no message: the pure detector (proto/failure_detector.h) is fed with the times of
 * the beats, on the one clock that all processes of the machine share. A verdict is an opinion: it
 * ends a process only through the coordinator (coordinator.h), and its end is learnt from the
 * kernel.
 *
 *   I  nobody is judged before its service thread has begun to beat
 *   I  who was away itself (stopped, starved, suspended with the machine) forgives all others as
 *      much silence, and is slower to accuse for a while
 *   I  an incarnation that was given up stays so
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
void dsm_liveness_look(dsm_liveness *liveness, const dsm_space *space, uint64_t now_ns);
/* The verdict over that incarnation of participant 0 … 63; alive if it was never judged. */
dsm_peer_state dsm_liveness_verdict(const dsm_liveness *liveness, uint32_t participant,
                                    uint32_t incarnation);

#endif
