/* Creates, adds, drains and removes nodes. */
#define _GNU_SOURCE
#include "node_lifecycle.h"

#include "../base/copy.h"
#include "../base/crash.h"
#include "../mem/arena.h"
#include "../mem/headers.h"
#include "../mem/lock.h"
#include "../mem/pin.h"
#include "../mem/region_record.h"
#include "../mem/backing.h"
#include "../mem/store_file.h"
#include "../mem/user.h"
#include "../stripe/packing.h"
#include "../stripe/route.h"
#include "../stripe/stripe.h"
#include "event.h"
#include "registry.h"
#include "report.h"
#include "../object/stripe_lock.h"

static dsm_status store_full(dsm_call *call, dsm_status status, unsigned node, uint64_t bytes) {
  return dsm_fail_if_full(call, status, "no space for the node's tables", (int)node, bytes);
}

static dsm_status fill(dsm_call *call, unsigned node, uint32_t segment_number) {
  const dsm_space *space = call->space;
  dsm_node_shm *header = dsm_space_node(space, node);
  header->layout_version = DSM_LAYOUT_VERSION;
  header->node = node;
  header->config = space->config;
  header->config_check = dsm_config_checksum(&header->config);
  header->segment_number = dsm_headers_segment_number(segment_number);
  DSM_CRASH_POINT("create.header");
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++) {
    /* A copy with the original's seal, so that the control segment is no single point of failure
     * (I-7). */
    dsm_store_relaxed_u64(dsm_space_node_route(space, node, stripe),
                          dsm_load_relaxed_u64(dsm_space_route(space, stripe)));
  }
  DSM_TRY(store_full(call, dsm_region_records_copy(call, node), node, DSM_PAGE_BYTES));
  dsm_nodes_copy(space, node);
  DSM_TRY(store_full(call, dsm_arena_init(call, node), node, DSM_PAGE_BYTES));
  dsm_store_release_u64((dsm_atomic_u64 *)(void *)&header->magic, DSM_NODE_MAGIC);
  return DSM_OK;
}

dsm_status dsm_node_make(dsm_call *call, unsigned node, uint32_t segment_number) {
  dsm_space *space = call->space;
  char name[DSM_SEGMENT_NAME_BYTES];
  dsm_space_segment_name(name, space, (int)node);
  dsm_backing_prepare(call, DSM_PAGE_BYTES);
  dsm_status status = dsm_store_file_used(&space->config)
                          ? dsm_store_file_create(space, &space->nodes[node])
                          : dsm_os_segment_create(name, space->layout.node_bytes,
                                                  DSM_CREATING_MAGIC, false, &space->nodes[node]);
  DSM_TRY(store_full(call, status, node, DSM_PAGE_BYTES));
  dsm_user_share(space, &space->nodes[node]);
  space->segment_numbers[node] = segment_number;
  DSM_CRASH_POINT("create.node");
  status = dsm_backing_acquire(call, &space->nodes[node], 0, space->layout.stripe_copies);
  if (status == DSM_OK)
    status = dsm_packing_init(call, node, segment_number == 1 && node < space->config.node_count);
  DSM_TRY(store_full(call, status, node, space->layout.pages));
  dsm_backing_prepare(call, 2 * DSM_PAGE_BYTES); /* both ends of the page map */
  return fill(call, node, segment_number);
}

static dsm_status find_free(dsm_call *call, unsigned *node, dsm_node_entry *entry) {
  uint32_t most = call->space->layout.worker_max;
  if (most > DSM_NODES_MAX) most = DSM_NODES_MAX;
  for (*node = 0; *node < most; ++*node) {
    DSM_TRY(dsm_nodes_read(call, *node, entry));
    if (entry->state == DSM_NODE_FREE && entry->segment_number < DSM_SEGMENT_NUMBERS_MAX)
      return DSM_OK;
  }
  return dsm_fail(call, DSM_TOO_MANY,
                  most < DSM_NODES_MAX
                      ? "nodes (the cluster was created under an address space limit)"
                      : "nodes per cluster",
                  -1, -1, most, 0);
}

/* Creates the id's next segment completely, and then publishes `entry`. It uses a scratch space,
 * because other threads may still access the former segment. The new one is held until the mappings
 * have followed, so that no sweep finds it unused. */
