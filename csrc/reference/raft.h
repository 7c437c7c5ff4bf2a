/* Raft with membership changes, client sessions and lease reads: the types and functions.
 *
 * Sources: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (2014), and
 * Ongaro's dissertation. Comments name the section that a rule comes from.
 *
 * A ref_raft is the state of one node: (state, input, now) -> (state, outputs). Each function
 * marked INPUT discards the previous outputs, so the caller first executes or copies them. The seed
 * in the configuration is the only source of randomness. The caller supplies all memory,
 * ref_raft_bytes of it, once.
 *
 * The caller executes outputs in this order: send_now, the durable writes, send_after_persist,
 * apply. The writes are ordered too, and a crash may preserve any prefix of them: term and vote,
 * truncation of the log after persist_first - 1, a snapshot, entries in ascending order, the commit
 * index. A message in send_after_persist may be addressed to the node itself. Passing it to
 * ref_raft_step reports that the earlier writes are durable.
 *
 * Only one thread at a time may use a ref_raft.
 */
#ifndef DSM_REFERENCE_RAFT_H
#define DSM_REFERENCE_RAFT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "../base/status.h"

enum { REF_RAFT_NODES_MAX = 64, REF_RAFT_NONE = 255, REF_RAFT_CHANGES_MAX = 16 };

#define REF_RAFT_TERM_MAX (UINT64_MAX / 2) /* a candidate's term cannot overflow */

typedef enum ref_raft_role {
  REF_RAFT_FOLLOWER,
  REF_RAFT_PRE_CANDIDATE,
  REF_RAFT_CANDIDATE,
  REF_RAFT_LEADER
} ref_raft_role;

/* Message kinds. Columns: NAME, name in traces. */
#define REF_RAFT_MESSAGE_LIST(X)                                                                   \
  X(PRE_VOTE, "pre_vote")                                                                          \
  X(PRE_VOTE_REPLY, "pre_vote_reply")                                                              \
  X(VOTE, "vote")                                                                                  \
  X(VOTE_REPLY, "vote_reply")                                                                      \
  X(APPEND, "append")                                                                              \
  X(APPEND_REPLY, "append_reply")                                                                  \
  X(HEARTBEAT, "heartbeat")                                                                        \
  X(HEARTBEAT_REPLY, "heartbeat_reply")                                                            \
  X(SNAPSHOT, "snapshot")                                                                          \
  X(TIMEOUT_NOW, "timeout_now")                                                                    \
  X(READ_INDEX, "read_index")                                                                      \
  X(READ_INDEX_REPLY, "read_index_reply")

typedef enum ref_raft_message_kind {
#define REF_RAFT_MESSAGE_ENUM(name, text) REF_RAFT_##name,
  REF_RAFT_MESSAGE_LIST(REF_RAFT_MESSAGE_ENUM)
#undef REF_RAFT_MESSAGE_ENUM
      REF_RAFT_MESSAGE_KINDS
} ref_raft_message_kind;

typedef enum ref_raft_entry_kind {
  REF_RAFT_EMPTY,         /* a new leader's first entry (5.4.2, 8); has no payload */
  REF_RAFT_COMMAND,       /* an application command */
  REF_RAFT_CONFIG,        /* an encoded ref_raft_change */
  REF_RAFT_SESSION_OPEN,  /* the new session's number is the index of this entry */
  REF_RAFT_SESSION_CLOSE, /* closes the session that the entry names */
  REF_RAFT_ENTRY_KINDS
} ref_raft_entry_kind;

/* The result of applying an entry. It depends only on the log, so it is equal on every node. */
typedef enum ref_raft_verdict {
  REF_RAFT_APPLY,     /* a new entry; execute it */
  REF_RAFT_DUPLICATE, /* a retry of an applied command; only repeat the reply */
  REF_RAFT_GAP,       /* an earlier command of the session is missing; the client retries */
  REF_RAFT_EXPIRED,   /* the session is closed, evicted or unknown; report that */
  REF_RAFT_REFUSED    /* a change that is invalid for the current membership */
} ref_raft_verdict;

typedef struct ref_raft_entry {
  uint64_t index;
  uint64_t term;
  uint64_t session;  /* 0: no de-duplication */
  uint64_t sequence; /* 1, 2, 3 ... within the session */
  const uint8_t *payload;
  uint32_t payload_bytes;
  uint8_t kind;
  uint8_t verdict;
} ref_raft_entry;

