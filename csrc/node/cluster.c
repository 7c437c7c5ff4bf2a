/* Attaches to a cluster, counts references, and leaves. creation.c creates clusters. */
#include "cluster.h"

#include "../array/array_directory.h"
#include "../base/crash.h"
#include "../mem/headers.h"
#include "../mem/lock.h"
#include "../mem/user.h"
#include "../object/decay.h"
#include "../os/os_held_file.h"
#include "../sync/sync.h"
#include "adoption.h"
#include "takeover.h"
#include "ending.h"
#include "file_locks.h"
#include "fork_pins.h"
#include "lifetime.h"
#include "registry.h"
#include "report.h"
#include "service.h"
#include "spawner.h"

#define INSIDE (1ull << 32) /* unit of the references held by threads inside calls */
#define FOLLOW_POLLS 60
#define FOLLOW_PAUSE_US 50000u
#define ATTACH_WAIT_MS 2000u
#define UNLINK_WAIT_MS 200u

void dsm_cluster_unlink(const char *name) {
  char segment[DSM_SEGMENT_NAME_BYTES];
  for (uint32_t node = 0; node < DSM_NODES_MAX; node++) {
    dsm_segment_name(segment, name, (int)node);
    dsm_os_segment_unlink(segment);
    DSM_CRASH_POINT("cluster.unlinked");
  }
  dsm_segment_name(segment, name, -1);
  dsm_os_segment_unlink(segment);
}

static dsm_status check_control(dsm_call *call, dsm_cluster *cluster, const char *name) {
  dsm_space *space = call->space;
  dsm_control_shm *control = dsm_space_control(space);
  /* The creator may not have backed this page yet, or may have been killed first. Reading it would
   * then raise SIGBUS if the file system is full (I-9). */
  DSM_TRY(dsm_os_segment_populate(&space->control, 0, DSM_PAGE_BYTES));
  if (!dsm_headers_control_valid(control)) dsm_headers_control_restore(name, control);
  uint64_t magic = dsm_load_acquire_u64((const dsm_atomic_u64 *)(const void *)&control->magic);
  if (magic != DSM_CONTROL_MAGIC)
    return dsm_fail(call, magic == DSM_CREATING_MAGIC ? DSM_NO_CLUSTER : DSM_CORRUPT,
                    "the control segment has the wrong magic number", -1, -1, magic,
                    DSM_CONTROL_MAGIC);
  if (control->layout_version != DSM_LAYOUT_VERSION || control->word_bytes != sizeof(void *))
    return dsm_fail(call, DSM_LAYOUT, "the layout version is incompatible", -1, -1,
                    control->layout_version, DSM_LAYOUT_VERSION);
  dsm_config_shm config = control->config;
  if (dsm_config_checksum(&config) != control->config_check ||
      dsm_layout_compute(&config, &space->layout) != DSM_OK)
    return dsm_fail(call, DSM_CORRUPT, "the cluster's configuration is corrupt", -1, -1,
                    control->config_check, 0);
  if (space->control.bytes != space->layout.control_bytes)
    return dsm_fail(call, DSM_CORRUPT, "the control segment has the wrong size", -1, -1,
                    space->control.bytes, space->layout.control_bytes);
  return dsm__cluster_configure(cluster, &config);
}

/* Whether the recorded pids are those of another PID namespace. */
static bool is_foreign(const dsm_space *space) {
  return space->config.pid_namespace != dsm_os_pid_namespace();
}

/* Does the takeover of each node's segment, because no node process exists to do it. */
static void take_over_all_nodes(dsm_call *call) {
  dsm_space *space = call->space;
  dsm_registry_retire_dead(call);
  for (uint32_t node = 0; node < space->node_count; node++)
    if (dsm_space_present(space, node)) dsm_takeover(call, node);
}

/* If there is a coordinator, it is replacing any unlinked segment, so wait for the table to
 * change. */
static dsm_status follow_with_retries(dsm_call *call) {
  dsm_status status = dsm_nodes_follow(call);
  for (int attempts = 0;
       status == DSM_RETRY && attempts < FOLLOW_POLLS && !dsm_spawner_due(call->space);
       attempts++) {
    dsm_os_pause(FOLLOW_PAUSE_US);
    status = dsm_nodes_follow(call);
  }
  return status == DSM_RETRY ? DSM_CORRUPT : status;
}