static dsm_status create_next_segment(dsm_call *call, unsigned node, const dsm_node_entry *entry,
                                      bool *named) {
  dsm_space *space = call->space;
  char name[DSM_SEGMENT_NAME_BYTES];
  *named = false;
  if (dsm_store_file_used(&space->config))
    return dsm_fail(call, DSM_USAGE,
                    "the private cluster of a manager cannot add or replace a node", (int)node, -1,
                    0, 0);
  /* A stopping cluster unlinks its segments under this lock, and would miss a later one. */
  if (dsm_load_acquire_u32(&dsm_space_control(space)->state) == DSM_STATE_STOPPING)
    return dsm_fail(call, DSM_CLOSED, "the cluster is stopping", (int)node, -1, 0, 0);
  dsm_space_segment_name(name, space, (int)node);
  dsm_os_segment_unlink(name); /* the former segment, or the remains of a killed call */
  DSM_CRASH_POINT("node.unlinked");
  dsm_space scratch = *space;
  scratch.nodes[node] = (dsm_os_segment){.handle = -1};
  dsm_fetch_or_acq_rel_u64(&scratch.nodes_lost, 1ull << node); /* incomplete, so not evicted from */
  dsm_call scratch_call = dsm_call_make(&scratch, call->wait_ms);
  dsm_status status = dsm_node_make(&scratch_call, node, entry->segment_number);
  DSM_CRASH_POINT("node.made");
  *named = status == DSM_OK;
  if (*named) {
    dsm_nodes_write(space, node, entry);
    DSM_CRASH_POINT("node.named");
    status = dsm_nodes_follow(call);
    if (dsm_space_present(space, node)) dsm_nodes_copy(space, node);
  } else {
    call->fault = scratch_call.fault;
    if (scratch.nodes[node].base) dsm_os_segment_unlink_own(name, &scratch.nodes[node]);
  }
  dsm_os_segment_close(&scratch.nodes[node]);
  return status;
}

static dsm_status add_locked(dsm_call *call, uint32_t weight, bool temporary, unsigned *node) {
  dsm_node_entry entry;
  bool named;
  dsm_nodes_catch_up(call);
  DSM_TRY(find_free(call, node, &entry));
  dsm_participant_shm *slot = dsm_space_participant(call->space, 1 + *node);
  dsm_store_relaxed_u64(&slot->died_ns, 0);
  dsm_store_relaxed_u32(&slot->ready, 0); /* left by a former node with this id */
  entry = (dsm_node_entry){DSM_NODE_UP, weight, entry.segment_number + 1, temporary};
  return create_next_segment(call, *node, &entry, &named);
}

static dsm_status check_weight(dsm_call *call, uint32_t weight) {
  if (weight >= 1 && weight <= DSM_NODE_WEIGHT_MAX) return DSM_OK;
  return dsm_fail(call, DSM_USAGE,
                  "the node's weight is {left} thousandths, but must be between 1 and {right}", -1,
                  -1, weight, DSM_NODE_WEIGHT_MAX);
}

static dsm_status add(dsm_call *call, uint32_t weight, bool temporary, unsigned *node) {
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = add_locked(call, weight, temporary, node);
  dsm_registry_drop(call);
  return status;
}

dsm_status dsm_node_add(dsm_call *call, uint32_t weight, unsigned *node) {
  DSM_TRY(check_weight(call, weight));
  return add(call, weight, false, node);
}

dsm_status dsm_node_add_temporary(dsm_call *call, unsigned *node) {
  return add(call, DSM_NODE_WEIGHT_ONE, true, node);
}

static dsm_status no_such_node(dsm_call *call, unsigned node) {
  return dsm_fail(call, DSM_USAGE, "the node does not exist", (int)node, -1, 0, 0);
}

static dsm_status read_entry(dsm_call *call, unsigned node, dsm_node_entry *entry) {
  if (node >= DSM_NODES_MAX) return no_such_node(call, node);
  dsm_nodes_catch_up(call);
  return dsm_nodes_read(call, node, entry);
}

/* Nodes that are up. */
static dsm_status count_up(dsm_call *call, uint32_t *count) {
  *count = 0;
  for (unsigned node = 0; node < DSM_NODES_MAX; node++) {
    dsm_node_entry entry;
    DSM_TRY(dsm_nodes_read(call, node, &entry));
    *count += entry.state == DSM_NODE_UP;
  }
  return DSM_OK;
}

static dsm_status drain_locked(dsm_call *call, unsigned node) {
  dsm_node_entry entry;
  uint32_t up;
  DSM_TRY(read_entry(call, node, &entry));
  if (entry.state == DSM_NODE_DRAINING || entry.state == DSM_NODE_LEAVING) return DSM_OK;
  if (entry.state != DSM_NODE_UP) return no_such_node(call, node);
  DSM_TRY(count_up(call, &up));
  if (up <= call->space->replicas)
    return dsm_fail(call, DSM_USAGE,
                    "cannot remove the node: {left} would remain, but replication_factor is "
                    "{right}; add a node first",
                    (int)node, -1, up - 1, call->space->replicas);
  entry.state = DSM_NODE_DRAINING;
  dsm_nodes_write(call->space, node, &entry);
  return DSM_OK;
}

