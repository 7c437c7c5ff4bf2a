/* The voters and learners of a cluster, its quorums, and changes to it. All functions are pure.
 *
 * A single-step change adds or removes at most one voter. Other changes use joint consensus, which
 * needs majorities of both the old and the new voters until it ends (section 6).
 *
 * There is at least one voter. No learner is in `voters` or `outgoing`, and `learners_next` is a
 * subset of `outgoing`. Outside joint consensus, `outgoing` and `learners_next` are empty.
 */
#ifndef DSM_PROTO_RAFT_MEMBERSHIP_H
#define DSM_PROTO_RAFT_MEMBERSHIP_H

#include "quorum.h"
#include "raft.h"

enum { DSM__RAFT_CHANGE_BYTES_MAX = 2 + 2 * DSM_RAFT_CHANGES_MAX };

uint32_t dsm_raft_change_encode(const dsm_raft_change *change, uint8_t *out);
dsm_status dsm_raft_change_decode(const uint8_t *bytes, uint32_t count, dsm_raft_change *out);
/* Returns DSM_USAGE, with *membership unchanged, if the change is invalid. */
dsm_status dsm_raft_membership_apply(dsm_raft_membership *membership,
                                     const dsm_raft_change *change);

bool dsm__raft_membership_valid(const dsm_raft_membership *membership);
static inline uint64_t dsm__raft_members(const dsm_raft_membership *membership) {
  return membership->voters | membership->outgoing | membership->learners |
         membership->learners_next;
}

static inline uint64_t dsm__raft_voters(const dsm_raft_membership *membership) {
  return membership->voters | membership->outgoing;
}

/* The functions of quorum.h, extended to require both majorities during joint consensus. */
bool dsm__raft_quorum_reached(const dsm_raft_membership *membership, uint64_t nodes);
dsm_vote_result dsm__raft_quorum_vote(const dsm_raft_membership *membership, uint64_t yes,
                                      uint64_t no);
uint64_t dsm__raft_quorum_committed(const dsm_raft_membership *membership,
                                    const uint64_t *acknowledged);

static inline uint64_t dsm__raft_bit(uint8_t node) {
  return UINT64_C(1) << node;
}

#endif
