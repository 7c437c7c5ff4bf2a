/* Creates and frees a handle. Ends a cluster by setting its state and unlinking its segments. */
#include "cluster_state.h"

#include <stdlib.h>
#include <string.h>

#include "../array/array_directory.h"
#include "../base/crash.h"
#include "../cache/make_space.h"
#include "../mem/lock.h"
#include "../mem/user.h"
#include "../object/stripe_lock.h"
#include "../proto/hash_ring.h"
#include "../proto/placement.h"
#include "../stripe/packing.h"
#include "registry.h"

#define UNLINK_WAIT_MS 200u

dsm_cluster *dsm__cluster_new(void) {
  dsm_cluster *cluster = calloc(1, sizeof *cluster);
  if (!cluster) return NULL;
  cluster->space.participant = DSM_NOBODY;
  cluster->space.evictor = &dsm_cache_evictor;
  cluster->space.release_deferred = dsm_stripes_release_deferred;
  cluster->successor = -1;
  dsm_store_relaxed_u64(&cluster->references, 1);
  return cluster;
}

/* Fills space->packed from the placement that the cluster was created with. */
static dsm_status compute_packing(dsm_space *space) {
  if (!space->layout.packed_copies) return DSM_OK;
  uint32_t weights[DSM_NODES_MAX] = {0}, counts[DSM_NODES_MAX] = {0};
  dsm_placement_list lists[DSM_PACKED_STRIPES_MAX];
  dsm_placement_rules rules = {space->stripe_count, space->replicas, weights,
                               space->config.virtual_nodes};
  for (unsigned node = 0; node < space->config.node_count; node++)
    weights[node] = DSM_HASH_RING_WEIGHT_ONE;
  void *scratch = malloc(dsm_placement_bytes(&rules));
  if (!scratch) return DSM_OS;
  memset(lists, DSM_PLACEMENT_NO_NODE, sizeof lists);
  dsm_status status = dsm_placement_plan(&rules, scratch, lists);
  free(scratch);
  for (uint32_t stripe = 0; stripe < space->stripe_count && status == DSM_OK; stripe++)
    for (uint32_t i = 0; i < space->replicas; i++) {
      unsigned node = lists[stripe].nodes[i];
      if (counts[node] < dsm_packing_capacity(&space->layout))
        space->packed[i][stripe] = (uint16_t)(counts[node]++ << 6 | (1 + node));
    }
  return status;
}

dsm_status dsm__cluster_configure(dsm_cluster *cluster, const dsm_config_shm *config) {
  dsm_space *space = &cluster->space;
  space->config = *config;
  space->hash_seed = config->hash_seed;
  space->stripe_count = config->stripe_count;
  space->stripe_shift = 64 - (uint32_t)__builtin_ctz(config->stripe_count);
  space->replicas = config->replicas;
  memcpy(cluster->name, config->name, sizeof cluster->name - 1);
  return compute_packing(space);
}

void dsm__cluster_free(dsm_cluster *cluster) {
  dsm_nodes_close(&cluster->space);
  dsm_os_segment_close(&cluster->space.control);
  dsm_os_fork_flag_close(cluster->fork_flag);
  free(cluster);
}

/* Removes a handover file that no successor has read (nodes/releases.py). If the file is
 * that of a later cluster of this name, its node writes it again. */
static void unlink_handover(const dsm_space *space, uint32_t node) {
  static const char suffix[] = "-next";
  char name[DSM_SEGMENT_NAME_BYTES + sizeof suffix];
  dsm_space_segment_name(name, space, (int)node);
  memcpy(name + strlen(name), suffix, sizeof suffix);
  dsm_os_segment_unlink(name);
}

void dsm_cluster_unlink_own(dsm_cluster *cluster) {
  char segment[DSM_SEGMENT_NAME_BYTES];
  dsm_space *space = &cluster->space;
  dsm_call call = dsm_call_make(space, UNLINK_WAIT_MS);
  dsm_lock_shm *lock = &dsm_space_control(space)->registry;
  bool must_repair = false;
  /* The lock keeps other participants from unlinking a name between the check and the unlink, and
   * outsiders cannot while the segment is held. If the lock's holder is stopped, continue without
   * it. The race window is only a few microseconds. */
  bool locked = dsm_lock_take(&call, lock, &must_repair) == DSM_OK;
  if (locked && must_repair) dsm_lock_repaired(lock, DSM_OK);
  /* Include nodes that joined after the last update of the mappings. */
  dsm_nodes_catch_up(&call);
  for (uint32_t node = 0; node < space->node_count; node++) {
    unlink_handover(space, node);
    if (!space->nodes[node].base) continue;
    dsm_space_segment_name(segment, space, (int)node);
    dsm_os_segment_unlink_own(segment, &space->nodes[node]);
    DSM_CRASH_POINT("cluster.unlinked");
  }
  dsm_array_unlink_all(space);
  dsm_space_segment_name(segment, space, -1);
  dsm_os_segment_unlink_own(segment, &space->control);
  if (locked) dsm_lock_drop(lock);
}

void dsm_cluster_stop(dsm_cluster *cluster) {
  dsm_user_claim(&cluster->space); /* while processes that can respond still run */
  dsm_store_relaxed_u32(&cluster->guard.stopped, 1);
  dsm_store_release_u32(&dsm_space_control(&cluster->space)->state, DSM_STATE_STOPPING);
  dsm_registry_wake(&cluster->space);
}
