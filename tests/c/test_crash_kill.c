/* Kills a real process with SIGKILL at every crash point of every scenario, and at random times in
 * a busy loop.
 *
 * The parent survives. It reads and writes the same stripe immediately, without waiting for the
 * child to exit. The test measures the time from the kill to the completed write.
 */
#define _GNU_SOURCE
#include <sched.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "check_main.h"
#include "crash_child.h"
#include "leaks_ignored.h"
#include "scenario.h"

#define SURVIVE_NS_MAX 10000000000u /* a hang guard; the measurements are printed */
#define DEATHS_MAX 20000u
#define BUSY_KEYS 6u

/* Shared with the children. */
typedef struct notes {
  dsm_atomic_u64 started;
  dsm_atomic_u64 attempted[BUSY_KEYS], done[BUSY_KEYS]; /* seeds of the busy loop's operations */
} notes;

static char cluster_name[32];
static notes *shared;
static uint64_t survived_ns[DEATHS_MAX];
static unsigned deaths;

static const item rescue = {ITEM_VALUE, 333, 3003};

static void act(void *context, fixture *self) {
  scenario_act(context, self);
}

/* Reads and writes as soon as the victim is about to die. */
static void survive(const scenario *scenario, fixture *by, uint64_t killed_ns) {
  item present = fixture_get(by, 0);
  fixture_require(item_equal(present, scenario->before) || item_equal(present, scenario->after),
                  "the value is the old or the new one");
  fixture_require(fixture_put(by, 0, rescue.seed, rescue.bytes) == DSM_OK, "the survivor writes");
  uint64_t took_ns = dsm_os_monotonic_ns() - killed_ns;
  fixture_require(took_ns < SURVIVE_NS_MAX, "the survivor goes on within the bound");
  if (deaths < DEATHS_MAX) survived_ns[deaths++] = took_ns;
}

static bool try_death(const scenario *scenario, fixture *by, unsigned at) {
  pid_t child = crash_child_start(at, cluster_name, act, (void *)scenario);
  uint64_t killed_ns = crash_child_dies(child);
  if (killed_ns) survive(scenario, by, killed_ns);
  bool killed = crash_child_killed(child);
  if (at % 3 == 0) fixture_retire_dead(by);
  scenario_verify(scenario, by, &rescue);
  fixture_retire_dead(by);
  scenario_rewind(scenario, by);
  return killed;
}

static void try_scenario(const scenario *scenario, uint32_t replicas) {
  fixture owner = scenario_begin(scenario, replicas, cluster_name);
  bool killed = true;
  for (unsigned at = 1; killed; at += rounds_all() ? 1 : scenario->stride * 2 + 1) {
    snprintf(fixture_scenario, sizeof fixture_scenario, "%s, replication %u, kill at point %u",
             scenario->name, replicas, at);
    killed = try_death(scenario, &owner, at);
  }
  scenario_verify_empty(scenario, &owner);
  fixture_close(&owner, true);
}

static void create(void *context, fixture *self) {
  const fixture_shape *shape = context;
  dsm_options options = {.name = shape->name,
                         .node_count = shape->nodes,
                         .replicas = shape->replicas,
                         .stripe_count = shape->stripes,
                         .node_segment_bytes = shape->node_bytes,
                         .ownerless = true};
  fixture_require(dsm_cluster_create(&options, &self->cluster, &self->call.fault) == DSM_OK,
                  "create");
}

/* Kills a cluster's creator at each point. No process may see a partial cluster, and the name must
 * be reusable. */
static void try_creation(void) {
  fixture_shape shape = {cluster_name, 2, 2, 4, 2ull << 20};
  bool killed = true, intact = false;
  for (unsigned at = 1; killed; at += at < 64 && !rounds_all() ? 9 : 1) {
    dsm_cluster *seen;
    dsm_fault fault;
    snprintf(fixture_scenario, sizeof fixture_scenario, "creation, kill at point %u", at);
    killed = crash_child_killed(crash_child_start(at, NULL, create, &shape));
    dsm_status status = dsm_cluster_attach(cluster_name, -1, &seen, &fault);
    intact |= status == DSM_OK;
    fixture_require(status == (intact ? DSM_OK : DSM_NO_CLUSTER) && (killed || intact),
                    "a cluster is there as a whole or not at all, and stays without its maker");
    if (status == DSM_OK) dsm_cluster_unref(seen);
    fixture again = fixture_create(&shape);
    fixture_require(fixture_put(&again, 1, 1, 100) == DSM_OK, "the name can be used again");
    fixture_close(&again, true);
  }
}

