/* A cluster's handle in this process, and the cluster's run state. Used by cluster.c and its
 * components (service threads, lifetime, spawner).
 */
#ifndef DSM_NODE_CLUSTER_STATE_H
#define DSM_NODE_CLUSTER_STATE_H

#include "../mem/nodes.h"
#include "header_guard.h"

struct dsm_service;
struct dsm_spawner;
struct dsm_protocol;

typedef struct dsm_cluster {
  dsm_space space;
  char name[DSM_CLUSTER_NAME_BYTES];
  const volatile uint32_t *fork_flag;
  struct dsm_service *service;
  struct dsm_spawner *spawner;       /* how this process starts nodes, if it is the one to */
  dsm_atomic_u64 next_spawner;       /* … and how from its next look on: a pointer, or 0 */
  const struct dsm_protocol *custom; /* how it drives protocols that are written in Python */
  dsm_atomic_u64 references;         /* threads inside calls << 32 | the others */
  dsm_atomic_u32 closed;
  bool keeps;    /* it lives on for us (lifetime.h) */
  int successor; /* while we fork: what the child is to have of that; -1 */
  dsm_header_guard guard;
} dsm_cluster;
/* A handle with one reference that maps nothing yet; NULL without memory. */
dsm_cluster *dsm__cluster_new(void);
/* Takes over a configuration whose layout has been computed. */
void dsm__cluster_configure(dsm_cluster *cluster, const dsm_config_shm *config);
/* Unmaps and frees. */
void dsm__cluster_free(dsm_cluster *cluster);

/* Removes the names of the cluster's segments, as often and from as many processes as may be: a
 * name that means another segment by now, since the cluster was ended and started anew, is kept. */
void dsm_cluster_unlink_own(dsm_cluster *cluster);

static inline dsm_cluster_state dsm_cluster_state_read(const dsm_cluster *cluster) {
  return (dsm_cluster_state)dsm_load_relaxed_u32(&dsm_space_control(&cluster->space)->state);
}

/* True if the cluster was asked to end. */
static inline bool dsm_cluster_stopping(const dsm_cluster *cluster) {
  return dsm_cluster_state_read(cluster) == DSM_STATE_STOPPING;
}

/* Whose word is damaged is told by what this process knows, and runs. */
static inline bool dsm_cluster_running(const dsm_cluster *cluster) {
  return DSM_LIKELY(dsm_cluster_state_read(cluster) == DSM_STATE_RUNNING) ||
         dsm_header_guard_state(&cluster->guard, &cluster->space) == DSM_STATE_RUNNING;
}

/* Asks every participant to leave: operations end in "closed" from here on. */
void dsm_cluster_stop(dsm_cluster *cluster);

static inline bool dsm_cluster_forked(const dsm_cluster *cluster) {
  return *cluster->fork_flag == 0;
}

#endif
