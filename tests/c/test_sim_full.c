/* Denies the n-th memory request, for every n and every scenario, and then denies all requests.
 *
 * Each failure must return DSM_STORE_FULL with a reason. Nothing may be lost or leaked, and a check
 * must be clean. Operations that need no memory must keep working, and the others must work again
 * once memory is available.
 */
#include <stdlib.h>
#include <string.h>

#include "../../csrc/mem/arena.h"
#include "../../csrc/mem/backing.h"
#include "../../csrc/mem/lock.h"
#include "../../csrc/node/registry.h"
#include "os_sim.h"
#include "check_main.h"
#include "scenario.h"

#define CLUSTER "ctest-full"

static unsigned refusals;

/* Uses up every free page with values in a region of their own, so that the next page must come
 * from the kernel. Returns how many keys that took. */
static uint64_t load_ballast(fixture *ballast) {
  dsm_region_settings settings = {.replicas = ballast->replicas, .allow_pickle = 1}, actual;
  CHECK_EQUAL(
      dsm_region_open(&ballast->call, "ballast", 7, &settings, true, &ballast->region, &actual),
      DSM_OK);
  uint64_t key = 0;
  dsm_sim_refuse_after(0);
  for (uint64_t pages = 1u << 11; pages > 0; pages /= 2)
    while (fixture_put(ballast, key, key, pages * DSM_ARENA_PAGE_BYTES - 200) == DSM_OK) key++;
  dsm_sim_refuse_after(UINT64_MAX);
  return key;
}

static void refuse_at_every_call(const scenario *scenario, uint32_t replicas, bool loaded) {
  dsm_sim_start(replicas);
  fixture owner = scenario_begin(scenario, replicas, CLUSTER), ballast = owner;
  uint64_t ballast_keys = loaded ? load_ballast(&ballast) : 0;
  dsm_sim_snapshot *snapshot = dsm_sim_snapshot_take();
  dsm_status status = DSM_STORE_FULL;
  for (unsigned calls = 0; status != DSM_OK; calls++) {
    snprintf(fixture_scenario, sizeof fixture_scenario, "%s, replication %u, memory for %u calls",
             scenario->name, replicas, calls);
    dsm_sim_snapshot_restore(snapshot);
    dsm_sim_refuse_after(calls);
    status = scenario_try(scenario, &owner);
    item present = fixture_get(&owner, 0);
    if (status == DSM_OK) {
      CHECK(item_equal(present, scenario->after));
    } else {
      CHECK_EQUAL(status, DSM_STORE_FULL);
      CHECK(owner.call.fault.what != NULL && owner.call.fault.node >= 0);
      CHECK(item_equal(present, scenario->before));
      refusals++;
      /* The failure freed nothing, so a second attempt fails in the same way. */
      uint64_t used = fixture_used_pages(&owner);
      dsm_sim_refuse_after(0);
      CHECK_EQUAL(scenario_try(scenario, &owner), DSM_STORE_FULL);
      CHECK_EQUAL(fixture_used_pages(&owner), used);
    }
    fixture_check_clean(&owner);
    dsm_sim_refuse_after(UINT64_MAX);
    if (status != DSM_OK) CHECK_EQUAL(scenario_try(scenario, &owner), DSM_OK);
    CHECK(item_equal(fixture_get(&owner, 0), scenario->after));
    scenario_verify(scenario, &owner, NULL);
    ballast.call = owner.call;
    for (uint64_t key = 0; key < ballast_keys; key++) {
      CHECK_EQUAL(fixture_get(&ballast, key).seed, key);
      CHECK_EQUAL(fixture_delete(&ballast, key), DSM_OK);
    }
    scenario_verify_empty(scenario, &owner);
  }
  dsm_sim_snapshot_free(snapshot);
  fixture_close(&owner, true);
  dsm_sim_stop();
}

/* Fills the cluster completely, twice. Acknowledged values must exist, and deletes must free
 * space. */
