/* A leader's view of one follower: how far its log matches, and how fast to send to it.
 *
 * The three modes add flow control to section 5.3. Their names come from etcd's implementation.
 *
 *   PROBE      the match point is unknown; one APPEND is sent per heartbeat interval
 *   REPLICATE  the logs agree up to match; at most inflight_max APPENDs are unanswered
 *   SNAPSHOT   the follower needs compacted entries; nothing is sent until it answers the snapshot
 *
 *   I  match < next. In SNAPSHOT mode, next is one past the snapshot
 */
#ifndef DSM_PROTO_RAFT_PROGRESS_H
#define DSM_PROTO_RAFT_PROGRESS_H

#include "raft.h"

typedef enum dsm_raft_progress_mode {
  DSM_RAFT_PROBE,
  DSM_RAFT_REPLICATE,
  DSM_RAFT_SENDING_SNAPSHOT
} dsm_raft_progress_mode;

typedef struct dsm__raft_progress {
  uint64_t match;
  uint64_t next;
  uint64_t sent_commit; /* the largest commit index sent, to avoid resending it */
  uint64_t snapshot_index;
  uint64_t snapshot_sent_at;
  uint64_t *inflight; /* ring of the last index of each unanswered APPEND that carried entries */
  uint32_t inflight_start;
  uint32_t inflight_count;
  uint8_t mode;
  bool paused; /* PROBE: a probe is in flight; REPLICATE: the window is full */
  bool recently_active;
} dsm__raft_progress;

void dsm__raft_progress_reset(dsm__raft_progress *p, uint64_t match, uint64_t next);
void dsm__raft_progress_probe(dsm__raft_progress *p);
void dsm__raft_progress_replicate(dsm__raft_progress *p);
void dsm__raft_progress_snapshot(dsm__raft_progress *p, uint64_t index, uint64_t now);
bool dsm__raft_progress_is_paused(const dsm__raft_progress *p);
/* Records a sent APPEND with `count` entries, ending at index `last`. */
void dsm__raft_progress_sent(dsm__raft_progress *p, uint64_t last, uint32_t count,
                             uint32_t inflight_max);
/* Records an acknowledgment up to `index`. False if it carries no new information. */
bool dsm__raft_progress_matched(dsm__raft_progress *p, uint64_t index, uint32_t inflight_max);
/* Records a rejection of the entry at `probed`. `hint` is the next index to try. False if stale. */
bool dsm__raft_progress_refused(dsm__raft_progress *p, uint64_t probed, uint64_t hint);

#endif