/* No process has provided the store file. */
static dsm_status fail_without_store_file(dsm_call *call, dsm_cluster *cluster, bool alone) {
  const dsm_space *space = call->space;
  if (dsm_os_file_locked(&space->control, DSM_FILE_LOCK_KEEPING))
    return dsm_os_held_file_fail_hidden();
  if (alone) {
    dsm_cluster_stop(cluster);
    dsm_cluster_unlink_own(cluster);
  }
  return dsm_fail(call, DSM_NO_CLUSTER, "its memory has ended with its last process", -1, -1, 0, 0);
}

/* An incomplete control segment is still being created, or its creator was killed. */
static dsm_status await_control(dsm_call *call, dsm_cluster *cluster, const char *name) {
  dsm_status status = check_control(call, cluster, name);
  if (status == DSM_NO_CLUSTER && dsm_os_file_locked(&call->space->control, DSM_FILE_LOCK_KEEPING))
    return dsm_fail(call, DSM_RETRY, "the cluster is being created", -1, -1, 0, 0);
  return status;
}

static dsm_status refuse_stopping(dsm_call *call, dsm_cluster *cluster, int node) {
  if (node == DSM_CLIENT && dsm_ending_is_retained(cluster))
    return dsm_fail(call, DSM_RETRY, "the cluster is being saved", -1, -1, 0, 0);
  return dsm_fail(call, DSM_NO_CLUSTER, "the cluster is stopping", -1, -1, 0, 0);
}

static dsm_status attach(dsm_call *call, dsm_cluster *cluster, const char *name, int node) {
  bool alone = false;
  if (node == DSM_CLIENT) DSM_TRY(dsm_lifetime_enter(call, &alone));
  DSM_TRY(await_control(call, cluster, name));
  if (is_foreign(call->space)) return dsm_adopt_cluster(call);
  dsm_user_serve_request(call->space); /* before any lock, which the requesting process may hold */
  dsm_cluster_state state = dsm_cluster_state_read(cluster);
  if (state == DSM_STATE_STOPPING) return refuse_stopping(call, cluster, node);
  dsm_status status = follow_with_retries(call);
  /* A stop since that check may have unlinked the segments. */
  if (status != DSM_OK && dsm_cluster_state_read(cluster) == DSM_STATE_STOPPING)
    return refuse_stopping(call, cluster, node);
  DSM_TRY(status == DSM_NOT_FOUND ? fail_without_store_file(call, cluster, alone) : status);
  if (dsm_lifetime_orphaned(cluster)) {
    dsm_cluster_stop(cluster);
    dsm_cluster_unlink_own(cluster);
    return dsm_fail(call, DSM_NO_CLUSTER, "its owner was killed", -1, -1, 0, 0);
  }
  if (state != DSM_STATE_RUNNING && state != DSM_STATE_STARTING) {
    if (dsm_spawner_due(call->space))
      return dsm_fail(call, DSM_CORRUPT, "the cluster's state word is invalid", -1, -1, state,
                      DSM_STATE_RUNNING);
    dsm_header_guard_state(&cluster->guard, call->space);
  }
  bool stores =
      node >= 0 && node < (int)DSM_NODES_MAX && dsm_space_present(call->space, (unsigned)node);
  if (node >= 0 && !stores && !dsm_space_storeless(call->space, node))
    return dsm_fail(call, DSM_USAGE, "the node does not exist", node, -1, 0, 0);
  dsm_participant_kind kind = node < 0 ? DSM_PARTICIPANT_CLIENT : DSM_PARTICIPANT_NODE;
  uint32_t participant;
  DSM_TRY(dsm_registry_join_reclaiming(call, kind, node, &participant));
  call->space->participant = participant;
  if (node >= 0) dsm_user_serve_request(call->space); /* a node switches before it runs a task */
  if (alone && dsm_spawner_due(call->space)) take_over_all_nodes(call);
  if (node == DSM_CLIENT) dsm_lifetime_begin(cluster);
  return DSM_OK;
}

