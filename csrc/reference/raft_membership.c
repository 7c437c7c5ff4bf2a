/* Encodes, decodes and applies membership changes.
 *
 * An invalid change leaves the membership unchanged. Decoding malformed bytes returns DSM_CORRUPT.
 */
#include "raft_membership.h"

#include "../base/check.h"

uint32_t ref_raft_change_encode(const ref_raft_change *change, uint8_t *out) {
  DSM_ASSERT(change->count <= REF_RAFT_CHANGES_MAX);
  out[0] = change->transition;
  out[1] = change->count;
  for (uint32_t i = 0; i < change->count; i++) {
    out[2 + 2 * i] = change->steps[i].op;
    out[3 + 2 * i] = change->steps[i].node;
  }
  return 2u + 2u * change->count;
}

dsm_status ref_raft_change_decode(const uint8_t *bytes, uint32_t count, ref_raft_change *out) {
  if (count < 2 || bytes[0] > REF_RAFT_LEAVE_JOINT || bytes[1] > REF_RAFT_CHANGES_MAX ||
      count != 2u + 2u * bytes[1])
    return DSM_CORRUPT;
  *out = (ref_raft_change){.transition = bytes[0], .count = bytes[1]};
  for (uint32_t i = 0; i < out->count; i++) {
    out->steps[i].op = bytes[2 + 2 * i];
    out->steps[i].node = bytes[3 + 2 * i];
    if (out->steps[i].op > REF_RAFT_REMOVE || out->steps[i].node >= REF_RAFT_NODES_MAX)
      return DSM_CORRUPT;
  }
  return DSM_OK;
}

static void take_step(ref_raft_membership *to, uint8_t op, uint64_t bit) {
  if (op == REF_RAFT_ADD_LEARNER && ((to->learners | to->learners_next) & bit)) return;
  to->voters &= ~bit;
  to->learners &= ~bit;
  to->learners_next &= ~bit;
  if (op == REF_RAFT_ADD_VOTER) to->voters |= bit;
  if (op != REF_RAFT_ADD_LEARNER) return;
  /* An outgoing voter still votes, so it becomes a learner only after the joint phase. */
  if (to->outgoing & bit)
    to->learners_next |= bit;
  else
    to->learners |= bit;
}

static void take_steps(ref_raft_membership *to, const ref_raft_change *change) {
  for (uint32_t i = 0; i < change->count; i++)
    take_step(to, change->steps[i].op, ref__raft_bit(change->steps[i].node));
}

static dsm_status leave_joint(ref_raft_membership *to, const ref_raft_change *change) {
  if (to->outgoing == 0 || change->count != 0) return DSM_USAGE;
  to->learners |= to->learners_next;
  to->learners_next = 0;
  to->outgoing = 0;
  to->auto_leave = false;
  return DSM_OK;
}

dsm_status ref_raft_membership_apply(ref_raft_membership *membership,
                                     const ref_raft_change *change) {
  ref_raft_membership next = *membership;
  if (change->transition == REF_RAFT_LEAVE_JOINT) {
    DSM_TRY(leave_joint(&next, change));
  } else {
    if (membership->outgoing != 0 || membership->voters == 0) return DSM_USAGE;
    take_steps(&next, change);
    int moved = __builtin_popcountll(next.voters ^ membership->voters);
    if (change->transition != REF_RAFT_AUTO || moved > 1) {
      next = *membership;
      next.outgoing = membership->voters;
      next.auto_leave = change->transition != REF_RAFT_JOINT_EXPLICIT;
      take_steps(&next, change);
    }
  }
  if (!ref__raft_membership_valid(&next)) return DSM_USAGE;
  *membership = next;
  return DSM_OK;
}

bool ref__raft_membership_valid(const ref_raft_membership *m) {
  if (m->voters == 0) return false;
  if (m->learners & (m->voters | m->outgoing)) return false;
  if (m->learners_next & ~m->outgoing) return false;
  if (m->learners_next & m->voters) return false;
  return m->outgoing != 0 || (m->learners_next == 0 && !m->auto_leave);
}

static uint64_t second_voter_set(const ref_raft_membership *membership) {
  return membership->outgoing != 0 ? membership->outgoing : membership->voters;
}

bool ref__raft_quorum_reached(const ref_raft_membership *membership, uint64_t nodes) {
  return dsm_quorum_reached(membership->voters, nodes) &&
         dsm_quorum_reached(second_voter_set(membership), nodes);
}

dsm_vote_result ref__raft_quorum_vote(const ref_raft_membership *membership, uint64_t yes,
                                      uint64_t no) {
  if (ref__raft_quorum_reached(membership, yes)) return DSM_VOTE_WON;
  return ref__raft_quorum_reached(membership, ~no) ? DSM_VOTE_PENDING : DSM_VOTE_LOST;
}

uint64_t ref__raft_quorum_committed(const ref_raft_membership *membership,
                                    const uint64_t *acknowledged) {
  uint64_t first = dsm_quorum_committed(membership->voters, acknowledged);
  uint64_t second = dsm_quorum_committed(second_voter_set(membership), acknowledged);
  return first < second ? first : second;
}
