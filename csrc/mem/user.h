/* The user that a cluster's files belong to, and its change when a worker drops root privileges.
 *
 * File names contain the creator's user id and never change. A client or owner that has the cluster
 * mapped and has permanently dropped root cannot open or remove these files. It stores its new ids
 * in the control segment. Any process of the cluster that is still root then gives all files to
 * that user, the control segment last. Nodes that run as root switch to that user too.
 *
 *   I  files keep mode 0600, so only root and one user can open them
 *   I  only a process that already maps the control segment can request the change
 *   I  files change their owner once, from root to another user
 *
 * No function takes a lock. If a process is killed, the request stays and another one completes it.
 */
#ifndef DSM_MEM_USER_H
#define DSM_MEM_USER_H

#include "space.h"

#define DSM_SEGMENT_NAME_BYTES 112
/* "/dsm-<uid>-<name>" for control (node < 0), "…-n<k>" for node k. */
void dsm_segment_name_of_user(char *out, unsigned user, const char *cluster, int node);
/* Returns the user id in the file names of the cluster that this process finds by that name. It is
 * the process's own, or 0 if root has given it such a cluster. */
unsigned dsm_user_find(const char *cluster);
/* Returns the user id in this cluster's file names. If this process has dropped root, it first
 * requests the files and waits some seconds for them. That wait times out at most once. */
unsigned dsm_user_claim(const dsm_space *space);
/* Posts this process's request, or as root completes a request. It never waits. */
void dsm_user_serve_request(const dsm_space *space);
/* Gives a new file of the cluster to the cluster's user. */
void dsm_user_share(const dsm_space *space, const dsm_os_segment *file);

#endif
