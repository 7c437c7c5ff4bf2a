/* The types and functions of Raft. A dsm_raft is one node's state, and makes no callbacks.
 *
 * Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (2014), and
 * Ongaro's dissertation. Comments cite the section that each rule comes from.
 *
 * It is a pure state machine: (state, input, now) -> (state, outputs). Every call marked INPUT
 * discards the previous outputs, so the caller must first perform or copy them. The seed in the
 * configuration is the only source of randomness. The caller provides all memory once, in the size
 * that dsm_raft_bytes returns.
 *
 * The caller performs the outputs in this order:
 *
 *   1  send send_now immediately
 *   2  persist the term and vote, the truncation of the log after persist_first - 1, a snapshot,
 *      and the entries in ascending order. A crash may keep any prefix of this sequence
 *   3  send send_after_persist
 *   4  apply
 *
 * A message in send_after_persist may be addressed to the node itself. Pass it to dsm_raft_step
 * once everything before it is durable; this is how the node learns of durability.
 *
 * The set of voters never changes. A node's replacement inherits all its durable state.
 *
 * Only one thread at a time may use a dsm_raft.
 */
#ifndef DSM_PROTO_RAFT_H
#define DSM_PROTO_RAFT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "../base/status.h"

enum { DSM_RAFT_NODES_MAX = 64, DSM_RAFT_NONE = 255 };

#define DSM_RAFT_TERM_MAX (UINT64_MAX / 2) /* prevents overflow when a candidate increments it */

typedef enum dsm_raft_role {
  DSM_RAFT_FOLLOWER,
  DSM_RAFT_PRE_CANDIDATE,
  DSM_RAFT_CANDIDATE,
  DSM_RAFT_LEADER
} dsm_raft_role;

/* The message kinds. The columns are the NAME and the name in traces. */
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
  DSM_RAFT_EMPTY,   /* appended by a new leader (5.4.2, 8); the application ignores it */
  DSM_RAFT_COMMAND, /* an application command */
  DSM_RAFT_ENTRY_KINDS
} dsm_raft_entry_kind;

typedef struct dsm_raft_entry {
  uint64_t index;
  uint64_t term;
  const uint8_t *payload;
  uint32_t payload_bytes;
  uint8_t kind;
} dsm_raft_entry;

/* The index and term of a snapshot's last entry. The driver stores the application's state. */
typedef struct dsm_raft_snapshot {
  uint64_t index;
  uint64_t term;
} dsm_raft_snapshot;

/* The meaning of `index` and `log_term` depends on the kind:
 *   VOTE          the candidate's last entry
 *   APPEND        the entry before the first one sent
 *   APPEND_REPLY  the matched index; with `reject`, the probed index and the hint's term
 *   SNAPSHOT      the snapshot's last entry; the driver sends the snapshot's data
 *
 * In an outgoing message, `entries` is NULL and stands for log entries index + 1 to index +
 * entry_count (dsm_raft_entry_at). In an incoming message, it points to entry_count entries.
 */
typedef struct dsm_raft_message {
  uint64_t term;
  uint64_t index;
  uint64_t log_term;
  uint64_t commit;
  uint64_t hint;
  uint64_t context; /* heartbeats: the round; reads: the caller's number */
  const dsm_raft_entry *entries;
  uint32_t entry_count;
  uint8_t kind;
  uint8_t source;
  uint8_t target;
  bool reject;
  bool force; /* VOTE: the leader requested this election, so leader promises do not apply */
} dsm_raft_message;

typedef struct dsm_raft_read {
  uint64_t context;
  uint64_t index; /* serve the read once this index is applied */
} dsm_raft_read;

typedef struct dsm_raft_outputs {
  const dsm_raft_message *send_now;
  const dsm_raft_message *send_after_persist;
  const dsm_raft_read *reads; /* confirmed reads; serve them after applying */
  /* Truncate the durable log from this index, then write up to persist_last. */
  uint64_t persist_first;
  uint64_t persist_last;
  uint64_t apply_first;
  uint64_t apply_last;
  uint32_t send_now_count;
  uint32_t send_after_persist_count;
  uint32_t read_count;
  bool persist_vote;
  bool persist_entries;
  bool persist_snapshot; /* see dsm_raft_last_snapshot */
  bool apply_snapshot;   /* load the snapshot into the application before applying entries */
} dsm_raft_outputs;