/* Sets of nodes have one bit per node. `outgoing` is empty outside joint consensus. */
typedef struct ref_raft_membership {
  uint64_t voters;
  uint64_t outgoing;
  uint64_t learners;
  uint64_t learners_next; /* voters of outgoing that become learners when the joint phase ends */
  bool auto_leave;
} ref_raft_membership;

typedef enum ref_raft_change_op {
  REF_RAFT_ADD_VOTER,
  REF_RAFT_ADD_LEARNER,
  REF_RAFT_REMOVE
} ref_raft_change_op;

/* AUTO uses a single step if that is safe, and otherwise joint consensus that ends automatically.
 */
typedef enum ref_raft_transition {
  REF_RAFT_AUTO,
  REF_RAFT_JOINT_IMPLICIT,
  REF_RAFT_JOINT_EXPLICIT,
  REF_RAFT_LEAVE_JOINT
} ref_raft_transition;

typedef struct ref_raft_change {
  uint8_t transition;
  uint8_t count;
  struct {
    uint8_t op;
    uint8_t node;
  } steps[REF_RAFT_CHANGES_MAX];
} ref_raft_change;

typedef struct ref_raft_session {
  uint64_t id;
  uint64_t sequence;   /* of the last command applied */
  uint64_t used_index; /* of the last entry that named the session; the smallest is evicted first */
} ref_raft_session;

/* A snapshot without the application's state, which the driver stores under the same index. */
typedef struct ref_raft_snapshot {
  uint64_t index;
  uint64_t term;
  ref_raft_membership membership;
  const ref_raft_session *sessions;
  uint32_t session_count;
} ref_raft_snapshot;

/* The meaning of `index` and `log_term` depends on the kind. In VOTE they name the candidate's last
 * entry, and in APPEND the entry before the first one sent. In APPEND_REPLY `index` is the matched
 * index; with `reject` it is the probed index, and `log_term` is the hint's term. In VOTE_REPLY
 * `commit` and `log_term` name a committed entry.
 *
 * In an outgoing message `entries` is NULL, and the entries are index + 1 .. index + entry_count of
 * the log (ref_raft_entry_at). In an incoming message `entries` points to them.
 */
typedef struct ref_raft_message {
  uint64_t term;
  uint64_t index;
  uint64_t log_term;
  uint64_t commit;
  uint64_t hint;
  uint64_t context; /* heartbeats: the round; reads: the caller's number */
  const ref_raft_entry *entries;
  const ref_raft_snapshot *snapshot;
  uint32_t entry_count;
  uint8_t kind;
  uint8_t source;
  uint8_t target;
  bool reject;
  bool force; /* VOTE: requested by the leader, so it overrides leases */
} ref_raft_message;

typedef struct ref_raft_read {
  uint64_t context;
  uint64_t index;       /* serve the read once this index is applied */
  uint64_t valid_until; /* lease reads: check the clock against it after reading; otherwise 0 */
} ref_raft_read;

typedef struct ref_raft_outputs {
  const ref_raft_message *send_now;
  const ref_raft_message *send_after_persist;
  const ref_raft_read *reads; /* confirmed reads; serve them after applying */
  uint64_t persist_first;     /* truncate the durable log from here, then write up to last */
  uint64_t persist_last;
  uint64_t apply_first;
  uint64_t apply_last;
  uint32_t send_now_count;
  uint32_t send_after_persist_count;
  uint32_t read_count;
  uint32_t dropped_count; /* messages that did not fit; they count as lost */
  bool persist_vote;
  bool persist_commit;
  bool persist_entries;
  bool persist_snapshot; /* ref_raft_last_snapshot */
  bool apply_snapshot;   /* the snapshot replaces the application's state before entries apply */
} ref_raft_outputs;

