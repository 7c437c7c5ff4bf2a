/* Raft with membership changes, client sessions and lease reads: the types and functions.
 *
 * Sources: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (2014), and
 * Ongaro's dissertation. Comments name the section that a rule comes from.
 *
 * A dsm_raft is the state of one node: (state, input, now) -> (state, outputs). Each function
 * marked INPUT discards the previous outputs, so the caller first executes or copies them. The seed
 * in the configuration is the only source of randomness. The caller supplies all memory,
 * dsm_raft_bytes of it, once.
 *
 * The caller executes outputs in this order: send_now, the durable writes, send_after_persist,
 * apply. The writes are ordered too, and a crash may preserve any prefix of them: term and vote,
 * truncation of the log after persist_first - 1, a snapshot, entries in ascending order, the commit
 * index. A message in send_after_persist may be addressed to the node itself. Passing it to
 * dsm_raft_step reports that the earlier writes are durable.
 *
 * Only one thread at a time may use a dsm_raft.
 */
#ifndef DSM_PROTO_RAFT_H
#define DSM_PROTO_RAFT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "../base/status.h"

enum { DSM_RAFT_NODES_MAX = 64, DSM_RAFT_NONE = 255, DSM_RAFT_CHANGES_MAX = 16 };

#define DSM_RAFT_TERM_MAX (UINT64_MAX / 2) /* a candidate's term cannot overflow */

typedef enum dsm_raft_role {
  DSM_RAFT_FOLLOWER,
  DSM_RAFT_PRE_CANDIDATE,
  DSM_RAFT_CANDIDATE,
  DSM_RAFT_LEADER
} dsm_raft_role;

/* Message kinds. Columns: NAME, name in traces. */
#define DSM_RAFT_MESSAGE_LIST(X)                                                                   \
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

typedef enum dsm_raft_message_kind {
#define DSM_RAFT_MESSAGE_ENUM(name, text) DSM_RAFT_##name,
  DSM_RAFT_MESSAGE_LIST(DSM_RAFT_MESSAGE_ENUM)
#undef DSM_RAFT_MESSAGE_ENUM
      DSM_RAFT_MESSAGE_KINDS
} dsm_raft_message_kind;

typedef enum dsm_raft_entry_kind {
  DSM_RAFT_EMPTY,         /* a new leader's first entry (5.4.2, 8); has no payload */
  DSM_RAFT_COMMAND,       /* an application command */
  DSM_RAFT_CONFIG,        /* an encoded dsm_raft_change */
  DSM_RAFT_SESSION_OPEN,  /* the new session's number is the index of this entry */
  DSM_RAFT_SESSION_CLOSE, /* closes the session that the entry names */
  DSM_RAFT_ENTRY_KINDS
} dsm_raft_entry_kind;

/* The result of applying an entry. It depends only on the log, so it is equal on every node. */
typedef enum dsm_raft_verdict {
  DSM_RAFT_APPLY,     /* a new entry; execute it */
  DSM_RAFT_DUPLICATE, /* a retry of an applied command; only repeat the reply */
  DSM_RAFT_GAP,       /* an earlier command of the session is missing; the client retries */
  DSM_RAFT_EXPIRED,   /* the session is closed, evicted or unknown; report that */
  DSM_RAFT_REFUSED    /* a change that is invalid for the current membership */
} dsm_raft_verdict;

typedef struct dsm_raft_entry {
  uint64_t index;
  uint64_t term;
  uint64_t session;  /* 0: no de-duplication */
  uint64_t sequence; /* 1, 2, 3 ... within the session */
  const uint8_t *payload;
  uint32_t payload_bytes;
  uint8_t kind;
  uint8_t verdict;
} dsm_raft_entry;

/* Sets of nodes have one bit per node. `outgoing` is empty outside joint consensus. */
typedef struct dsm_raft_membership {
  uint64_t voters;
  uint64_t outgoing;
  uint64_t learners;
  uint64_t learners_next; /* voters of outgoing that become learners when the joint phase ends */
  bool auto_leave;
} dsm_raft_membership;

