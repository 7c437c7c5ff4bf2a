/* Starting nodes without Python: the first of an ownerless cluster, and those that replace others.
 *
 * The coordinator's own Python may compute for hours; its service thread starts the successor by
 * itself, from a command and an environment that were noted when this process began. Where no node
 * lives, there is no coordinator: whoever needs one starts the lowest, and that one the others.
 *
 *   I  a start is tried while the node has no living process, one at a time, ever later after vain
 *      ones; the registry refuses a second process for a node, so that a start which an earlier
 *      coordinator had under way is harmless
 *   I  what we start we reap, and nothing else: other children are Python's
 *
 *   I  of any number of processes that start the first node at once, one does: the new process has
 *      a file lock on it from before its start until it has joined
 *
 * In the service thread alone, but for dsm_spawner_set, which any thread may call, and
 * dsm_spawner_begin, which is for processes that have none, one thread at a time.
 */
#ifndef DSM_NODE_SPAWNER_H
#define DSM_NODE_SPAWNER_H

#include "cluster.h"

/* Copies both lists, which end with NULL. A node is started by the command, its number and "-1". */
dsm_status dsm_spawner_set(dsm_cluster *cluster, const char *const *command,
                           const char *const *environment);
/* Frees what was set. */
void dsm_spawner_close(dsm_cluster *cluster);

/* Starts who is missing and reaps who has ended. Nothing without dsm_spawner_set. */
void dsm_spawner_replace(dsm_call *call, dsm_cluster *cluster, uint64_t now_ns);

/* Whether neither the owner nor a node lives, who would start those that are missing. */
bool dsm_spawner_due(const dsm_space *space);
/* If so: starts the lowest node, as nobody's child. DSM_EXISTS if somebody else was faster,
 * DSM_NOT_FOUND if none is to be started, DSM_OS. */
dsm_status dsm_spawner_begin(dsm_call *call, dsm_cluster *cluster);

#endif
