/* Encodes and decodes Raft's messages between members. A log entry is a cut (member.h). */
#ifndef DSM_CONSENSUS_RAFT_MESSAGE_H
#define DSM_CONSENSUS_RAFT_MESSAGE_H

#include "../proto/raft.h"
#include "member.h"

#define DSM_RAFT_ENTRIES_SENT 100u /* entries per message */

/* A snapshot: the latest cuts as of one log entry. The replicas' data stays in the cluster. */
typedef struct dsm_raft_cuts_snapshot {
  uint64_t index, term, positions[DSM_GROUP_SIZE_MAX];
} dsm_raft_cuts_snapshot;

/* A received message, with all the data that it points to. */
typedef struct dsm_raft_received {
  dsm_raft_message message;
  dsm_raft_cuts_snapshot point; /* for a SNAPSHOT */
  dsm_raft_snapshot snapshot;
  dsm_raft_entry entries[DSM_RAFT_ENTRIES_SENT];
  uint64_t cuts[DSM_RAFT_ENTRIES_SENT];
} dsm_raft_received;

void dsm_raft_message_send(dsm_member *member, const dsm_raft *raft,
                           const dsm_raft_cuts_snapshot *snapshot, const dsm_raft_message *message);
/* Returns false if the message is malformed. */
bool dsm_raft_message_read(const dsm_member *member, const dsm_message *message,
                           dsm_raft_received *out);
int dsm_raft_message_describe(const dsm_message *message, char *text, size_t capacity);

/* The voters and learners of a region. They never change, so they are neither sent nor saved. */
dsm_raft_membership dsm_raft_membership_of(const dsm_member *member);
dsm_raft_snapshot dsm_raft_snapshot_of(const dsm_member *member,
                                       const dsm_raft_cuts_snapshot *point);
dsm_raft_entry dsm_raft_cut_entry(uint64_t index, uint64_t term, uint64_t kind,
                                  const uint64_t *cut);

#endif