typedef enum dsm_raft_change_op {
  DSM_RAFT_ADD_VOTER,
  DSM_RAFT_ADD_LEARNER,
  DSM_RAFT_REMOVE
} dsm_raft_change_op;

/* AUTO uses a single step if that is safe, and otherwise joint consensus that ends automatically.
 */
typedef enum dsm_raft_transition {
  DSM_RAFT_AUTO,
  DSM_RAFT_JOINT_IMPLICIT,
  DSM_RAFT_JOINT_EXPLICIT,
  DSM_RAFT_LEAVE_JOINT
} dsm_raft_transition;

typedef struct dsm_raft_change {
  uint8_t transition;
  uint8_t count;
  struct {
    uint8_t op;
    uint8_t node;
  } steps[DSM_RAFT_CHANGES_MAX];
} dsm_raft_change;

typedef struct dsm_raft_session {
  uint64_t id;
  uint64_t sequence;   /* of the last command applied */
  uint64_t used_index; /* of the last entry that named the session; the smallest is evicted first */
} dsm_raft_session;

/* A snapshot without the application's state, which the driver stores under the same index. */
typedef struct dsm_raft_snapshot {
  uint64_t index;
  uint64_t term;
  dsm_raft_membership membership;
  const dsm_raft_session *sessions;
  uint32_t session_count;
} dsm_raft_snapshot;

/* The meaning of `index` and `log_term` depends on the kind. In VOTE they name the candidate's last
 * entry, and in APPEND the entry before the first one sent. In APPEND_REPLY `index` is the matched
 * index; with `reject` it is the probed index, and `log_term` is the hint's term. In VOTE_REPLY
 * `commit` and `log_term` name a committed entry.
 *
 * In an outgoing message `entries` is NULL, and the entries are index + 1 .. index + entry_count of
 * the log (dsm_raft_entry_at). In an incoming message `entries` points to them.
 */
typedef struct dsm_raft_message {
  uint64_t term;
  uint64_t index;
  uint64_t log_term;
  uint64_t commit;
  uint64_t hint;
  uint64_t context; /* heartbeats: the round; reads: the caller's number */
  const dsm_raft_entry *entries;
  const dsm_raft_snapshot *snapshot;
  uint32_t entry_count;
  uint8_t kind;
  uint8_t source;
  uint8_t target;
  bool reject;
  bool force; /* VOTE: requested by the leader, so it overrides leases */
} dsm_raft_message;

typedef struct dsm_raft_read {
  uint64_t context;
  uint64_t index;       /* serve the read once this index is applied */
  uint64_t valid_until; /* lease reads: check the clock against it after reading; otherwise 0 */
} dsm_raft_read;

typedef struct dsm_raft_outputs {
  const dsm_raft_message *send_now;
  const dsm_raft_message *send_after_persist;
  const dsm_raft_read *reads; /* confirmed reads; serve them after applying */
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
  bool persist_snapshot; /* dsm_raft_last_snapshot */
  bool apply_snapshot;   /* the snapshot replaces the application's state before entries apply */
} dsm_raft_outputs;

typedef struct dsm_raft_config {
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
  dsm_raft_membership membership;
} dsm_raft_config;

typedef struct dsm_raft dsm_raft;

/* Call init, then the load functions in this order with the durable state, then start. */
size_t dsm_raft_bytes(const dsm_raft_config *config);
dsm_status dsm_raft_init(void *memory, size_t bytes, const dsm_raft_config *config, dsm_raft **out);
dsm_status dsm_raft_load_vote(dsm_raft *raft, uint64_t term, uint8_t vote);
dsm_status dsm_raft_load_snapshot(dsm_raft *raft, const dsm_raft_snapshot *snapshot);
dsm_status dsm_raft_load_entry(dsm_raft *raft, const dsm_raft_entry *entry);
dsm_status dsm_raft_load_commit(dsm_raft *raft, uint64_t commit);
dsm_status dsm_raft_start(dsm_raft *raft, uint64_t now); /* INPUT */

