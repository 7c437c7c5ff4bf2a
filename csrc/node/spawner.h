/* Starts nodes without Python: the first node of an ownerless cluster, and replacement nodes.
 *
 * The coordinator's Python code may compute for hours, so its service thread starts replacements
 * itself. It uses a command and an environment that were recorded at process start. A cluster
 * without a live node has no coordinator. A process that needs one starts the lowest node, which
 * starts the others.
 *
 *   I  while a node has no live process, starts are attempted one at a time, with a growing delay
 *      after failures. The registry rejects a second process for a node, so a start left in
 *      progress by an earlier coordinator is harmless
 *   I  the spawner reaps exactly the processes that it started. Other children belong to Python
 *   I  if several processes start the first node concurrently, only one succeeds. The new process
 *      holds a file lock from before its start until it has joined
 *
 * Only the service thread calls these functions, with two exceptions. Any thread may call
 * dsm_spawner_set. dsm_spawner_begin is for processes without a service thread, one thread at a
 * time.
 *
 * The first node is started as a grandchild, without an exit signal. A server that waits for its
 * own children or handles SIGCHLD thus never sees it.
 */
#ifndef DSM_NODE_SPAWNER_H
#define DSM_NODE_SPAWNER_H

#include "cluster.h"

/* Copies both NULL-terminated lists. A node's command line is `command`, its number and "-1". */
dsm_status dsm_spawner_set(dsm_cluster *cluster, const char *const *command,
                           const char *const *environment);
/* Frees the copied lists. */
void dsm_spawner_close(dsm_cluster *cluster);

/* Starts missing nodes and reaps exited ones. Does nothing before dsm_spawner_set. */
void dsm_spawner_replace(dsm_call *call, dsm_cluster *cluster, uint64_t now_ns);

/* True if no owner or node is alive to start the missing nodes. */
bool dsm_spawner_due(const dsm_space *space);
/* If a start is due, starts the lowest node as a detached process. Returns DSM_EXISTS if another
 * process was faster, DSM_NOT_FOUND if no node needs starting, or DSM_OS. */
dsm_status dsm_spawner_begin(dsm_call *call, dsm_cluster *cluster);

#endif
