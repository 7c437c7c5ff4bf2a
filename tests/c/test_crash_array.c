/* Kills a real process with SIGKILL at every crash point of creating, writing, publishing,
 * restoring, replacing and removing an array. The parent then continues. */
#define _GNU_SOURCE
#include <unistd.h>

#include "../../csrc/array/array_session.h"
#include "array_scenario.h"
#include "check_main.h"
#include "crash_child.h"
#include "leaks_ignored.h"

#define NODES 3u

static char cluster_name[32];
static unsigned deaths;

static void act(void *context, fixture *self) {
  array_scenario_act(context, self);
}

static void try_scenario(array_scenario *scenario) {
  fixture_shape shape = {cluster_name, NODES, 3, 2, 1ull << 20};
  fixture owner = fixture_create(&shape);
  bool killed = true;
  unsigned stride = rounds_all() ? 1 : 3;
  for (unsigned at = 1; killed; at += stride) {
    snprintf(fixture_scenario, sizeof fixture_scenario, "%s, kill at point %u",
             array_scenario_name(scenario), at);
    array_scenario_begin(scenario, &owner);
    killed = crash_child_killed(crash_child_start(at, cluster_name, act, scenario));
    deaths += killed;
    if (at % 2) fixture_retire_dead(&owner);
    array_scenario_verify(scenario, &owner, false);
    array_scenario_end(&owner);
    fixture_retire_dead(&owner);
  }
  dsm_cluster_unlink_own(owner.cluster);
  fixture_close(&owner, true);
}

static void abandon_block(void *array, fixture *self) {
  dsm_array_block block = dsm_array_block_make(array, 0, ((dsm_array *)array)->geometry.data_bytes);
  fixture_require(dsm_array_write_begin(&self->call, array, &block) == DSM_OK, "the block starts");
}

static void recover(void *array, fixture *self) {
  dsm_array_replay_all(&self->call, array);
}

/* A killed recovery may have released a tile. The next recovery must leave its new holder alone. */
static void try_block_between_recoveries(void) {
  fixture_shape shape = {cluster_name, NODES, 3, 2, 1ull << 20};
  fixture owner = fixture_create(&shape);
  dsm_array array;
  uint64_t pages;
  array_scenario_begin(&(array_scenario){.what = DEED_WRITE, .replicas = 2, .undo = true}, &owner);
  fixture_require(array_scenario_open(&owner, &array), "the array exists");
  uint8_t *first = dsm_array_data(&array, 0);
  bool killed = true;
  for (unsigned at = 1; killed; at++) {
    crash_child_killed(crash_child_start(0, cluster_name, abandon_block, &array));
    killed = crash_child_killed(crash_child_start(at, cluster_name, recover, &array));
    dsm_array_block block = dsm_array_block_make(&array, 0, array.geometry.tile_bytes);
    CHECK(dsm_array_write_begin(&owner.call, &array, &block) == DSM_OK);
    uint8_t written = ++*first;
    fixture_retire_dead(&owner);
    CHECK(dsm_array_write_publish(&owner.call, &array, &block, &pages) == DSM_OK);
    CHECK(*first == written);
  }
  CHECK(crash_child_deaths("tile.released") == array.geometry.tile_count);
  dsm_array_close(&array);
  array_scenario_end(&owner);
  dsm_cluster_unlink_own(owner.cluster);
  fixture_close(&owner, true);
}

int main(void) {
  array_scenario scenario;
  snprintf(cluster_name, sizeof cluster_name, "ctest.array.%d", (int)getpid());
  try_block_between_recoveries();
  for (unsigned i = 0; array_scenario_take(i, &scenario); i++) try_scenario(&scenario);
  CHECK(deaths > 100);
  printf("%u deaths\n", deaths);
  return check_result("crash_array");
}
