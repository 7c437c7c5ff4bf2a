/* The internals of a dsm_raft, and the functions that its source files share. Not for Raft's users.
 *
 * raft.c handles terms, votes, dispatch and outputs. raft_follower.c, raft_candidate.c and
 * raft_leader.c implement the roles. raft_read.c handles reads, raft_snapshot.c snapshots and
 * compaction, and raft_start.c memory and loading.
 *
 *   I  base <= commit <= last
 *   I  a leader's term is that of the last entry that it appended
 *   I  only a leader has pending reads or a transfer target
 */
#ifndef DSM_PROTO_RAFT_STATE_H
#define DSM_PROTO_RAFT_STATE_H

#include "../base/check.h"
#include "quorum.h"
#include "raft.h"
#include "raft_log.h"
#include "raft_progress.h"

/* Slots that proposals leave free, so that new leaders can append their empty entries to a log that
 * clients have filled. */
enum { DSM__RAFT_SLOTS_RESERVED = 8 };

typedef struct dsm__raft_pending_read {
  uint64_t context;
  uint64_t index; /* the commit index at the request; 0: waits for this term's first commit */
  uint64_t round;
  uint8_t source;
} dsm__raft_pending_read;

typedef struct dsm__raft_outbox {
  dsm_raft_message *messages;
  uint32_t count;
} dsm__raft_outbox;

struct dsm_raft {
  dsm_raft_config config;
  uint64_t extra_us, stagger_us; /* dsm_raft_extend_timeouts; `config` includes extra_us */
  uint64_t term;
  uint64_t commit;
  uint64_t now;
  uint64_t random;
  uint8_t vote;
  uint8_t leader;
  uint8_t role;
  uint8_t transfer_target;
  bool started;

  /* Deadlines. A node that heard from a leader grants no vote before `promised_until`. */
  uint64_t election_at;
  uint64_t heartbeat_at;
  uint64_t quorum_check_at;
  uint64_t promised_until;
  uint64_t transfer_until;

  dsm__raft_log log;
  dsm_raft_snapshot snapshot;

  /* Candidate. */
  uint64_t votes_granted;
  uint64_t votes_refused;

  /* Leader. */
  dsm__raft_progress progress[DSM_RAFT_NODES_MAX];
  uint64_t round; /* heartbeat round; a confirmed round confirms its reads */
  uint64_t round_confirmed[DSM_RAFT_NODES_MAX];
  dsm__raft_pending_read *reads;
  uint32_t read_count;

  /* Outputs of the current input. */
  dsm__raft_outbox now_box;
  dsm__raft_outbox after_box;
  dsm_raft_read *reads_done;
  uint64_t persist_first;    /* 0: no entry */
  uint64_t self_acknowledge; /* leader: last entry appended in this input; 0: none */
  uint64_t apply_first;
  uint64_t apply_last;
  uint32_t reads_done_count;
  bool vote_changed;
  bool vote_unsaved; /* changed by a rejected message; persist with the next outputs */
  bool snapshot_changed;
  bool snapshot_restored;
  dsm_raft_outputs outputs;
};

static inline uint64_t dsm__raft_bit(uint8_t node) {
  return UINT64_C(1) << node;
}

/* raft.c */
void dsm__raft_input_begin(dsm_raft *raft, uint64_t now);
bool dsm__raft_send(dsm_raft *raft, const dsm_raft_message *message);
bool dsm__raft_send_durable(dsm_raft *raft, const dsm_raft_message *message);
void dsm__raft_reset_election_timer(dsm_raft *raft);
void dsm__raft_set_vote(dsm_raft *raft, uint64_t term, uint8_t vote);
void dsm__raft_become_follower(dsm_raft *raft, uint64_t term, uint8_t leader);
void dsm__raft_reset_role(dsm_raft *raft, uint64_t term);
void dsm__raft_commit_to(dsm_raft *raft, uint64_t index);

/* raft_follower.c */
dsm_status dsm__raft_follower_step(dsm_raft *raft, const dsm_raft_message *message);
void dsm__raft_answer_vote(dsm_raft *raft, const dsm_raft_message *message);

/* raft_candidate.c */
void dsm__raft_campaign(dsm_raft *raft, bool pre_vote, bool force);
void dsm__raft_candidate_step(dsm_raft *raft, const dsm_raft_message *message);

/* raft_leader.c */
void dsm__raft_become_leader(dsm_raft *raft);
void dsm__raft_leader_step(dsm_raft *raft, const dsm_raft_message *message);
void dsm__raft_leader_tick(dsm_raft *raft);
void dsm__raft_leader_broadcast_heartbeat(dsm_raft *raft);
bool dsm__raft_leader_owns_commit(const dsm_raft *raft);

/* raft_read.c */
void dsm__raft_read_request(dsm_raft *raft, uint8_t source, uint64_t context);
void dsm__raft_read_first_commit(dsm_raft *raft);
void dsm__raft_read_round_confirmed(dsm_raft *raft);
void dsm__raft_read_done(dsm_raft *raft, uint8_t source, uint64_t context, uint64_t index);

/* raft_snapshot.c */
bool dsm__raft_snapshot_send(dsm_raft *raft, uint8_t node);
void dsm__raft_snapshot_receive(dsm_raft *raft, const dsm_raft_message *message);

#endif
