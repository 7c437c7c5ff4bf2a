/* The private state of a ref_raft, and the functions that its source files share.
 *
 * Between inputs, applied == commit and base <= commit <= last. A leader's last entry has the
 * current term. Only a leader has pending reads or a transfer target. ref_raft_valid checks these
 * invariants.
 */
#ifndef DSM_REFERENCE_RAFT_STATE_H
#define DSM_REFERENCE_RAFT_STATE_H

#include "../base/check.h"
#include "raft.h"
#include "raft_log.h"
#include "raft_membership.h"
#include "../proto/raft_progress.h"
#include "raft_session.h"

/* Proposals leave some slots free, so that a new leader's empty entry and the end of a joint phase
 * fit into a log that clients have filled. */
enum { REF__RAFT_SLOTS_RESERVED = 8, REF__RAFT_ROUND_HISTORY = 64 };

typedef struct ref__raft_pending_read {
  uint64_t context;
  uint64_t index; /* the commit index at the request; 0: waits for this term's first commit */
  uint64_t round;
  uint8_t source;
} ref__raft_pending_read;

typedef struct ref__raft_outbox {
  ref_raft_message *messages;
  uint32_t count;
} ref__raft_outbox;

struct ref_raft {
  ref_raft_config config;
  uint64_t term;
  uint64_t commit;
  uint64_t applied;
  uint64_t now;
  uint64_t random;
  uint8_t vote;
  uint8_t leader;
  uint8_t role;
  uint8_t transfer_target;
  bool started;
  uint64_t loaded_commit;

  /* Timers. After hearing from a leader, a node grants no vote before promised_until. */
  uint64_t election_at;
  uint64_t heartbeat_at;
  uint64_t quorum_check_at;
  uint64_t promised_until;
  uint64_t transfer_until;

  ref_raft_membership membership;
  ref__raft_log log;
  ref__raft_sessions sessions;
  ref_raft_snapshot snapshot;
  ref_raft_session *snapshot_sessions;

  /* Candidate. */
  uint64_t votes_granted;
  uint64_t votes_refused;

  /* Leader. */
  dsm__raft_progress progress[REF_RAFT_NODES_MAX];
  uint64_t change_index; /* must be applied before the next change; in loading, the last change */
  uint64_t round;        /* of heartbeats; confirmed rounds confirm reads and leases */
  uint64_t round_confirmed[REF_RAFT_NODES_MAX];
  uint64_t round_sent_at[REF__RAFT_ROUND_HISTORY];
  bool lease_fenced; /* a transfer was started, so this term has no more leases */
  ref__raft_pending_read *reads;
  uint32_t read_count;

  /* Outputs of the current input. */
  ref__raft_outbox now_box;
  ref__raft_outbox after_box;
  ref_raft_read *reads_done;
  uint64_t persist_first;    /* 0: no entry */
  uint64_t self_acknowledge; /* leader: last entry appended in this input; 0: none */
  uint64_t apply_first;
  uint64_t apply_last;
  uint32_t reads_done_count;
  uint32_t dropped_count;
  bool vote_changed;
  bool vote_unsaved; /* changed by a rejected message; the next outputs persist it */
  bool commit_changed;
  bool snapshot_changed;
  bool snapshot_restored;
  ref_raft_outputs outputs;
};

/* raft.c */
void ref__raft_input_begin(ref_raft *raft, uint64_t now);
bool ref__raft_send(ref_raft *raft, const ref_raft_message *message);
bool ref__raft_send_durable(ref_raft *raft, const ref_raft_message *message);
void ref__raft_reset_election_timer(ref_raft *raft);
void ref__raft_set_vote(ref_raft *raft, uint64_t term, uint8_t vote);
void ref__raft_become_follower(ref_raft *raft, uint64_t term, uint8_t leader);
void ref__raft_reset_role(ref_raft *raft, uint64_t term);
bool ref__raft_promotable(const ref_raft *raft);
bool ref__raft_promised(const ref_raft *raft);

/* raft_follower.c */
dsm_status ref__raft_follower_step(ref_raft *raft, const ref_raft_message *message);
void ref__raft_answer_vote(ref_raft *raft, const ref_raft_message *message);

/* raft_candidate.c */
void ref__raft_campaign(ref_raft *raft, bool pre_vote, bool force);
void ref__raft_learn_commit(ref_raft *raft, const ref_raft_message *message);
void ref__raft_candidate_step(ref_raft *raft, const ref_raft_message *message);

/* raft_leader.c */
void ref__raft_become_leader(ref_raft *raft);
void ref__raft_leader_step(ref_raft *raft, const ref_raft_message *message);
void ref__raft_leader_tick(ref_raft *raft);
bool ref__raft_leader_append(ref_raft *raft, ref_raft_entry *entries, uint32_t count);
void ref__raft_leader_broadcast_append(ref_raft *raft);
void ref__raft_leader_broadcast_heartbeat(ref_raft *raft);
bool ref__raft_leader_send_append(ref_raft *raft, uint8_t node, bool even_if_empty);
void ref__raft_leader_maybe_commit(ref_raft *raft);
bool ref__raft_leader_owns_commit(const ref_raft *raft);

/* raft_apply.c */
void ref__raft_commit_to(ref_raft *raft, uint64_t index);
dsm_status ref__raft_propose_change_now(ref_raft *raft, const ref_raft_change *change);

/* raft_read.c */
void ref__raft_read_request(ref_raft *raft, uint8_t source, uint64_t context);
void ref__raft_read_first_commit(ref_raft *raft);
void ref__raft_read_round_confirmed(ref_raft *raft);
void ref__raft_read_done(ref_raft *raft, uint8_t source, uint64_t context, uint64_t index,
                         uint64_t valid_until);

/* raft_snapshot.c */
bool ref__raft_snapshot_acceptable(const ref_raft *raft, const ref_raft_snapshot *snapshot);
void ref__raft_snapshot_install(ref_raft *raft, const ref_raft_snapshot *snapshot);
bool ref__raft_snapshot_send(ref_raft *raft, uint8_t node);
dsm_status ref__raft_snapshot_receive(ref_raft *raft, const ref_raft_message *message);

#endif
