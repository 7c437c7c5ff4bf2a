/* Creates a cluster's segments, locks, routes and arenas, and stores the magic last. */
#define _GNU_SOURCE
#include <string.h>

#include "../array/array_directory.h"
#include "../base/crash.h"
#include "../mem/arena.h"
#include "../mem/decision.h"
#include "../mem/store_file.h"
#include "../proto/hash_ring.h"
#include "../stripe/stripe.h"
#include "../transaction/commit_slot.h"
#include "../sync/sync_names.h"
#include "balance.h"
#include "node_lifecycle.h"
#include "cluster.h"
#include "event.h"
#include "fitting.h"
#include "lifetime.h"
#include "registry.h"

#define HEARTBEAT_MS 100u
#define SUSPECT_MS 1000u
#define TIMEOUT_MS 3000u

static dsm_status store_full(dsm_call *call, dsm_status status, uint64_t bytes) {
  return dsm_fail_if_full(call, status, "no space for the cluster's tables", -1, bytes);
}

static dsm_status populate_range(dsm_call *call, uint64_t offset, uint64_t bytes) {
  return store_full(call, dsm_os_segment_populate(&call->space->control, offset, bytes), bytes);
}

static dsm_status init_locks(const dsm_space *space) {
  DSM_TRY(dsm_os_mutex_init(&dsm_space_control(space)->registry.mutex));
  DSM_TRY(dsm_os_mutex_init(&dsm_space_balance(space)->lock.mutex));
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++)
    DSM_TRY(dsm_os_mutex_init(&dsm_space_lock(space, stripe)->mutex));
  for (uint32_t node = 0; node < DSM_NODES_MAX; node++)
    DSM_TRY(dsm_os_mutex_init(&dsm_space_node_lock(space, node)->mutex));
  DSM_TRY(dsm_event_init(space));
  return dsm_decision_init(space);
}

/* Reserves the memory to inspect, checkpoint, delete and stop, even when the store is full
 * (I-9). */
static dsm_status reserve(dsm_call *call) {
  const dsm_layout *layout = &call->space->layout;
  uint64_t stripes = call->space->stripe_count;
  DSM_TRY(populate_range(call, layout->snapshot, sizeof(dsm_snapshot_shm)));
  DSM_TRY(
      populate_range(call, layout->snapshot_stripes, stripes * sizeof(dsm_snapshot_stripe_shm)));
  DSM_TRY(populate_range(call, layout->snapshot_pins, (uint64_t)DSM_SNAPSHOT_PINS_MAX * 8));
  return store_full(call, dsm_commit_slot_reserve(call), sizeof(dsm_decision_shm));
}

/* Backs the tables that every cluster uses, but of the slots only the first ones. */
static dsm_status populate_tables(dsm_call *call) {
  const dsm_layout *layout = &call->space->layout;
  uint64_t facts = layout->events + offsetof(dsm_events_shm, facts);
  DSM_TRY(populate_range(call, 0, layout->participants));
  DSM_TRY(populate_range(call, layout->routes, facts - layout->routes));
  DSM_TRY(populate_range(call, layout->sync_names, layout->region_counts - layout->sync_names));
  DSM_TRY(populate_range(call, layout->mailboxes, offsetof(dsm_mailboxes_shm, wakeups)));
  DSM_TRY(populate_range(call, layout->mailboxes + offsetof(dsm_mailboxes_shm, workers),
                         layout->worker_max * sizeof(dsm_worker_shm)));
  return dsm_registry_populate(call, 0, layout->backed_slots);
}

static dsm_status create_control(dsm_call *call, const dsm_config_shm *config,
                                 const dsm_options *options) {
  dsm_space *space = call->space;
  dsm_control_shm *control = dsm_space_control(space);
  DSM_TRY(populate_tables(call));
  control->layout_version = DSM_LAYOUT_VERSION;
  control->word_bytes = sizeof(void *);
  control->config = *config;
  control->config_check = dsm_config_checksum(config);
  dsm_store_relaxed_u32(&control->detached, options->ownerless ? DSM_DETACHED : DSM_OWNED);
  dsm_lifetime_init(space, options->ownerless ? options->linger_ms : DSM_LINGER_SERVED);
  dsm_store_relaxed_u64(&control->epoch, 1);
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &control->region_count, 0);
  dsm_sync_names_init(space);
  dsm_array_directory_init(space);
  dsm_nodes_init(space, config->node_count);
  DSM_TRY(init_locks(space));
  DSM_TRY(reserve(call));
  return dsm_balance_first_routes(space);
}

/* Removes the node segments of a former cluster whose control segment is gone. A sweeper may hold
 * one for a few microseconds. */
static dsm_status sweep_nodes(dsm_call *call, const char *cluster) {
  char name[DSM_SEGMENT_NAME_BYTES];
  for (int node = 0; node < (int)DSM_NODES_MAX; node++) {
    bool alone, removed = false;
    dsm_segment_name(name, cluster, node);
    while (!removed) {
      dsm_status status = dsm_os_segment_alone(name, &alone);
      if (status == DSM_NO_CLUSTER) break;
      DSM_TRY(status);
      if (!alone)
        return dsm_fail(call, DSM_EXISTS, "another process is using a segment of that name", node,
                        -1, 0, 0);
      dsm_os_segment_sweep(name, &removed);
    }
    DSM_CRASH_POINT("create.swept");
  }
  return DSM_OK;
}