dsm_status dsm_cluster_attach(const char *name, int node, dsm_cluster **out, dsm_fault *fault) {
  char segment[DSM_SEGMENT_NAME_BYTES];
  *fault = (dsm_fault){.node = -1, .stripe = -1};
  dsm_cluster *cluster = dsm__cluster_new();
  if (!cluster) return DSM_OS;
  dsm_call call = dsm_call_make(&cluster->space, ATTACH_WAIT_MS);
  cluster->space.user = dsm_user_find(name);
  dsm_segment_name_of_user(segment, cluster->space.user, name, -1);
  dsm_status status = dsm_os_segment_open(segment, &cluster->space.control);
  if (status == DSM_OK) {
    cluster->fork_flag = dsm_os_fork_flag_open();
    status = cluster->fork_flag ? attach(&call, cluster, name, node) : DSM_OS;
  }
  if (status == DSM_CORRUPT && !call.fault.what)
    dsm_fail(&call, status, "the control segment has the wrong size", -1, -1,
             cluster->space.control.bytes, 0);
  if (status != DSM_OK) {
    *fault = call.fault;
    dsm__cluster_free(cluster);
    return status;
  }
  *out = cluster;
  return DSM_OK;
}

void dsm_cluster_fork_prepare(dsm_cluster *cluster) {
  dsm_space *space = &cluster->space;
  if (!dsm_cluster_forked(cluster)) dsm_user_claim(space); /* the file is opened again below */
  if (cluster->keeps && dsm_header_guard_detached(&cluster->guard, space))
    cluster->successor = dsm_os_segment_hand_over(&space->control, DSM_FILE_LOCK_KEEPING);
}

void dsm_cluster_fork_end(dsm_cluster *cluster) {
  bool successor = cluster->successor >= 0;
  if (dsm_cluster_forked(cluster)) {
    if (successor) dsm_os_segment_inherit(&cluster->space.control, cluster->successor);
    cluster->keeps = successor; /* otherwise the file lock is the parent's */
  } else if (successor) {
    dsm_os_close(cluster->successor);
  }
  cluster->successor = -1;
}

dsm_status dsm_cluster_fork_join(dsm_cluster *cluster, dsm_fault *fault) {
  uint32_t slot = cluster->space.participant;
  dsm_call call = dsm_call_make(&cluster->space, ATTACH_WAIT_MS);
  dsm_os_fork_flag_close(cluster->fork_flag);
  cluster->fork_flag = dsm_os_fork_flag_open();
  dsm_nodes_forked(&cluster->space);
  cluster->guard = (dsm_header_guard){0};
  cluster->service = NULL; /* the thread exists only in the parent */
  dsm_store_relaxed_u64(&cluster->references, dsm_load_relaxed_u64(&cluster->references) % INSIDE);
  dsm_status status = cluster->fork_flag ? DSM_OK : DSM_OS;
  if (cluster->fork_pins.inherited && status == DSM_OK)
    status = dsm_registry_fill(&cluster->space, DSM_PARTICIPANT_CLIENT);
  else if (status == DSM_OK)
    status = dsm_registry_join_reclaiming(&call, DSM_PARTICIPANT_CLIENT, -1, &slot);
  cluster->fork_pins.inherited = false;
  *fault = call.fault;
  if (status != DSM_OK) return status;
  cluster->space.participant = slot;
  dsm_user_serve_request(&cluster->space);
  return DSM_OK;
}

/* Removes the files of a killed creator. No other process is using them. */
static dsm_status remove_incomplete(const dsm_space *space, const char *name) {
  char segment[DSM_SEGMENT_NAME_BYTES];
  bool removed;
  for (uint32_t node = 0; node < DSM_NODES_MAX; node++) {
    dsm_segment_name(segment, name, (int)node);
    dsm_os_segment_sweep(segment, &removed);
    DSM_CRASH_POINT("clear.swept");
  }
  dsm_segment_name(segment, name, -1);
  return dsm_os_segment_unlink_own(segment, &space->control);
}