typedef struct ref_raft_config {
  uint64_t seed;
  uint64_t election_timeout_us; /* each timeout is drawn from [this, twice this) */
  uint64_t heartbeat_us;
  uint64_t clock_drift_ppm; /* the largest difference in clock rates; shortens leases */
  uint32_t log_capacity;    /* entries; a power of two */
  uint32_t payload_capacity_bytes;
  uint32_t entries_per_message_max;
  uint32_t payload_bytes_per_message_max;
  uint32_t inflight_max; /* unanswered APPENDs per follower */
  uint32_t message_capacity;
  uint32_t read_capacity;
  uint32_t session_capacity;
  uint8_t node;
  bool pre_vote;
  bool check_quorum;
  bool lease_reads; /* needs check_quorum */
  ref_raft_membership membership;
} ref_raft_config;

typedef struct ref_raft ref_raft;

/* Call init, then the load functions in this order with the durable state, then start. */
size_t ref_raft_bytes(const ref_raft_config *config);
dsm_status ref_raft_init(void *memory, size_t bytes, const ref_raft_config *config, ref_raft **out);
dsm_status ref_raft_load_vote(ref_raft *raft, uint64_t term, uint8_t vote);
dsm_status ref_raft_load_snapshot(ref_raft *raft, const ref_raft_snapshot *snapshot);
dsm_status ref_raft_load_entry(ref_raft *raft, const ref_raft_entry *entry);
dsm_status ref_raft_load_commit(ref_raft *raft, uint64_t commit);
dsm_status ref_raft_start(ref_raft *raft, uint64_t now); /* INPUT */

/* INPUT. `step` returns DSM_CORRUPT if a message contradicts the committed log. Only the term may
 * have changed then, and the next outputs persist it. `propose` fills in the index and term of the
 * entries. It returns DSM_RETRY if another node leads or a transfer is in progress, and
 * DSM_STORE_FULL if the entries do not all fit. */
dsm_status ref_raft_step(ref_raft *raft, const ref_raft_message *message, uint64_t now);
dsm_status ref_raft_tick(ref_raft *raft, uint64_t now);
dsm_status ref_raft_campaign(ref_raft *raft, uint64_t now);
dsm_status ref_raft_propose(ref_raft *raft, ref_raft_entry *entries, uint32_t count, uint64_t now);
dsm_status ref_raft_propose_change(ref_raft *raft, const ref_raft_change *change, uint64_t now);
dsm_status ref_raft_transfer(ref_raft *raft, uint8_t target, uint64_t now);
dsm_status ref_raft_read_index(ref_raft *raft, uint64_t context, uint64_t now);
dsm_status ref_raft_report_unreachable(ref_raft *raft, uint8_t node, uint64_t now);
dsm_status ref_raft_report_snapshot(ref_raft *raft, uint8_t node, bool arrived, uint64_t now);
/* The driver saves the application's state at `applied`. The log may then be compacted. */
dsm_status ref_raft_take_snapshot(ref_raft *raft, uint64_t now);
/* No outputs; index <= snapshot index. */
dsm_status ref_raft_compact(ref_raft *raft, uint64_t index);

const ref_raft_outputs *ref_raft_outputs_get(ref_raft *raft);

/* Read-only access. An entry's payload points into the log and is valid until the next INPUT. */
typedef struct ref_raft_state {
  uint64_t term;
  uint64_t commit;
  uint64_t applied;
  uint64_t first_index;
  uint64_t last_index;
  uint64_t last_term;
  uint64_t election_at; /* when this node campaigns unless it hears from a leader */
  ref_raft_membership membership;
  uint8_t vote;
  uint8_t leader;
  uint8_t role;
  uint8_t transfer_target;
} ref_raft_state;

typedef struct ref_raft_peer {
  uint64_t match;
  uint64_t next;
  uint32_t inflight_count;
  uint8_t mode; /* dsm_raft_progress_mode */
  bool recently_active;
  bool paused;
} ref_raft_peer;

void ref_raft_state_get(const ref_raft *raft, ref_raft_state *out);
bool ref_raft_entry_at(const ref_raft *raft, uint64_t index, ref_raft_entry *out);
bool ref_raft_term_at(const ref_raft *raft, uint64_t index, uint64_t *out);
bool ref_raft_peer_get(const ref_raft *raft, uint8_t node, ref_raft_peer *out);
const ref_raft_snapshot *ref_raft_last_snapshot(const ref_raft *raft);
const char *ref_raft_message_name(uint8_t kind);

/* Checks every invariant that holds between two inputs. */
bool ref_raft_valid(const ref_raft *raft);

#endif