typedef struct dsm_raft_config {
  uint64_t seed;
  uint64_t election_timeout_us; /* each node draws its timeout from [this, 2 * this) */
  uint64_t heartbeat_us;
  uint32_t log_capacity; /* entries; a power of two */
  uint32_t payload_capacity_bytes;
  uint32_t entries_per_message_max;
  uint32_t payload_bytes_per_message_max;
  uint32_t inflight_max;     /* APPENDs in flight to one follower */
  uint32_t message_capacity; /* messages beyond this are dropped, as if lost in transit */
  uint32_t read_capacity;
  uint8_t node;
  bool pre_vote;
  bool check_quorum;
  uint64_t voters;   /* bit i stands for node i; this node is a voter or a learner */
  uint64_t learners; /* nodes that only receive the log (dissertation 4.2.1) */
} dsm_raft_config;

typedef struct dsm_raft dsm_raft;

/* Call init, then the load functions in this order with an earlier run's durable state, then
 * start. */
size_t dsm_raft_bytes(const dsm_raft_config *config);
dsm_status dsm_raft_init(void *memory, size_t bytes, const dsm_raft_config *config, dsm_raft **out);
dsm_status dsm_raft_load_vote(dsm_raft *raft, uint64_t term, uint8_t vote);
dsm_status dsm_raft_load_snapshot(dsm_raft *raft, const dsm_raft_snapshot *snapshot);
dsm_status dsm_raft_load_entry(dsm_raft *raft, const dsm_raft_entry *entry);
dsm_status dsm_raft_start(dsm_raft *raft, uint64_t now); /* INPUT */

/* Each of these is an INPUT.
 *
 * dsm_raft_step returns DSM_CORRUPT if a message contradicts committed entries. Nothing has changed
 * then, except for a newer term, which the next outputs persist.
 *
 * dsm_raft_propose fills in the entries' index and term. It returns DSM_RETRY if another node leads
 * or leadership is being transferred, and DSM_STORE_FULL if the log cannot hold all entries.
 */
dsm_status dsm_raft_step(dsm_raft *raft, const dsm_raft_message *message, uint64_t now);
dsm_status dsm_raft_tick(dsm_raft *raft, uint64_t now);
dsm_status dsm_raft_propose(dsm_raft *raft, dsm_raft_entry *entries, uint32_t count, uint64_t now);
dsm_status dsm_raft_transfer(dsm_raft *raft, uint8_t target, uint64_t now);
dsm_status dsm_raft_read_index(dsm_raft *raft, uint64_t context, uint64_t now);
/* The driver saves the application's state at the commit index. The log may then be compacted. */
dsm_status dsm_raft_take_snapshot(dsm_raft *raft, uint64_t now);
/* No outputs; index <= snapshot index. */
dsm_status dsm_raft_compact(dsm_raft *raft, uint64_t index);

/* Adapts the timers to slow links. `extra_us` extends the fixed part of the election timeout.
 * `stagger_us` delays only this node's campaigns, so that votes are not split. No outputs. */
void dsm_raft_extend_timeouts(dsm_raft *raft, uint64_t extra_us, uint64_t stagger_us);

const dsm_raft_outputs *dsm_raft_outputs_get(dsm_raft *raft);

/* Read-only queries. An entry's payload points into the log and is valid until the next INPUT. */
typedef struct dsm_raft_state {
  uint64_t term;
  uint64_t commit; /* also the last index that was output for applying */
  uint64_t first_index;
  uint64_t election_at; /* when this node campaigns unless it hears from a leader */
  uint8_t vote;
  uint8_t leader;
  uint8_t role;
} dsm_raft_state;

void dsm_raft_state_get(const dsm_raft *raft, dsm_raft_state *out);
bool dsm_raft_entry_at(const dsm_raft *raft, uint64_t index, dsm_raft_entry *out);
bool dsm_raft_term_at(const dsm_raft *raft, uint64_t index, uint64_t *out);
const dsm_raft_snapshot *dsm_raft_last_snapshot(const dsm_raft *raft);
const char *dsm_raft_message_name(uint8_t kind);

#endif
