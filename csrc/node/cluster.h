/* A cluster in this process: creating or attaching its segments, joining it, and closing it.
 *
 * Creation initializes all segments first and stores the control segment's magic last. An attaching
 * process thus sees a complete cluster or none, and gets DSM_RETRY while the creator is alive. The
 * next creator removes the remains of a killed one (I-11).
 *
 * The last reference frees a handle. Views hold references, so closing a cluster never unmaps
 * memory that is still in use.
 *
 * Any number of processes may run dsm_cluster_create and dsm_cluster_attach concurrently.
 */
#ifndef DSM_NODE_CLUSTER_H
#define DSM_NODE_CLUSTER_H

#include "cluster_state.h"
#include "registry.h"

/* How long a cluster that nobody owns stays when all have left, in ms; or: */
#define DSM_LINGER_FOREVER DSM_SEAL_VALUE_MASK
#define DSM_LINGER_SERVED (DSM_SEAL_VALUE_MASK - 1) /* as long as it has nodes */

typedef struct dsm_options {
  const char *name;
  uint32_t node_count, replicas, stripe_count;
  uint64_t node_segment_bytes; /* reserved, not taken; 0: as much as the file system holds */
  dsm_detection_shm detection; /* zeros: 100 ms between beats, suspected after 1 s, hung after 3 */
  uint32_t scrub_kib_per_s;    /* of each node's scrubber; 0: none */
  uint64_t hash_seed;          /* of an earlier cluster that is to be filled again; 0: random */
  uint32_t virtual_nodes;      /* 0: DSM_HASH_RING_VIRTUAL_NODES */
  bool ownerless;              /* nobody becomes the owner; */
  uint64_t linger_ms;          /* … and so long it stays when the last has left */
} dsm_options;

/* DSM_EXISTS, DSM_RETRY while somebody else makes or ends one of that name, DSM_STORE_FULL,
 * DSM_USAGE. The caller has one reference, and is the owner. */
dsm_status dsm_cluster_create(const dsm_options *options, dsm_cluster **out, dsm_fault *fault);

/* With a seed given, nobody can attach until this is called: who is filled again appears whole. */
void dsm_cluster_reveal(dsm_cluster *cluster);

/* Attaches as a client or as the process of a node. DSM_RETRY while the cluster is being made or
 * ended, DSM_NO_CLUSTER, DSM_CORRUPT, DSM_LAYOUT, DSM_TOO_MANY. The first to come where nobody was
 * left takes it up: reaps the dead, and verifies what they had in hand. */
dsm_status dsm_cluster_attach(const char *name, int node, dsm_cluster **out, dsm_fault *fault);

/* After a fork: gives the child its own participant on the mappings it inherited; `slot` is what
 * dsm_cluster_fork_prepare returned in the parent, or DSM_NOBODY. */
dsm_status dsm_cluster_fork_join(dsm_cluster *cluster, uint32_t slot, dsm_fault *fault);
/* Before a fork: a participant that holds copies of our pins for the child; DSM_NOBODY if none. */
uint32_t dsm_cluster_fork_prepare(dsm_cluster *cluster);
/* After it, in both: from here on the child keeps the cluster by itself. */
void dsm_cluster_fork_end(dsm_cluster *cluster);

/* Ends this process's part in it; who is the last may end the cluster. Then drops a reference. */
void dsm_cluster_leave(dsm_cluster *cluster);
void dsm_cluster_ref(dsm_cluster *cluster);
/* Drops a reference. The last one retires the participant and unmaps. */
void dsm_cluster_unref(dsm_cluster *cluster);
/* The same for as long as a thread is inside a call: a forked child has none of these threads. */
void dsm_cluster_enter(dsm_cluster *cluster);
void dsm_cluster_exit(dsm_cluster *cluster);

typedef enum dsm_clearing {
  DSM_CLEAR_EXPIRED, /* nobody is there, and its time is over */
  DSM_CLEAR_UNUSED,  /* nobody is there */
  DSM_CLEAR_ANY,     /* whoever is there is told that it has stopped */
} dsm_clearing;
/* Ends what has that name, whole or half made, and removes all its names: DSM_EXISTS if it is
 * spared, DSM_RETRY while somebody makes or removes it, DSM_NO_CLUSTER if there is nothing. From
 * any number of processes at once. */
dsm_status dsm_cluster_clear(const char *name, dsm_clearing which);

/* Removes the names of all segments. Mappings stay valid until they are closed. */
void dsm_cluster_unlink(const char *name);

/* From now on the cluster outlives its owner, until dsm_cluster_stop. */
void dsm_cluster_detach(dsm_cluster *cluster);
/* Tells that this participant's process has started up; a node's later ones verify its segment
 * before (takeover.h), which takes some milliseconds, and at most about DSM_TAKEOVER_NS. */
void dsm_cluster_ready(dsm_cluster *cluster);

#endif
