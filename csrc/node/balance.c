/* Plans targets, moves stripes at a bounded rate, and removes drained nodes. */
#include "balance.h"

#include <stdlib.h>
#include <string.h>

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../mem/nodes.h"
#include "../proto/placement.h"
#include "../stripe/route.h"
#include "node_lifecycle.h"
#include "event.h"

#define WAITS_MAX 20u      /* consecutive waits of call->wait_ms for a half-copied stripe */
#define BUSY_US 20000u     /* pause while another process holds the journal */
#define BLOCKED_US 100000u /* pause while others hold all remaining stripes */
#define LEAVING_US 20000u  /* pause while a node's process is exiting */
#define PACE_US 1000000u   /* longest pause for the rate limit */
#define OBJECT_BYTES 512u  /* fixed cost of an object, in bytes */

/* Reads the nodes' weights. A node that is not up has weight 0. */
static dsm_status read_weights(dsm_call *call, uint32_t *weights) {
  for (unsigned node = 0; node < DSM_NODES_MAX; node++) {
    dsm_node_entry entry;
    DSM_TRY(dsm_nodes_read(call, node, &entry));
    weights[node] = entry.state == DSM_NODE_UP ? entry.weight : 0;
  }
  return DSM_OK;
}

static uint32_t list_length(const dsm_placement_list *list) {
  uint32_t count = 0;
  while (count < DSM_REPLICAS_MAX && list->nodes[count] != DSM_PLACEMENT_NO_NODE) count++;
  return count;
}

static bool read_route(const dsm_space *space, uint32_t stripe, dsm_route *out) {
  return dsm_route_decode(dsm_load_acquire_u64(dsm_space_route(space, stripe)), stripe, out);
}

static void read_lists(const dsm_space *space, dsm_placement_list *lists) {
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++) {
    dsm_route route;
    if (read_route(space, stripe, &route)) memcpy(lists[stripe].nodes, route.nodes, route.count);
  }
}

/* Computes the targets of all stripes. *copies is the number of replicas to create. */
static dsm_status make_targets(const dsm_space *space, const uint32_t *weights, uint64_t epoch,
                               bool fresh, uint64_t *copies) {
  dsm_placement_rules placement = {space->stripe_count, space->replicas, weights,
                                   space->config.virtual_nodes};
  dsm_placement_list *lists = malloc(space->stripe_count * sizeof *lists);
  void *scratch = malloc(dsm_placement_bytes(&placement));
  dsm_status status = lists && scratch ? DSM_OK : DSM_OS;
  *copies = 0;
  if (status == DSM_OK) {
    memset(lists, DSM_PLACEMENT_NO_NODE, space->stripe_count * sizeof *lists);
    if (!fresh) read_lists(space, lists);
    status = dsm_placement_plan(&placement, scratch, lists);
  }
  for (uint32_t stripe = 0; stripe < space->stripe_count && status == DSM_OK; stripe++) {
    uint32_t count = list_length(&lists[stripe]);
    dsm_route now = {.count = 0};
    bool known = !fresh && read_route(space, stripe, &now);
    for (uint32_t i = 0; i < count; i++)
      *copies += known && !dsm_route_contains(&now, lists[stripe].nodes[i]);
    dsm_store_relaxed_u64(dsm_space_target(space, stripe),
                          dsm_route_seal(lists[stripe].nodes, count, epoch, stripe));
  }
  free(lists);
  free(scratch);
  return status;
}

dsm_status dsm_balance_first_routes(const dsm_space *space) {
  dsm_balance_shm *journal = dsm_space_balance(space);
  uint32_t weights[DSM_NODES_MAX];
  uint64_t copies;
  dsm_space own = *space;
  dsm_call call = dsm_call_make(&own, 0);
  DSM_TRY(read_weights(&call, weights));
  DSM_TRY(make_targets(space, weights, 1, true, &copies));
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++)
    dsm_store_relaxed_u64(dsm_space_route(space, stripe),
                          dsm_load_relaxed_u64(dsm_space_target(space, stripe)));
  dsm_store_relaxed_u64(&journal->planned, 1);
  dsm_store_relaxed_u64(&journal->done, 1);
  return DSM_OK;
}