/* Runs operations forever. Key k holds the seed of the last completed or the last started one. */
static void busy_loop(void *context, fixture *self) {
  uint64_t random = *(const uint64_t *)context;
  dsm_store_release_u64(&shared->started, 1);
  for (uint64_t seed = random_below(&random, 1u << 30) << 20;; seed++) {
    uint64_t key = random_below(&random, BUSY_KEYS);
    uint64_t bytes = 8 + random_below(&random, seed % 4 ? 200 : 20000);
    dsm_store_release_u64(&shared->attempted[key], seed);
    if (fixture_put(self, key, seed, bytes) != DSM_OK) _exit(1);
    dsm_store_release_u64(&shared->done[key], seed);
  }
}

static void try_random_kills(uint32_t replicas, unsigned rounds, uint64_t *random) {
  fixture_shape shape = {cluster_name, 3, replicas, 2, 8ull << 20};
  fixture owner = fixture_create(&shape);
  memset(shared, 0, sizeof *shared);
  for (unsigned round = 0; round < rounds; round++) {
    snprintf(fixture_scenario, sizeof fixture_scenario, "random kill %u, replication %u", round,
             replicas);
    dsm_store_release_u64(&shared->started, 0);
    uint64_t seed = random_next(random);
    pid_t child = crash_child_start(0, cluster_name, busy_loop, &seed);
    while (dsm_load_acquire_u64(&shared->started) == 0) sched_yield();
    usleep((useconds_t)random_below(random, 2000));
    kill(child, SIGKILL);
    fixture_require(crash_child_killed(child), "the child is killed");
    for (uint64_t key = 0; key < BUSY_KEYS; key++) {
      uint64_t attempted = dsm_load_acquire_u64(&shared->attempted[key]);
      uint64_t done = dsm_load_acquire_u64(&shared->done[key]);
      fixture_check_replicas(&owner, key);
      item present = fixture_get(&owner, key);
      fixture_require(present.kind == ITEM_ABSENT
                          ? done == 0
                          : present.seed == done || present.seed == attempted,
                      "what was acknowledged is there");
      if (present.kind == ITEM_VALUE) dsm_store_release_u64(&shared->done[key], present.seed);
      dsm_store_release_u64(&shared->attempted[key], present.seed);
    }
    fixture_retire_dead(&owner);
    if (round % 8 == 0) fixture_check_clean(&owner);
  }
  for (uint64_t key = 0; key < BUSY_KEYS; key++) fixture_delete(&owner, key);
  CHECK_EQUAL(fixture_limbo_pages(&owner), 0);
  CHECK_EQUAL(fixture_used_pages(&owner), 0);
  fixture_check_clean(&owner);
  fixture_close(&owner, true);
}

static int by_value(const void *left, const void *right) {
  uint64_t a = *(const uint64_t *)left, b = *(const uint64_t *)right;
  return (a > b) - (a < b);
}

int main(int argc, char **argv) {
  uint64_t random = argc > 1 ? strtoull(argv[1], NULL, 0) : 20261123;
  printf("seed %" PRIu64 "\n", random);
  snprintf(cluster_name, sizeof cluster_name, "ctest.kill.%d", (int)getpid());
  shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  try_creation();
  for (unsigned i = 0; i < scenario_count; i++)
    for (uint32_t replicas = 1; replicas <= 3; replicas++) try_scenario(&scenarios[i], replicas);
  for (uint32_t replicas = 1; replicas <= 3; replicas++)
    try_random_kills(replicas, rounds_all() ? 200 : 20, &random);
  qsort(survived_ns, deaths, sizeof *survived_ns, by_value);
  CHECK(deaths > 100);
  printf("%u deaths; from the kill to the survivor's finished write: p50 %.0f us, p99 %.0f us, "
         "max %.0f us\n",
         deaths, (double)survived_ns[deaths / 2] / 1e3,
         (double)survived_ns[deaths * 99 / 100] / 1e3, (double)survived_ns[deaths - 1] / 1e3);
  return check_result("crash_kill");
}