/* The linger time of another layout cannot be read, so such a cluster never counts as expired. */
static bool lingers_in_other_layout(const dsm_control_shm *control) {
  return control->layout_version && control->layout_version != DSM_LAYOUT_VERSION &&
         dsm_load_acquire_u32(&control->detached) == DSM_DETACHED;
}

static dsm_status clear(dsm_call *call, dsm_cluster *cluster, const char *name, bool abandoned,
                        dsm_clearing which) {
  const dsm_space *space = call->space;
  bool exclusive = dsm_os_file_lock(&space->control, DSM_FILE_LOCK_KEEPING, DSM_OS_EXCLUSIVE);
  dsm_status status = check_control(call, cluster, name);
  if (status == DSM_NO_CLUSTER) return exclusive ? remove_incomplete(space, name) : DSM_RETRY;
  if (status == DSM_LAYOUT && which == DSM_CLEAR_EXPIRED &&
      lingers_in_other_layout(dsm_space_control(space)))
    return DSM_EXISTS;
  abandoned = abandoned && exclusive;
  if (status == DSM_CORRUPT || status == DSM_LAYOUT ||
      (status == DSM_OK && is_foreign(space) && !abandoned)) {
    /* The participants cannot be checked, so only the presence lock shows use. */
    if (which == DSM_CLEAR_ANY) dsm_cluster_unlink(name);
    if (which == DSM_CLEAR_ANY) return DSM_OK;
    return abandoned ? remove_incomplete(space, name) : DSM_EXISTS;
  }
  DSM_TRY(status); /* a local failure says nothing about the cluster */
  if (dsm_ending_is_retained(cluster)) return DSM_RETRY;
  if (which != DSM_CLEAR_ANY) dsm_lifetime_await_release(cluster);
  bool runs = dsm_cluster_running(cluster) && !dsm_lifetime_orphaned(cluster);
  bool used = !exclusive || !dsm_spawner_due(space);
  if (runs && which != DSM_CLEAR_ANY &&
      (used || (which == DSM_CLEAR_EXPIRED && !dsm_lifetime_expired(cluster))))
    return DSM_EXISTS;
  dsm_nodes_follow(call);
  dsm_cluster_stop(cluster);
  DSM_CRASH_POINT("clear.stopped");
  dsm_cluster_unlink_own(cluster);
  return DSM_OK;
}

dsm_status dsm_cluster_clear(const char *name, dsm_clearing which) {
  char segment[DSM_SEGMENT_NAME_BYTES];
  bool abandoned, removed = false;
  dsm_segment_name(segment, name, -1);
  DSM_TRY(dsm_os_segment_alone(segment, &abandoned));
  dsm_cluster *cluster = dsm__cluster_new();
  if (!cluster) return DSM_OS;
  dsm_call call = dsm_call_make(&cluster->space, UNLINK_WAIT_MS);
  cluster->space.user = dsm_user_find(name);
  dsm_status status = dsm_os_segment_open(segment, &cluster->space.control);
  if (status == DSM_OK) {
    status = clear(&call, cluster, name, abandoned, which);
  } else if (status == DSM_CORRUPT) { /* truncated */
    dsm_os_segment_sweep(segment, &removed);
    status = removed ? DSM_OK : DSM_EXISTS;
  }
  dsm__cluster_free(cluster);
  return status;
}

void dsm_cluster_detach(dsm_cluster *cluster) {
  dsm_store_release_u32(&dsm_space_control(&cluster->space)->detached, DSM_DETACHED);
}

/* Verifies a segment that an earlier process used, before this node reports ready. */
static uint32_t take_over(dsm_space *space) {
  const dsm_participant_shm *slot = dsm_space_participant(space, space->participant);
  uint32_t node = dsm_load_relaxed_u32(&slot->node);
  if (dsm_load_relaxed_u32(&slot->kind) != DSM_PARTICIPANT_NODE || node >= DSM_NODES_MAX ||
      dsm_load_relaxed_u32(&slot->incarnation) == 1)
    return 0;
  dsm_scrub_shm *record = &dsm_space_repair_counts(space)->scrubs[node];
  dsm_call call = dsm_call_make(space, DSM_LOCK_SLICE_MS);
  uint64_t started_ns = dsm_os_monotonic_ns();
  uint32_t repaired = dsm_takeover(&call, node);
  dsm_store_relaxed_u64(&record->takeover_ns, dsm_os_monotonic_ns() - started_ns);
  dsm_store_relaxed_u32(&record->takeover_repaired, repaired);
  dsm_fetch_add_relaxed_u64(&record->takeovers, 1);
  return repaired;
}

