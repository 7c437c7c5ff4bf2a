/* Replaces the lost segment of a node.
 *
 * A segment is lost if its name is gone or refers to another file. It is also lost if its arena's
 * chain of runs is broken (zeroed or widely corrupt), which cannot be repaired in place, or if its
 * process died in a cluster with recovery "rebuild". A rebuild has three steps:
 *
 *   vacate   moves each stripe whose route names the node to other nodes, from the best replica. An
 *            unlinked segment is a valid source, but a corrupt one is not. If no intact node is
 *            free to take its place, the move just drops that place. If no intact node exists at
 *            all, as in a one-node cluster, a temporary node is created
 *   replace  once no route names the node, creates a new file with a new segment number. Every
 *            process maps it when it sees the new epoch
 *   return   rebalancing moves the stripes back (node/balance.h)
 *
 * All progress is in the routes and the node table, so a restarted rebuild resumes. It holds the
 * lock of the rebalance journal to exclude rebalancing. Only the coordinator runs it, in one
 * thread.
 *
 * Everything moves twice, so that reads and writes continue and no stripe loses an intact replica.
 * Filling the new file under unchanged routes would have to distinguish the readers and stopped
 * writers of the old mapping from those of the new one.
 */
#ifndef DSM_NODE_REBUILD_H
#define DSM_NODE_REBUILD_H

#include "../mem/nodes.h"

typedef enum dsm_loss {
  DSM_LOSS_NONE,
  DSM_LOSS_UNNAMED, /* intact but unlinked, so no other process can open it */
  DSM_LOSS_CORRUPT,
  DSM_LOSS_REQUESTED, /* declared lost by the recovery strategy after a death */
} dsm_loss;

/* With `deep`, also walks the arena. Never reads a truncated segment. */
dsm_loss dsm_loss_detect(dsm_call *call, unsigned node, bool deep);

/* After DSM_LOCK_TIMEOUT or DSM_RETRY, call again later. Completed moves are not undone. */
dsm_status dsm_rebuild(dsm_call *call, unsigned node, dsm_loss loss);

/* Removes the temporary nodes. Call it once no segment is lost. */
void dsm_rebuild_remove_temporaries(dsm_call *call);

#endif
