/* The candidate role: requests and counts votes (section 5.2; dissertation 9.6).
 *
 * A vote request is sent only after the candidate's own vote is durable. Otherwise a crash could
 * return the node to the same term with a shorter log, and replies to the first request would elect
 * it.
 */
#include "raft_state.h"

static void request_votes(dsm_raft *raft, bool pre_vote, bool force) {
  dsm_raft_message request = {
      .kind = pre_vote ? DSM_RAFT_PRE_VOTE : DSM_RAFT_VOTE,
      .term = pre_vote ? raft->term + 1 : raft->term,
      .index = raft->log.last,
      .log_term = dsm__raft_log_last_term(&raft->log),
      .force = force,
  };
  uint64_t voters = dsm__raft_voters(&raft->membership);
  for (uint64_t rest = voters; rest != 0; rest &= rest - 1) {
    request.target = (uint8_t)__builtin_ctzll(rest);
    if (request.target == raft->config.node) {
      /* The node's own vote arrives as a message once it is durable. */
      dsm_raft_message own = {.kind = pre_vote ? DSM_RAFT_PRE_VOTE_REPLY : DSM_RAFT_VOTE_REPLY,
                              .target = request.target,
                              .term = request.term};
      dsm__raft_send_durable(raft, &own);
    } else {
      dsm__raft_send_durable(raft, &request);
    }
  }
}

void dsm__raft_campaign(dsm_raft *raft, bool pre_vote, bool force) {
  if (pre_vote) {
    /* A pre-vote changes neither the term nor the vote. */
    dsm__raft_reset_role(raft, raft->term);
    raft->role = DSM_RAFT_PRE_CANDIDATE;
  } else {
    dsm__raft_reset_role(raft, raft->term + 1);
    raft->role = DSM_RAFT_CANDIDATE;
    dsm__raft_set_vote(raft, raft->term, raft->config.node);
  }
  request_votes(raft, pre_vote, force);
}

/* Any node with the same entry may learn that it is committed, in any term. Without this, a change
 * could stall: a removed leader steps down and its last commit message is lost. The others then
 * still need its vote, which it refuses because its log is longer. */
void dsm__raft_learn_commit(dsm_raft *raft, const dsm_raft_message *m) {
  uint64_t term;
  if (m->kind != DSM_RAFT_PRE_VOTE_REPLY && m->kind != DSM_RAFT_VOTE_REPLY) return;
  if (raft->role == DSM_RAFT_LEADER || m->commit <= raft->commit || m->log_term == 0) return;
  if (dsm__raft_log_term(&raft->log, m->commit, &term) && term == m->log_term)
    dsm__raft_commit_to(raft, m->commit);
}

void dsm__raft_candidate_step(dsm_raft *raft, const dsm_raft_message *m) {
  bool pre_vote = raft->role == DSM_RAFT_PRE_CANDIDATE;
  if (m->kind != (pre_vote ? DSM_RAFT_PRE_VOTE_REPLY : DSM_RAFT_VOTE_REPLY)) return;
  uint64_t bit = dsm__raft_bit(m->source);
  if ((raft->votes_granted | raft->votes_refused) & bit) return;
  if (m->reject)
    raft->votes_refused |= bit;
  else
    raft->votes_granted |= bit;
  switch (dsm__raft_quorum_vote(&raft->membership, raft->votes_granted, raft->votes_refused)) {
  case DSM_VOTE_WON:
    if (pre_vote)
      dsm__raft_campaign(raft, false, false);
    else
      dsm__raft_become_leader(raft);
    break;
  case DSM_VOTE_LOST:
    dsm__raft_become_follower(raft, raft->term, DSM_RAFT_NONE);
    break;
  case DSM_VOTE_PENDING:
    break;
  }
}
