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

#define DSM_RAFT_TERM_MAX (UINT64_MAX / 2) /* so that no candidate counts past the end */

typedef enum dsm_raft_role {
  DSM_RAFT_FOLLOWER,
  DSM_RAFT_PRE_CANDIDATE,
  DSM_RAFT_CANDIDATE,
  DSM_RAFT_LEADER
} dsm_raft_role;

/* What a message is. Columns: NAME, name in traces. */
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
  DSM_RAFT_EMPTY,   /* what a new leader appends (5.4.2, 8); nothing for the application */
  DSM_RAFT_COMMAND, /* the application's */
  DSM_RAFT_ENTRY_KINDS
} dsm_raft_entry_kind;

typedef struct dsm_raft_entry {
  uint64_t index;
  uint64_t term;
  const uint8_t *payload;
  uint32_t payload_bytes;
  uint8_t kind;
} dsm_raft_entry;

/* Of the last entry in it. What the application had then the driver keeps with it. */
typedef struct dsm_raft_snapshot {
  uint64_t index;
  uint64_t term;
} dsm_raft_snapshot;

/* index and log_term: VOTE the candidate's last entry; APPEND the entry before the first one sent;
 * APPEND_REPLY what is matched or, with reject, the index that was probed, and the hint's term;
 * SNAPSHOT the snapshot's, which the driver sends along.
 * Of a message that goes out, entries is NULL: they are log entries index + 1 .. index +
 * entry_count (dsm_raft_entry_at). Of a message that comes in, entries points to entry_count of
 * them. */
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
  bool force; /* VOTE: asked for by the leader itself, so promises do not stand against it */
} dsm_raft_message;

typedef struct dsm_raft_read {
  uint64_t context;
  uint64_t index; /* serve the read once this index is applied */
} dsm_raft_read;

typedef struct dsm_raft_outputs {
  const dsm_raft_message *send_now;
  const dsm_raft_message *send_after_persist;
  const dsm_raft_read *reads; /* confirmed; to be served after apply */
  uint64_t persist_first;     /* cut the durable log before this index, then write up to last */
  uint64_t persist_last;
  uint64_t apply_first;
  uint64_t apply_last;
  uint32_t send_now_count;
  uint32_t send_after_persist_count;
  uint32_t read_count;
  bool persist_vote;
  bool persist_entries;
  bool persist_snapshot; /* dsm_raft_last_snapshot */
  bool apply_snapshot;   /* the application's state is replaced by the snapshot's, before entries */
} dsm_raft_outputs;

typedef struct dsm_raft_config {
  uint64_t seed;
  uint64_t election_timeout_us; /* a node's own time-out is drawn from [this, twice this) */
  uint64_t heartbeat_us;
  uint32_t log_capacity; /* entries; a power of two */
  uint32_t payload_capacity_bytes;
  uint32_t entries_per_message_max;
  uint32_t payload_bytes_per_message_max;
  uint32_t inflight_max;     /* APPENDs under way to one follower */
  uint32_t message_capacity; /* what finds no room is as good as lost on the way */
  uint32_t read_capacity;
  uint8_t node;
  bool pre_vote;
  bool check_quorum;
  uint64_t voters;   /* bit i stands for node i; this node is one of them, … */
  uint64_t learners; /* … or of those who only get the log (dissertation 4.2.1) */
} dsm_raft_config;

typedef struct dsm_raft dsm_raft;

/* Life: init, then load_* in this order with what an earlier run made durable, then start. */
size_t dsm_raft_bytes(const dsm_raft_config *config);
dsm_status dsm_raft_init(void *memory, size_t bytes, const dsm_raft_config *config, dsm_raft **out);
dsm_status dsm_raft_load_vote(dsm_raft *raft, uint64_t term, uint8_t vote);
dsm_status dsm_raft_load_snapshot(dsm_raft *raft, const dsm_raft_snapshot *snapshot);
dsm_status dsm_raft_load_entry(dsm_raft *raft, const dsm_raft_entry *entry);
dsm_status dsm_raft_start(dsm_raft *raft, uint64_t now); /* INPUT */

/* INPUT. step: DSM_CORRUPT when a message contradicts what is committed; nothing has changed then,
 * but for a newer term, which the next outputs persist.
 * propose: index, term of the entries are filled in; DSM_RETRY when another node leads or when
 * leadership is being handed over, DSM_STORE_FULL when the log has no room for all of them. */
dsm_status dsm_raft_step(dsm_raft *raft, const dsm_raft_message *message, uint64_t now);
dsm_status dsm_raft_tick(dsm_raft *raft, uint64_t now);
dsm_status dsm_raft_propose(dsm_raft *raft, dsm_raft_entry *entries, uint32_t count, uint64_t now);
dsm_status dsm_raft_transfer(dsm_raft *raft, uint8_t target, uint64_t now);
dsm_status dsm_raft_read_index(dsm_raft *raft, uint64_t context, uint64_t now);
/* The application's state at commit is saved by the driver; the log may then be compacted. */
dsm_status dsm_raft_take_snapshot(dsm_raft *raft, uint64_t now);
dsm_status dsm_raft_compact(dsm_raft *raft, uint64_t index); /* no outputs; index <= snapshot's */

/* Adapts the timers to slow links. `extra_us` extends the fixed part of the election timeout.
 * `stagger_us` delays only this node's campaigns, so that votes are not split. No outputs. */
void dsm_raft_extend_timeouts(dsm_raft *raft, uint64_t extra_us, uint64_t stagger_us);

const dsm_raft_outputs *dsm_raft_outputs_get(dsm_raft *raft);

/* Looks only. An entry's payload points into the log: good until the next INPUT. */
typedef struct dsm_raft_state {
  uint64_t term;
  uint64_t commit; /* also what has been handed out to apply */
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