/* INPUT. `step` returns DSM_CORRUPT if a message contradicts the committed log. Only the term may
 * have changed then, and the next outputs persist it. `propose` fills in the index and term of the
 * entries. It returns DSM_RETRY if another node leads or a transfer is in progress, and
 * DSM_STORE_FULL if the entries do not all fit. */
dsm_status dsm_raft_step(dsm_raft *raft, const dsm_raft_message *message, uint64_t now);
dsm_status dsm_raft_tick(dsm_raft *raft, uint64_t now);
dsm_status dsm_raft_campaign(dsm_raft *raft, uint64_t now);
dsm_status dsm_raft_propose(dsm_raft *raft, dsm_raft_entry *entries, uint32_t count, uint64_t now);
dsm_status dsm_raft_propose_change(dsm_raft *raft, const dsm_raft_change *change, uint64_t now);
dsm_status dsm_raft_transfer(dsm_raft *raft, uint8_t target, uint64_t now);
dsm_status dsm_raft_read_index(dsm_raft *raft, uint64_t context, uint64_t now);
dsm_status dsm_raft_report_unreachable(dsm_raft *raft, uint8_t node, uint64_t now);
dsm_status dsm_raft_report_snapshot(dsm_raft *raft, uint8_t node, bool arrived, uint64_t now);
/* The driver saves the application's state at `applied`. The log may then be compacted. */
dsm_status dsm_raft_take_snapshot(dsm_raft *raft, uint64_t now);
/* No outputs; index <= snapshot index. */
dsm_status dsm_raft_compact(dsm_raft *raft, uint64_t index);

/* INPUT. A follower stops naming its leader until it hears from one again. Its promise stays. */
void dsm_raft_forget_leader(dsm_raft *raft, uint64_t now);

/* Adapts the timers to slow links. It extends the election timeout, and delays this node's
 * campaigns by one round trip per lower node number, so that votes are not split. Leases keep their
 * length, because the other nodes may assume a shorter round trip. No outputs. */
void dsm_raft_set_round_trip(dsm_raft *raft, uint64_t round_trip_us);

const dsm_raft_outputs *dsm_raft_outputs_get(dsm_raft *raft);

/* Read-only access. An entry's payload points into the log and is valid until the next INPUT. */
typedef struct dsm_raft_state {
  uint64_t term;
  uint64_t commit;
  uint64_t applied;
  uint64_t first_index;
  uint64_t last_index;
  uint64_t last_term;
  uint64_t election_at; /* when this node campaigns unless it hears from a leader */
  dsm_raft_membership membership;
  uint8_t vote;
  uint8_t leader;
  uint8_t role;
  uint8_t transfer_target;
} dsm_raft_state;

typedef struct dsm_raft_peer {
  uint64_t match;
  uint64_t next;
  uint32_t inflight_count;
  uint8_t mode; /* dsm_raft_progress_mode */
  bool recently_active;
  bool paused;
} dsm_raft_peer;

void dsm_raft_state_get(const dsm_raft *raft, dsm_raft_state *out);
bool dsm_raft_entry_at(const dsm_raft *raft, uint64_t index, dsm_raft_entry *out);
bool dsm_raft_term_at(const dsm_raft *raft, uint64_t index, uint64_t *out);
bool dsm_raft_peer_get(const dsm_raft *raft, uint8_t node, dsm_raft_peer *out);
const dsm_raft_snapshot *dsm_raft_last_snapshot(const dsm_raft *raft);
const char *dsm_raft_message_name(uint8_t kind);

/* Checks every invariant that holds between two inputs. */
bool dsm_raft_valid(const dsm_raft *raft);

#endif