static dsm_status return_locked(dsm_call *call, unsigned node) {
  dsm_node_entry entry;
  DSM_TRY(read_entry(call, node, &entry));
  if (entry.state != DSM_NODE_UP || !entry.temporary) return DSM_OK;
  dsm_status status = drain_locked(call, node);
  if (status == DSM_USAGE) {
    entry.temporary = false;
    dsm_nodes_write(call->space, node, &entry);
  }
  return status;
}

static dsm_status drain(dsm_call *call, unsigned node,
                        dsm_status (*locked)(dsm_call *call, unsigned node)) {
  DSM_TRY(dsm_registry_take(call));
  uint64_t epoch = dsm_load_relaxed_u64(&dsm_space_control(call->space)->epoch);
  dsm_status status = locked(call, node);
  bool started = dsm_load_relaxed_u64(&dsm_space_control(call->space)->epoch) != epoch;
  dsm_registry_drop(call);
  if (status == DSM_OK && started) {
    dsm_event event = {
        .kind = DSM_EVENT_DRAINING, .node = (int32_t)node, .status = DSM_STATUS_UNKNOWN};
    dsm_event_publish(call, &event); /* the node drains even if the post fails */
  }
  return status;
}

dsm_status dsm_node_drain(dsm_call *call, unsigned node) {
  return drain(call, node, drain_locked);
}

dsm_status dsm_node_remove_temporary(dsm_call *call, unsigned node) {
  return drain(call, node, return_locked);
}

static dsm_status weigh_locked(dsm_call *call, unsigned node, uint32_t weight) {
  dsm_node_entry entry;
  DSM_TRY(read_entry(call, node, &entry));
  if (entry.state != DSM_NODE_UP) return no_such_node(call, node);
  if (entry.weight == weight) return DSM_OK;
  entry.weight = weight;
  dsm_nodes_write(call->space, node, &entry);
  return DSM_OK;
}

dsm_status dsm_node_weigh(dsm_call *call, unsigned node, uint32_t weight) {
  DSM_TRY(check_weight(call, weight));
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = weigh_locked(call, node, weight);
  dsm_registry_drop(call);
  return status;
}

/* Locks every stripe once. A mover checks under the stripe's lock that its target nodes are up, so
 * a route that excludes a draining node now will never include it. */
static dsm_status unnamed(dsm_call *call, unsigned node) {
  for (uint32_t stripe = 0; stripe < call->space->stripe_count; stripe++) {
    dsm_route route;
    DSM_TRY(dsm_stripe_take_as_mover(call, stripe, 0, false, &route));
    dsm_stripe_drop(call, stripe, &route);
    if (dsm_route_contains(&route, node))
      return dsm_fail(call, DSM_RETRY, "a stripe is still routed to the node", (int)node, stripe,
                      route.word, 0);
  }
  return DSM_OK;
}

static dsm_status leave_locked(dsm_call *call, unsigned node) {
  dsm_node_entry entry;
  bool must_repair;
  DSM_TRY(read_entry(call, node, &entry));
  if (entry.state == DSM_NODE_LEAVING) return DSM_OK;
  if (entry.state != DSM_NODE_DRAINING) return no_such_node(call, node);
  if (dsm_load_acquire_u64(&dsm_space_control(call->space)->snapshot))
    return dsm_fail(call, DSM_RETRY, "a checkpoint is in progress", (int)node, -1, 0, 0);
  /* Ensure that the arena is idle and has no unfinished work. */
  DSM_TRY(dsm_arena_repair(call, node));
  dsm_lock_shm *lock = dsm_space_node_lock(call->space, node);
  DSM_TRY(dsm_lock_take(call, lock, &must_repair));
  if (!must_repair) {
    entry.state = DSM_NODE_LEAVING;
    dsm_nodes_write(call->space, node, &entry);
  }
  dsm_lock_drop(lock);
  return must_repair ? DSM_RETRY : DSM_OK;
}

dsm_status dsm_node_leave(dsm_call *call, unsigned node) {
  dsm_node_entry entry;
  DSM_TRY(read_entry(call, node, &entry));
  if (entry.state != DSM_NODE_DRAINING && entry.state != DSM_NODE_LEAVING)
    return no_such_node(call, node);
  DSM_TRY(unnamed(call, node));
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = leave_locked(call, node);
  dsm_registry_drop(call);
  return status;
}

