/* Tests kills during repair and rebuild, in the simulated system. One node's segment is corrupted
 * in one way. The process that repairs or rebuilds it is killed at each crash point. Its successor
 * must be able to read every value that has a replica. */
#include <stdio.h>

#include "../../csrc/object/stripe_lock.h"
#include "../../csrc/stripe/losses.h"
#include "os_sim.h"
#include "check_main.h"
#include "crash_hook.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"
#include "repair_scenario.h"

#define CLUSTER "ctest-repair"

static unsigned deaths;

typedef struct trial {
  const repair_scenario *scenario;
  uint32_t replicas;
  fixture *by;
} trial;

static void repair(void *context) {
  const trial *self = context;
  repair_scenario_repair(self->scenario, self->by);
}

/* The node segments' copies must match the control segment's table. */
static void require_copies(const fixture *by) {
  const dsm_space *space = by->call.space;
  for (uint32_t node = 0; node < space->node_count; node++) {
    if (!dsm_space_present(space, node)) continue; /* it was temporary, and has gone */
    const dsm_node_table_shm *copy = dsm_space_node_table_copy(space, node);
    fixture_require(dsm_load_relaxed_u64(&copy->epoch) == dsm_nodes_epoch(space),
                    "the copy of the node table is up to date");
  }
}

static bool try_death(void *context, unsigned at) {
  trial *self = context;
  uint32_t next_pid, victim_pid;
  /* Both attach before the loss, because an unlinked segment cannot be opened. */
  fixture next = crash_attach(CLUSTER, &next_pid), victim = crash_attach(CLUSTER, &victim_pid);
  self->by = &victim;
  self->scenario->corruption(&victim);
  bool left = crash_jump(at, repair, self);
  snprintf(fixture_scenario, sizeof fixture_scenario, "%s, replication %u, point %u %s",
           self->scenario->name, self->replicas, at, crash_point_name());
  if (!left) require_copies(&victim);
  dsm_sim_process_kill(victim_pid);
  fixture_abandon(&victim);
  dsm_sim_process_run(next_pid);
  repair_scenario_verify(self->scenario, &next);
  dsm_sim_process_kill(next_pid);
  fixture_abandon(&next);
  return left;
}

static void try_scenario(const repair_scenario *scenario, uint32_t replicas) {
  dsm_sim_start(replicas);
  fixture owner = repair_scenario_begin(scenario, CLUSTER, replicas);
  trial self = {scenario, replicas, NULL};
  deaths += crash_each(1, rounds_all() ? 1 : 3, try_death, &self);
  fixture_close(&owner, true);
  dsm_sim_stop();
}

static void put_lost(void *context) {
  fixture *by = context;
  fixture_key key;
  int64_t number = 7;
  dsm_part part = {&number, sizeof number};
  dsm_value value = {&part, 1, DSM_CODEC_INT64, sizeof number};
  bool stored;
  fixture_key_make(by, &key, 1);
  CHECK_EQUAL(dsm_put_lost(&by->call, &key.key, &value, by->replicas, &stored), DSM_OK);
  CHECK(stored);
}

/* An unknown lost key is restored from a checkpoint. It is either present and no longer counted as
 * lost, or neither. */
static bool try_filling(void *context, unsigned at) {
  uint32_t victim_pid, next_pid;
  (void)context;
  fixture victim = crash_attach(CLUSTER, &victim_pid);
  bool left = crash_jump(at, put_lost, &victim);
  snprintf(fixture_scenario, sizeof fixture_scenario, "filling, point %u %s", at,
           crash_point_name());
  dsm_sim_process_kill(victim_pid);
  fixture_abandon(&victim);
  fixture next = crash_attach(CLUSTER, &next_pid);
  dsm_route route;
  CHECK_EQUAL(dsm_stripe_take(&next.call, 0, &route), DSM_OK);
  dsm_stripe_drop(&next.call, 0, &route);
  fixture_key key;
  uint64_t version;
  fixture_key_make(&next, &key, 1);
  bool there = dsm_read_version(&next.call, &key.key, &version) == DSM_OK;
  fixture_require(dsm_losses_count(next.call.space, 0) == !there, "the key is there or is lost");
  fixture_check_clean(&next);
  dsm_sim_process_kill(next_pid);
  fixture_abandon(&next);
  return left;
}

static void test_a_lost_key_is_restored_atomically(void) {
  static const fixture_shape shape = {CLUSTER, 2, 2, 1, 1u << 20};
  dsm_sim_start(1);
  fixture owner = fixture_create(&shape);
  dsm_losses_set(owner.call.space, 0, 1);
  CHECK(crash_each(1, 1, try_filling, NULL) > 10);
  fixture_close(&owner, true);
  dsm_sim_stop();
}

int main(void) {
  test_a_lost_key_is_restored_atomically();
  for (unsigned i = 0; i < repair_scenario_count; i++)
    for (uint32_t replicas = repair_scenarios[i].replicas;
         replicas <= 3 && replicas <= repair_scenarios[i].nodes; replicas++)
      try_scenario(&repair_scenarios[i], replicas);
  CHECK(deaths > 100);
  printf("%u deaths\n", deaths);
  return check_result("sim_repair");
}