/* Returns a draining or leaving node, or DSM_NODES_MAX. */
static unsigned departing_node(dsm_call *call, dsm_node_state *state) {
  for (unsigned node = 0; node < DSM_NODES_MAX; node++) {
    dsm_node_entry entry;
    if (dsm_nodes_read(call, node, &entry) != DSM_OK) continue;
    *state = entry.state;
    if (entry.state == DSM_NODE_DRAINING || entry.state == DSM_NODE_LEAVING) return node;
  }
  return DSM_NODES_MAX;
}

bool dsm_balance_due(const dsm_space *space) {
  dsm_space *mine = (dsm_space *)space;
  dsm_call call = dsm_call_make(mine, 0);
  dsm_node_state state;
  return dsm_load_relaxed_u64(&dsm_space_balance(space)->done) != dsm_nodes_epoch(space) ||
         departing_node(&call, &state) < DSM_NODES_MAX;
}

/* Reports completion once, and only after a reported start. Plans that move nothing are not
 * reported. */
static void report_event(dsm_call *call, uint64_t epoch, bool done, uint64_t amount,
                         uint64_t bytes) {
  uint64_t reported = dsm_event_known(call->space, DSM_FACT_REBALANCE, 0);
  if (done && (reported == 0 || reported & 1)) return;
  dsm_event event = {.kind = done ? DSM_EVENT_REBALANCE_DONE : DSM_EVENT_REBALANCE_STARTED,
                     .fact = DSM_FACT_REBALANCE,
                     .value = epoch << 1 | done,
                     .node = -1,
                     .status = DSM_STATUS_UNKNOWN,
                     .amount = amount,
                     .bytes = bytes};
  dsm_event_publish(call, &event); /* continue even if the post fails */
}

static dsm_status plan(dsm_call *call, uint64_t epoch) {
  dsm_balance_shm *journal = dsm_space_balance(call->space);
  uint32_t weights[DSM_NODES_MAX];
  uint64_t copies;
  DSM_TRY(read_weights(call, weights));
  dsm_store_release_u64(&journal->planned, 0);
  DSM_CRASH_POINT("balance.planning");
  DSM_TRY(make_targets(call->space, weights, epoch, false, &copies));
  if (copies) { /* a plan that moves nothing preserves the previous statistics */
    dsm_store_relaxed_u64(&journal->planned_copies, copies);
    dsm_store_relaxed_u64(&journal->moved_stripes, 0);
    dsm_store_relaxed_u64(&journal->moved_objects, 0);
    dsm_store_relaxed_u64(&journal->moved_bytes, 0);
  }
  dsm_store_relaxed_u64(&journal->blocked, 0);
  dsm_store_release_u64(&journal->planned, epoch);
  DSM_CRASH_POINT("balance.planned");
  if (copies) report_event(call, epoch, false, copies, 0);
  return DSM_OK;
}

static bool read_target(const dsm_space *space, uint32_t stripe, dsm_route *out) {
  return dsm_route_decode(dsm_load_acquire_u64(dsm_space_target(space, stripe)), stripe, out);
}

static bool same_nodes(const dsm_route *left, const dsm_route *right) {
  return left->count == right->count && memcmp(left->nodes, right->nodes, left->count) == 0;
}

/* Whether a node that is up has leftovers. Those of a draining node disappear with it. */
static bool has_leftovers(dsm_call *call, uint32_t stripe) {
  for (uint64_t left = dsm_leftovers_read(call->space, stripe); left; left &= left - 1) {
    dsm_node_entry entry;
    if (dsm_nodes_read(call, (unsigned)__builtin_ctzll(left), &entry) == DSM_OK &&
        entry.state == DSM_NODE_UP)
      return true;
  }
  return false;
}

/* Reads *target and returns whether the stripe needs work. A corrupt target forces a new plan. */
static bool wants_work(dsm_call *call, uint32_t stripe, dsm_route *target) {
  dsm_route now;
  if (!read_target(call->space, stripe, target)) {
    dsm_store_release_u64(&dsm_space_balance(call->space)->planned, 0);
    return false;
  }
  return !read_route(call->space, stripe, &now) || !same_nodes(&now, target) ||
         has_leftovers(call, stripe);
}