/* Long-lived processes keep the mapping, so return all unpinned memory to the kernel now. */
static void release_memory(dsm_call *call, unsigned node) {
  const dsm_space *space = call->space;
  dsm_run run;
  for (uint64_t page = space->layout.data_page; page < space->layout.page_count;
       page += run.pages) {
    if (dsm_run_read(call, node, page, &run) != DSM_OK || run.kind == DSM_RUN_TAIL) {
      /* The remaining runs are unknown, so release all of them or none. */
      if (!dsm_pin_taken_any(space, node))
        dsm_backing_discard(space, node, page, space->layout.page_count - page);
      return;
    }
    bool values = run.kind == DSM_RUN_VALUE || run.kind == DSM_RUN_LIMBO;
    if (run.kind != DSM_RUN_UNBACKED && !(values && dsm_pin_taken(space, node, page)))
      dsm_backing_discard(space, node, page, run.pages);
  }
}

static bool has_process(const dsm_space *space, unsigned node) {
  uint32_t kind = dsm_load_acquire_u32(&dsm_space_participant(space, 1 + node)->kind);
  return kind == DSM_PARTICIPANT_NODE && !dsm_registry_ended(space, 1 + node);
}

static dsm_status remove_locked(dsm_call *call, unsigned node) {
  dsm_space *space = call->space;
  dsm_node_entry entry;
  char name[DSM_SEGMENT_NAME_BYTES];
  DSM_TRY(read_entry(call, node, &entry));
  if (entry.state == DSM_NODE_FREE) return DSM_OK;
  if (entry.state != DSM_NODE_LEAVING) return no_such_node(call, node);
  if (has_process(space, node))
    return dsm_fail(call, DSM_RETRY, "the node's process is still running", (int)node, -1, 0, 0);
  /* Writers may have pinned the node's runs for the checkpoint. */
  if (dsm_load_acquire_u64(&dsm_space_control(space)->snapshot))
    return dsm_fail(call, DSM_RETRY, "a checkpoint is in progress", (int)node, -1, 0, 0);
  dsm_space_segment_name(name, space, (int)node);
  dsm_os_segment_unlink(name);
  DSM_CRASH_POINT("remove.unlinked");
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++)
    dsm_leftovers_remove(space, stripe, 1ull << node);
  if (space->nodes[node].base && space->segment_numbers[node] == entry.segment_number)
    release_memory(call, node);
  /* The node is removed even if the report fails. */
  dsm_report_left(call, node, entry.segment_number);
  entry.state = DSM_NODE_FREE;
  entry.weight = 0;
  entry.temporary = false;
  dsm_nodes_write(space, node, &entry);
  return DSM_OK;
}

dsm_status dsm_node_remove(dsm_call *call, unsigned node) {
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = remove_locked(call, node);
  dsm_registry_drop(call);
  return status;
}

/* Locks the arena and discards its intent, which is now obsolete. */
static dsm_status clear_arena(dsm_call *call, unsigned node) {
  bool must_repair;
  dsm_lock_shm *lock = dsm_space_node_lock(call->space, node);
  DSM_TRY(dsm_lock_take_any(call, lock, &must_repair));
  dsm_intent_give_up(dsm_space_arena_intent(call->space, node));
  return DSM_OK;
}

/* No lock is needed, because any thread that still uses the old segment has an outdated epoch. */
void dsm_node_release_segment(dsm_call *call, unsigned node, const dsm_os_segment *old) {
  dsm_space scratch = *call->space;
  dsm_call own = dsm_call_make(&scratch, call->wait_ms);
  if (!old->base || dsm_os_segment_truncated(old)) return;
  scratch.nodes[node] = *old;
  release_memory(&own, node);
  DSM_CRASH_POINT("replace.given");
}

static dsm_status replace_locked(dsm_call *call, unsigned node, dsm_os_segment *old) {
  dsm_space *space = call->space;
  dsm_lock_shm *lock = dsm_space_node_lock(space, node);
  dsm_node_entry entry;
  bool named;
  DSM_TRY(read_entry(call, node, &entry));
  if (entry.state != DSM_NODE_UP || entry.segment_number >= DSM_SEGMENT_NUMBERS_MAX)
    return no_such_node(call, node);
  if (dsm_load_acquire_u64(&dsm_space_control(space)->snapshot))
    return dsm_fail(call, DSM_RETRY, "a checkpoint is in progress", (int)node, -1, 0, 0);
  DSM_TRY(clear_arena(call, node));
  entry.segment_number++;
  *old = space->nodes[node];
  dsm_status status = create_next_segment(call, node, &entry, &named);
  if (named) {
    dsm_store_release_u32(&lock->quarantined, 0);
    dsm_lock_repaired(lock, DSM_OK);
    DSM_CRASH_POINT("replace.repaired");
  }
  dsm_lock_drop(lock);
  return status;
}

dsm_status dsm_node_replace(dsm_call *call, unsigned node, dsm_os_segment *old) {
  DSM_TRY(unnamed(call, node));
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = replace_locked(call, node, old);
  dsm_registry_drop(call);
  return status;
}
