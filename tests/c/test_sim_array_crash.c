/* Kills a simulated process at every crash point of creating, writing, publishing, restoring,
 * replacing and removing an array. A survivor continues. The survivor is also killed during its
 * recovery, and a second one continues. */
#include "os_sim.h"
#include "array_scenario.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"

#define CLUSTER "ctest-array"
#define NODES 3u

static void act(crash_scenario *self, fixture *victim) {
  array_scenario_act(self->context, victim);
}

static void recover(crash_scenario *self, fixture *survivor) {
  array_scenario_recover(self->context, survivor);
}

static void verify_outcome(crash_scenario *self, fixture *survivor, bool rescued) {
  uint32_t segments = array_scenario_verify(self->context, survivor, rescued);
  CHECK_EQUAL(dsm_sim_named_segments(), 1 + NODES + segments);
}

static void try_scenario(array_scenario *scenario) {
  fixture_shape shape = {CLUSTER, NODES, 3, 2, 1ull << 20};
  crash_scenario self = {
      .cluster = CLUSTER,
      .name = array_scenario_name(scenario),
      .replicas = scenario->replicas,
      .context = scenario,
      .stride = 1,
      .second_stride = rounds_all() ? 1 : 5,
      .second_every = 1,
      .act = act,
      .recover = recover,
      .verify_outcome = verify_outcome,
  };
  dsm_sim_start(scenario->replicas);
  fixture owner = fixture_create(&shape);
  array_scenario_begin(scenario, &owner);
  crash_scenario_describe(&self, owner);
  dsm_sim_stop();
}

int main(void) {
  array_scenario scenario;
  for (unsigned i = 0; array_scenario_take(i, &scenario); i++) try_scenario(&scenario);
  CHECK(crash_deaths > 300);
  CHECK(crash_second_deaths > 300);
  printf("%u deaths, %u second deaths\n", crash_deaths, crash_second_deaths);
  return check_result("sim_array_crash");
}