static void note_blocked(dsm_call *call, dsm_balancer *self, uint32_t stripe, dsm_status status) {
  dsm_balance_shm *journal = dsm_space_balance(call->space);
  self->unfinished++;
  self->blocked++;
  dsm_store_relaxed_u64(&journal->blocked_stripe, stripe);
  dsm_store_relaxed_u64(&journal->blocked_status, (uint64_t)status);
  dsm_store_relaxed_u64(&journal->blocked_pid, call->fault.process.pid);
  dsm_store_relaxed_u64(&journal->blocked_ticks, call->fault.process.start_ticks);
  dsm_store_release_u64(&journal->blocked, self->blocked);
}

/* Adds the copied bytes to a debt that decreases over time, and returns the pause that clears it.
 * The pause is at most a second, because the rate limit may change. */
static uint32_t pace(const dsm_space *space, dsm_balancer *self, uint64_t bytes, uint64_t objects) {
  uint64_t limit = dsm_load_relaxed_u64(&dsm_space_balance(space)->bytes_per_s);
  uint64_t now = dsm_os_monotonic_ns();
  if (limit == 0) limit = DSM_BALANCE_BYTES_PER_S;
  self->debt_bytes -= (double)(now - self->paid_ns) * (double)limit / 1e9;
  if (self->debt_bytes < 0) self->debt_bytes = 0;
  self->debt_bytes += (double)(bytes + objects * OBJECT_BYTES);
  self->paid_ns = now;
  double pause_us = self->debt_bytes * 1e6 / (double)limit;
  return pause_us < PACE_US ? (uint32_t)pause_us : PACE_US;
}

static void begin_walk(dsm_balancer *self, uint64_t epoch) {
  self->moving = false;
  self->next = self->unfinished = self->blocked = self->waits = 0;
  self->epoch = epoch;
}

/* Continues the move of the current stripe. */
static uint32_t continue_move(dsm_call *call, dsm_balancer *self) {
  dsm_balance_shm *journal = dsm_space_balance(call->space);
  uint64_t bytes = self->move.bytes, objects = self->move.objects;
  bool done, before = self->move.published;
  dsm_status status = dsm_move_step(call, &self->move, &done);
  bytes = self->move.bytes - bytes;
  objects = self->move.objects - objects;
  dsm_fetch_add_relaxed_u64(&journal->moved_bytes, bytes);
  dsm_fetch_add_relaxed_u64(&journal->moved_objects, objects);
  if (self->move.published && !before) dsm_fetch_add_relaxed_u64(&journal->moved_stripes, 1);
  if (status == DSM_LOCK_TIMEOUT && self->move.objects && !self->move.published &&
      self->waits++ < WAITS_MAX)
    return pace(call->space, self, bytes, objects);
  self->waits = 0;
  self->moving = status == DSM_OK && !done;
  if (status == DSM_RETRY)
    self->unfinished++;
  else if (status != DSM_OK)
    note_blocked(call, self, self->move.stripe, status);
  return pace(call->space, self, bytes, objects);
}

static uint32_t end_walk(dsm_call *call, dsm_balancer *self) {
  dsm_balance_shm *journal = dsm_space_balance(call->space);
  uint64_t epoch = self->epoch;
  uint32_t unfinished = self->unfinished, blocked = self->blocked;
  dsm_store_release_u64(&journal->blocked, blocked);
  begin_walk(self, epoch);
  if (unfinished) return unfinished > blocked ? 0 : BLOCKED_US;
  if (dsm_load_relaxed_u64(&journal->planned) == epoch)
    dsm_store_release_u64(&journal->done, epoch);
  DSM_CRASH_POINT("balance.done");
  report_event(call, epoch, true, dsm_load_relaxed_u64(&journal->moved_stripes),
               dsm_load_relaxed_u64(&journal->moved_bytes));
  return 0;
}

static uint32_t walk(dsm_call *call, dsm_balancer *self) {
  if (self->moving) return continue_move(call, self);
  for (; self->next < call->space->stripe_count; self->next++) {
    dsm_route target;
    if (!wants_work(call, self->next, &target)) continue;
    dsm_move_begin(&self->move, self->next++, target.nodes, target.count, 0);
    self->moving = true;
    return continue_move(call, self);
  }
  return end_walk(call, self);
}

/* All stripes are in place, so draining nodes may leave, and nodes that have left may be
 * removed. */
