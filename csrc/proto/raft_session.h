/* Client sessions, which apply a retried command once (dissertation, section 6.3).
 *
 * The table changes only when entries are applied, so it is equal on all nodes at the same index.
 * Snapshots include it. A full table evicts the least recently used session. The commands of a
 * session are applied in sequence without gaps, because a skipped command's retry would look like a
 * duplicate.
 */
#ifndef DSM_PROTO_RAFT_SESSION_H
#define DSM_PROTO_RAFT_SESSION_H

#include "raft.h"

typedef struct dsm__raft_sessions {
  dsm_raft_session *table; /* ascending by id, so that two nodes' tables compare byte for byte */
  uint32_t count;
  uint32_t capacity;
} dsm__raft_sessions;

dsm_raft_verdict dsm__raft_sessions_apply(dsm__raft_sessions *sessions,
                                          const dsm_raft_entry *entry);
bool dsm__raft_sessions_valid(const dsm__raft_sessions *sessions);

#endif
