/* Kills single-key operations at every crash point in the simulated system, for each scenario and
 * replication factor. A survivor then recovers. It is killed at each point of its recovery, and a
 * second survivor continues.
 *
 * By default, the points of the longest scenarios and the second kills are sampled. With
 * DSM_TEST_ROUNDS=all, only the second kills of the longest scenarios are sampled.
 */
#include <string.h>

#include "os_sim.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"
#include "scenario.h"

#define CLUSTER "ctest-crash"
#define SECOND_STRIDE 71u

static const item rescue = {ITEM_VALUE, 333, 3003};

static void act(crash_scenario *self, fixture *victim) {
  scenario_act(self->context, victim);
}

/* A survivor without private state reads and writes. */
static void recover(crash_scenario *self, fixture *survivor) {
  (void)self;
  fixture_get(survivor, 0);
  fixture_require(fixture_put(survivor, 0, rescue.seed, rescue.bytes) == DSM_OK,
                  "the survivor writes");
  fixture_retire_dead(survivor);
}

static void verify_outcome(crash_scenario *self, fixture *survivor, bool rescued) {
  scenario_verify(self->context, survivor, rescued ? &rescue : NULL);
  fixture_retire_dead(survivor);
  scenario_verify_empty(self->context, survivor);
}

static void try_scenario(const scenario *scenario, uint32_t replicas) {
  unsigned stride = rounds_all() ? 1 : scenario->stride;
  crash_scenario self = {
      .cluster = CLUSTER,
      .name = scenario->name,
      .replicas = replicas,
      .context = (void *)scenario,
      .stride = stride,
      .second_stride = rounds_all() ? scenario->stride : SECOND_STRIDE * stride,
      .second_every = 1,
      .act = act,
      .recover = recover,
      .verify_outcome = verify_outcome,
  };
  dsm_sim_start(replicas);
  crash_scenario_describe(&self, scenario_begin(scenario, replicas, CLUSTER));
  dsm_sim_stop();
}

int main(int argc, char **argv) {
  for (unsigned i = 0; i < scenario_count; i++) {
    if (argc > 1 && strcmp(argv[1], scenarios[i].name) != 0) continue;
    for (uint32_t replicas = 1; replicas <= 3; replicas++) try_scenario(&scenarios[i], replicas);
  }
  CHECK(crash_deaths > 20);
  CHECK(crash_second_deaths > 20);
  printf("%u deaths, %u second deaths\n", crash_deaths, crash_second_deaths);
  return check_result("sim_crash");
}