static void fill_to_the_brim(uint32_t replicas, uint64_t available, uint64_t node_bytes) {
  enum { KEYS_MAX = 4000 };
  static item held[KEYS_MAX];
  uint64_t random = 7 + replicas;
  fixture_shape shape = {CLUSTER, 3, replicas, 8, node_bytes};
  snprintf(fixture_scenario, sizeof fixture_scenario, "brim, replication %u", replicas);
  memset(held, 0, sizeof held);
  dsm_sim_start(replicas);
  fixture owner = fixture_create(&shape);
  dsm_sim_available_set(available);
  for (int round = 0; round < 3; round++) {
    unsigned full = 0;
    for (uint64_t key = 0; key < KEYS_MAX && full < 50; key++) {
      item wanted = {ITEM_VALUE, random_below(&random, key % 9 ? 900 : 30000), key + 1};
      dsm_status status = fixture_put(&owner, key, wanted.seed, wanted.bytes);
      CHECK(status == DSM_OK || status == DSM_STORE_FULL);
      if (status == DSM_OK) held[key] = wanted;
      full += status == DSM_STORE_FULL;
    }
    CHECK(full > 0);
    if (full) CHECK(owner.call.fault.left > 0);
    fixture_check_clean(&owner);
    for (uint64_t key = 0; key < KEYS_MAX; key++) {
      CHECK(item_equal(fixture_get(&owner, key), held[key]));
      bool gone = held[key].kind == ITEM_VALUE && (key % 3 || round == 2);
      /* A delete needs no memory. */
      if (gone) CHECK_EQUAL(fixture_delete(&owner, key), DSM_OK);
      if (gone) held[key] = (item){0};
    }
    fixture_check_clean(&owner);
  }
  CHECK_EQUAL(fixture_limbo_pages(&owner), 0);
  CHECK_EQUAL(fixture_used_pages(&owner), 0);
  fixture_close(&owner, true);
  dsm_sim_stop();
}

static void test_larger_than_a_segment(void) {
  dsm_sim_start(3);
  fixture owner = fixture_create(&(fixture_shape){CLUSTER, 1, 1, 1, 1u << 20});
  CHECK_EQUAL(fixture_put(&owner, 1, 1, 1u << 20), DSM_STORE_FULL);
  CHECK_EQUAL(fixture_put(&owner, 1, 1, 3000000), DSM_STORE_FULL);
  CHECK_EQUAL(fixture_put(&owner, 1, 1, 540000), DSM_OK);
  CHECK_EQUAL(fixture_put(&owner, 1, 2, 540000), DSM_STORE_FULL); /* no room beside the old one */
  CHECK_EQUAL(fixture_get(&owner, 1).seed, 1);
  fixture_check_clean(&owner);
  fixture_close(&owner, true);
  dsm_sim_stop();
}

/* Free memory in a locked arena is a reason to wait, and no sign of a full store. */
static void test_free_memory_in_a_locked_arena(void) {
  dsm_sim_start(4);
  uint32_t owner_pid = dsm_sim_process_pid(), holder_pid = dsm_sim_process_new();
  fixture owner = fixture_create(&(fixture_shape){CLUSTER, 1, 1, 1, 16u << 20});
  CHECK_EQUAL(fixture_put(&owner, 1, 1, 2u << 20), DSM_OK);
  CHECK_EQUAL(fixture_delete(&owner, 1), DSM_OK);
  dsm_sim_process_run(holder_pid);
  fixture holder = fixture_attach(CLUSTER);
  dsm_lock_shm *arena = dsm_space_node_lock(holder.call.space, 0);
  bool must_repair;
  CHECK_EQUAL(dsm_lock_take(&holder.call, arena, &must_repair), DSM_OK);
  dsm_sim_process_run(owner_pid);
  dsm_sim_available_set(0);
  const dsm_os_segment *segment = &owner.call.space->nodes[0];
  CHECK_EQUAL(dsm_backing_acquire(&owner.call, segment, 12u << 20, 1u << 20), DSM_LOCK_TIMEOUT);
  CHECK_EQUAL(owner.call.fault.process.pid, holder_pid);
  CHECK_EQUAL(dsm_backing_acquire(&owner.call, segment, 12u << 20, 4u << 20), DSM_STORE_FULL);
  dsm_sim_process_run(holder_pid);
  dsm_lock_drop(arena);
  fixture_close(&holder, false);
  dsm_sim_process_run(owner_pid);
  CHECK_EQUAL(dsm_backing_acquire(&owner.call, segment, 12u << 20, 1u << 20), DSM_OK);
  fixture_close(&owner, true);
  dsm_sim_stop();
}

int main(void) {
  for (unsigned i = 0; i < scenario_count; i++)
    for (uint32_t replicas = 1; replicas <= 3 && !scenarios[i].act; replicas++)
      for (int loaded = 0; loaded < 2; loaded++)
        refuse_at_every_call(&scenarios[i], replicas, loaded);
  CHECK(refusals > 100);
  fill_to_the_brim(1, 2u << 20, 8u << 20);
  fill_to_the_brim(2, 3u << 20, 8u << 20);
  fill_to_the_brim(3, UINT64_MAX, 2u << 20); /* the segments are the limit */
  test_larger_than_a_segment();
  test_free_memory_in_a_locked_arena();
  printf("%u refusals\n", refusals);
  return check_result("sim_full");
}
