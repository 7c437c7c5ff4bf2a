/* Moves a stripe to a sparse node: with a kill at each crash point, and after corruption. */
#include <stdio.h>
#include <string.h>

#include "../../csrc/mem/sparse.h"
#include "../../csrc/object/check.h"
#include "../../csrc/object/move.h"
#include "../../csrc/stripe/route.h"
#include "os_sim.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"

#define CLUSTER "ctest-packing"
#define KEYS 12u

static const fixture_shape shape = {CLUSTER, DSM_PACKED_NODES_MIN, 2, 4, 512u << 10};
static uint8_t targets[2];

static dsm_packed_copies_shm *packed(fixture *by, unsigned node) {
  return dsm_space_packed_copies(by->call.space, node);
}

static bool is_sparse(fixture *by, unsigned node) {
  return dsm_sparse_read(by->call.space, node);
}

static uint32_t first_stripe(fixture *by) {
  fixture_key key;
  fixture_key_make(by, &key, 0);
  return dsm_key_stripe(by->call.space, key.key.hash);
}

static fixture start(void) {
  dsm_route route;
  dsm_sim_start(2);
  fixture owner = fixture_create(&shape);
  for (uint64_t key = 0; key < KEYS; key++) CHECK_EQUAL(fixture_put(&owner, key, key, 32), DSM_OK);
  fixture_check_clean(&owner);
  for (unsigned node = 0; node < shape.nodes; node++) CHECK(is_sparse(&owner, node));
  CHECK_EQUAL(dsm_route_read(&owner.call, first_stripe(&owner), &route), DSM_OK);
  for (targets[0] = 0; dsm_route_contains(&route, targets[0]);) targets[0]++;
  targets[1] = route.nodes[1];
  return owner;
}

static void move(crash_scenario *scenario, fixture *by) {
  dsm_move step;
  (void)scenario;
  dsm_move_begin(&step, first_stripe(by), targets, 2, 0);
  for (bool done = false; !done;)
    fixture_require(dsm_move_step(&by->call, &step, &done) == DSM_OK, "the stripe moves");
}

static void verify(crash_scenario *scenario, fixture *by, bool rescued) {
  (void)rescued;
  fixture_retire_dead(by);
  move(scenario, by);
  for (unsigned node = 0; node < shape.nodes; node++)
    fixture_require(is_sparse(by, node) == (node != targets[0]), "only the target is expanded");
  for (uint64_t key = 0; key < KEYS; key++) {
    fixture_require(item_equal(fixture_get(by, key), (item){ITEM_VALUE, 32, key}),
                    "no key changes");
    fixture_check_replicas(by, key);
  }
  fixture_check_clean(by);
}

static void try_kills(void) {
  crash_scenario scenario = {.cluster = CLUSTER,
                             .name = "expansion",
                             .replicas = 2,
                             .stride = rounds_all() ? 1 : 7,
                             .act = move,
                             .verify_outcome = verify};
  crash_scenario_describe(&scenario, start());
  dsm_sim_stop();
}

static void try_corruption(size_t offset, size_t bytes) {
  fixture owner = start();
  dsm_check_report report;
  memset((uint8_t *)packed(&owner, targets[0]) + offset, 0, bytes);
  /* The first repair marks a copy outside the route as a leftover, and the second empties it. */
  for (int pass = 0; pass < 2; pass++) {
    CHECK_EQUAL(dsm_check(&owner.call, true, NULL, NULL, &report), DSM_OK);
    CHECK(pass || (report.problems > 0) == (bytes > 8)); /* one mark is redundant */
  }
  verify(NULL, &owner, false);
  fixture_close(&owner, true);
  dsm_sim_stop();
}

int main(void) {
  try_kills();
  try_corruption(offsetof(dsm_packed_copies_shm, sparse), 8);
  try_corruption(offsetof(dsm_packed_copies_shm, empty), sizeof(dsm_stripe_copy_shm));
  try_corruption(0, DSM_PAGE_BYTES);
  CHECK(crash_deaths > 10);
  printf("%u deaths\n", crash_deaths);
  return check_result("sim_packing");
}