static dsm_status create(dsm_call *call, dsm_cluster *cluster, const dsm_config_shm *config,
                         const dsm_options *options) {
  char name[DSM_SEGMENT_NAME_BYTES];
  dsm_space *space = call->space;
  dsm_status status = dsm_layout_compute(config, &space->layout);
  if (status != DSM_OK)
    return dsm_fail(call, status,
                    "the sizes of the cluster are invalid (segment_bytes={left}, stripes={right}); "
                    "use larger segments or fewer stripes",
                    -1, -1, config->node_segment_bytes, config->stripe_count);
  DSM_TRY(dsm__cluster_configure(cluster, config));
  space->node_count = config->node_count;
  space->user = dsm_os_user();
  dsm_space_segment_name(name, space, -1);
  status = dsm_os_segment_create(name, space->layout.control_bytes, DSM_CREATING_MAGIC, true,
                                 &space->control);
  if (status == DSM_EXISTS) return DSM_RETRY; /* another process is already creating it */
  DSM_TRY(store_full(call, status, DSM_PAGE_BYTES));
  DSM_CRASH_POINT("create.control");
  DSM_TRY(sweep_nodes(call, config->name));
  DSM_TRY(create_control(call, config, options));
  for (uint32_t node = 0; node < space->node_count; node++) DSM_TRY(dsm_node_make(call, node, 1));
  DSM_TRY(dsm_nodes_follow(call));
  dsm_participant_kind kind = options->ownerless ? DSM_PARTICIPANT_CLIENT : DSM_PARTICIPANT_OWNER;
  DSM_TRY(dsm_registry_join(call, kind, -1, &space->participant));
  dsm_control_shm *control = dsm_space_control(space);
  dsm_store_release_u32(&control->state, DSM_STATE_RUNNING);
  DSM_CRASH_POINT("create.filled");
  return DSM_OK;
}

void dsm_cluster_reveal(dsm_cluster *cluster) {
  dsm_control_shm *control = dsm_space_control(&cluster->space);
  dsm_store_release_u64((dsm_atomic_u64 *)(void *)&control->magic, DSM_CONTROL_MAGIC);
  DSM_CRASH_POINT("create.revealed");
  dsm_lifetime_begin(cluster);
}

static void configure(dsm_config_shm *config, const dsm_options *options) {
  *config = (dsm_config_shm){
      .cluster_id = dsm_os_random_u64(),
      .hash_seed = options->hash_seed ? options->hash_seed : dsm_os_random_u64(),
      .pid_namespace = dsm_os_pid_namespace(),
      .created_ns = dsm_os_realtime_ns(),
      .node_count = options->node_count,
      .stripe_count = options->stripe_count,
      .replicas = options->replicas <= DSM_REPLICAS_MAX ? (uint8_t)options->replicas : 0,
      .worker_max = options->worker_count > DSM_NODES_MAX ? (uint16_t)options->worker_count : 0,
      .virtual_nodes =
          options->virtual_nodes ? options->virtual_nodes : DSM_HASH_RING_VIRTUAL_NODES,
      .scrub_kib_per_s = options->scrub_kib_per_s};
  config->detection = options->detection;
  if (config->detection.heartbeat_ms == 0)
    config->detection = (dsm_detection_shm){.heartbeat_ms = HEARTBEAT_MS,
                                            .suspect_ms = SUSPECT_MS,
                                            .timeout_ms = TIMEOUT_MS,
                                            .recovery = DSM_ON_DEATH_TAKEOVER};
  strncpy(config->name, options->name, sizeof config->name - 1);
  uint64_t bytes =
      options->node_segment_bytes ? options->node_segment_bytes : dsm_store_capacity_bytes(config);
  config->node_segment_bytes = (bytes + DSM_PAGE_BYTES - 1) & ~(uint64_t)(DSM_PAGE_BYTES - 1);
}

/* Removes the segments that this call created, and no others of the same name. */
static void destroy(dsm_cluster *cluster, const char *name) {
  char segment[DSM_SEGMENT_NAME_BYTES];
  dsm_space *space = &cluster->space;
  for (int node = DSM_NODES_MAX - 1; node >= -1; node--) {
    const dsm_os_segment *created = &space->segments[1 + node];
    dsm_segment_name(segment, name, node);
    if (created->base) dsm_os_segment_unlink_own(segment, created);
  }
  dsm__cluster_free(cluster);
}

dsm_status dsm_cluster_create(const dsm_options *options, dsm_cluster **out, dsm_fault *fault) {
  *fault = (dsm_fault){.node = -1, .stripe = -1};
  dsm_cluster *cluster = dsm__cluster_new();
  if (!cluster) return DSM_OS;
  dsm_call call = dsm_call_make(&cluster->space, 0);
  dsm_config_shm config;
  configure(&config, options);
  /* Since an opener failed to attach, another may have created the cluster, written and left. */
  dsm_status status = dsm_cluster_clear(config.name, DSM_CLEAR_EXPIRED);
  if (status == DSM_EXISTS)
    dsm_fail(&call, status, "another process is using a segment of that name", -1, -1, 0, 0);
  if (status == DSM_OK || status == DSM_NO_CLUSTER)
    status = dsm_config_fit(&call, &config, options->node_segment_bytes != 0);
  if (status == DSM_OK) {
    cluster->fork_flag = dsm_os_fork_flag_open();
    status = cluster->fork_flag ? create(&call, cluster, &config, options) : DSM_OS;
  }
  if (status != DSM_OK) {
    *fault = call.fault;
    destroy(cluster, config.name);
    return status;
  }
  if (!options->hash_seed) dsm_cluster_reveal(cluster);
  *out = cluster;
  return DSM_OK;
}