void dsm_cluster_ready(dsm_cluster *cluster) {
  dsm_space *space = &cluster->space;
  dsm_call call = dsm_call_make(space, ATTACH_WAIT_MS);
  dsm_report_serving(&call, take_over(space));
  DSM_CRASH_POINT("cluster.serving");
  dsm_store_release_u32(&dsm_space_participant(space, space->participant)->ready, 1);
  dsm_mailboxes_notify(dsm_space_mailboxes(space));
}

void dsm_cluster_ref(dsm_cluster *cluster) {
  dsm_fetch_add_relaxed_u64(&cluster->references, 1);
}

void dsm_cluster_enter(dsm_cluster *cluster) {
  dsm_fetch_add_relaxed_u64(&cluster->references, INSIDE);
}

static bool has_slot(const dsm_cluster *cluster) {
  return cluster->space.participant != DSM_NOBODY && !dsm_cluster_forked(cluster);
}

/* A view or a thread inside a call may keep the slot until the process exits, and the slot is then
 * reaped as after a kill. Locks stay held meanwhile, because they may guard a mapped array. */
static void announce_close(dsm_cluster *cluster) {
  dsm_call call = dsm_call_make(&cluster->space, ATTACH_WAIT_MS);
  dsm_report_closed(&cluster->space);
  if (dsm_load_relaxed_u64(&cluster->references) == 1) return;
  dsm_registry_resign(&cluster->space);
  dsm_sync_announce_exit(&call);
}

/* An unused cluster may have no process that would return its free memory later. An exclusive
 * holder of the file lock is no user: the guard takes it as soon as the last user has left. */
static void return_memory_as_last(dsm_cluster *cluster) {
  dsm_space *space = &cluster->space;
  if (!cluster->was_user || !has_slot(cluster) || !dsm_cluster_running(cluster) ||
      !dsm_header_guard_detached(&cluster->guard, space) ||
      dsm_lifetime_linger_ms(space) == DSM_LINGER_SERVED ||
      dsm_os_file_lock_shared(&space->control, DSM_FILE_LOCK_KEEPING))
    return;
  dsm_call call = dsm_call_make(space, DSM_LOCK_SLICE_MS);
  if (!dsm_decay_possible(&call)) return;
  if (dsm_spawner_due(space)) dsm_registry_retire_dead(&call); /* their pins retain memory */
  dsm_decay_all(space);
}

void dsm_cluster_leave(dsm_cluster *cluster) {
  dsm_service_stop(cluster);
  if (has_slot(cluster)) announce_close(cluster);
  cluster->was_user = cluster->keeps;
  dsm_lifetime_leave(cluster);
  /* The last reference does this too, but a view may keep it until the process exits. */
  if (dsm_load_relaxed_u64(&cluster->references) > 1) return_memory_as_last(cluster);
  dsm_cluster_unref(cluster);
}

static void drop(dsm_cluster *cluster, uint64_t references) {
  if (atomic_fetch_sub_explicit(&cluster->references, references, memory_order_acq_rel) !=
      references)
    return;
  dsm_fork_pins_close(cluster);
  dsm_service_stop(cluster);
  return_memory_as_last(cluster);
  if (has_slot(cluster)) {
    dsm_call call = dsm_call_make(&cluster->space, ATTACH_WAIT_MS);
    dsm_registry_leave(&call);
  }
  dsm_spawner_close(cluster);
  dsm__cluster_free(cluster);
}

void dsm_cluster_unref(dsm_cluster *cluster) {
  drop(cluster, 1);
}

void dsm_cluster_exit(dsm_cluster *cluster) {
  drop(cluster, INSIDE);
}
