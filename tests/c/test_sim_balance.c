/* Tests a rebalance against a writer that locks the stripe at every chance, in the simulated
 * system. */
#include "../../csrc/node/balance.h"
#include "../../csrc/node/node_lifecycle.h"
#include "../../csrc/object/stripe_lock.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "os_sim.h"

#define CLUSTER "ctest-busy"
#define KEYS 8u
#define VALUE_BYTES 60000u /* together more than one hold copies */
#define STEPS_MAX 100u

typedef struct world {
  fixture owner, writer;
  uint32_t owner_pid, writer_pid;
  dsm_balancer balancer;
} world;

static void write_all(fixture *by) {
  for (uint64_t key = 0; key < KEYS; key++)
    CHECK_EQUAL(fixture_put(by, key, 100 + key, VALUE_BYTES), DSM_OK);
}

/* The only stripe is to move, and a part of it has been copied. */
static void begin(world *self) {
  dsm_route route;
  dsm_sim_start(1);
  *self = (world){.owner = fixture_create(&(fixture_shape){CLUSTER, 2, 1, 1, 8u << 20})};
  self->owner_pid = dsm_sim_process_pid();
  self->writer = crash_attach(CLUSTER, &self->writer_pid);
  write_all(&self->writer);
  dsm_sim_process_run(self->owner_pid);
  dsm_call *call = &self->owner.call;
  call->wait_ms = 10;
  dsm_balance_pace(call->space, 1ull << 50);
  CHECK(dsm_route_decode(dsm_load_acquire_u64(dsm_space_route(call->space, 0)), 0, &route));
  CHECK_EQUAL(dsm_node_drain(call, route.nodes[0]), DSM_OK);
  dsm_balancer_step(call, &self->balancer);
  CHECK(self->balancer.moving && self->balancer.move.objects > 0);
}

static dsm_balance_report step(world *self) {
  dsm_balance_report report;
  dsm_os_pause(dsm_balancer_step(&self->owner.call, &self->balancer) % DSM_BALANCE_IDLE);
  dsm_balance_read(self->owner.call.space, &report);
  return report;
}

/* The writer has the stripe for so many steps, and then changes all that is in it. */
static dsm_balance_report steps_blocked(world *self, unsigned steps) {
  dsm_route route;
  dsm_balance_report report = {0};
  dsm_sim_process_run(self->writer_pid);
  CHECK_EQUAL(dsm_stripe_take(&self->writer.call, 0, &route), DSM_OK);
  dsm_sim_process_run(self->owner_pid);
  for (unsigned i = 0; i < steps; i++) report = step(self);
  dsm_sim_process_run(self->writer_pid);
  dsm_stripe_drop(&self->writer.call, 0, &route);
  write_all(&self->writer);
  dsm_sim_process_run(self->owner_pid);
  return report;
}

static void end(world *self) {
  for (uint64_t key = 0; key < KEYS; key++)
    CHECK(item_equal(fixture_get(&self->owner, key), (item){ITEM_VALUE, VALUE_BYTES, 100 + key}));
  dsm_sim_process_run(self->writer_pid);
  fixture_close(&self->writer, false);
  dsm_sim_process_run(self->owner_pid);
  fixture_close(&self->owner, true);
  dsm_sim_stop();
}

static void a_move_ends_although_every_second_step_is_blocked(void) {
  world self;
  bool moved = false;
  begin(&self);
  for (unsigned i = 0; i < STEPS_MAX && !moved; i++) {
    steps_blocked(&self, 1);
    moved = step(&self).moved_stripes == 1;
  }
  CHECK(moved);
  end(&self);
}

static void a_stripe_holder_is_named_and_not_waited_for(void) {
  world self;
  begin(&self);
  dsm_balance_report report = steps_blocked(&self, STEPS_MAX);
  CHECK_EQUAL(report.blocked_by.pid, self.writer_pid);
  CHECK(!self.balancer.moving);
  end(&self);
}

int main(void) {
  a_move_ends_although_every_second_step_is_blocked();
  a_stripe_holder_is_named_and_not_waited_for();
  return check_result("sim_balance");
}