static uint32_t remove_drained(dsm_call *call, dsm_balancer *self) {
  dsm_node_state state;
  unsigned node = departing_node(call, &state);
  if (node == DSM_NODES_MAX) return DSM_BALANCE_IDLE;
  dsm_status status =
      state == DSM_NODE_DRAINING ? dsm_node_leave(call, node) : dsm_node_remove(call, node);
  /* An unavailable stripe lock blocks the node, even though nothing is left to move. */
  self->blocked = 0;
  if (status != DSM_OK && status != DSM_RETRY)
    note_blocked(call, self, (uint32_t)call->fault.stripe, status);
  else
    dsm_store_release_u64(&dsm_space_balance(call->space)->blocked, 0);
  self->blocked = self->unfinished = 0;
  /* Wake the node's supervisor and its task senders immediately. */
  if (status == DSM_OK) dsm_mailboxes_call(dsm_space_mailboxes(call->space));
  return status == DSM_OK ? 0 : LEAVING_US;
}

static uint32_t step(dsm_call *call, dsm_balancer *self) {
  dsm_balance_shm *journal = dsm_space_balance(call->space);
  uint64_t epoch = dsm_nodes_epoch(call->space);
  if (dsm_load_acquire_u64(&journal->done) == epoch) return remove_drained(call, self);
  dsm_nodes_catch_up(call);
  if (dsm_load_acquire_u64(&journal->planned) != epoch) {
    if (plan(call, epoch) != DSM_OK) return BLOCKED_US;
    begin_walk(self, epoch);
  }
  if (self->epoch != epoch) begin_walk(self, epoch);
  return walk(call, self);
}

uint32_t dsm_balancer_step(dsm_call *call, dsm_balancer *self) {
  dsm_lock_shm *lock = &dsm_space_balance(call->space)->lock;
  bool must_repair;
  if (!dsm_balance_due(call->space)) return DSM_BALANCE_IDLE;
  dsm_call quick = dsm_call_make(call->space, 0);
  if (dsm_nodes_require_mapped(&quick) != DSM_OK) return BUSY_US;
  if (dsm_lock_take(&quick, lock, &must_repair) != DSM_OK) return BUSY_US;
  /* Restart the pass, which finds the dead holder's unfinished move. */
  if (must_repair) {
    dsm_lock_repaired(lock, DSM_OK);
    begin_walk(self, 0);
  }
  uint32_t pause = pace(call->space, self, 0, 0);
  if (pause == 0) pause = step(call, self);
  dsm_lock_drop(lock);
  return pause;
}

void dsm_balance_read(const dsm_space *space, dsm_balance_report *out) {
  const dsm_balance_shm *journal = dsm_space_balance(space);
  uint64_t epoch = dsm_nodes_epoch(space);
  *out = (dsm_balance_report){
      .done = dsm_load_acquire_u64(&journal->done) == epoch,
      .epoch = epoch,
      .copies = dsm_load_relaxed_u64(&journal->planned_copies),
      .moved_stripes = dsm_load_relaxed_u64(&journal->moved_stripes),
      .moved_objects = dsm_load_relaxed_u64(&journal->moved_objects),
      .moved_bytes = dsm_load_relaxed_u64(&journal->moved_bytes),
      .blocked = dsm_load_acquire_u64(&journal->blocked),
      .blocked_stripe = dsm_load_relaxed_u64(&journal->blocked_stripe),
      .blocked_by = {.pid = (uint32_t)dsm_load_relaxed_u64(&journal->blocked_pid),
                     .start_ticks = dsm_load_relaxed_u64(&journal->blocked_ticks)},
  };
  uint64_t status = dsm_load_relaxed_u64(&journal->blocked_status);
  out->blocked_status = status < DSM_STATUS_COUNT ? (dsm_status)status : DSM_OK;
  bool planned = dsm_load_acquire_u64(&journal->planned) == epoch;
  for (uint32_t stripe = 0; stripe < space->stripe_count && !out->done; stripe++) {
    dsm_route now, target;
    out->stripes_left += !planned || !read_route(space, stripe, &now) ||
                         !read_target(space, stripe, &target) || !same_nodes(&now, &target);
  }
}

void dsm_balance_pace(const dsm_space *space, uint64_t bytes_per_s) {
  dsm_store_release_u64(&dsm_space_balance(space)->bytes_per_s, bytes_per_s);
}
