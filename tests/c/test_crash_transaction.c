/* Kills a committing process with SIGKILL at every crash point. The parent commits to the same
 * stripes immediately, without waiting for the child to exit. */
#define _GNU_SOURCE
#include <unistd.h>

#include "check_main.h"
#include "crash_child.h"
#include "leaks_ignored.h"
#include "commit_scenario.h"

static char cluster_name[32];
static workspace work;
static unsigned deaths;

static void act(void *context, fixture *self) {
  const commit_scenario *chosen = context;
  fixture_require(commit_scenario_bring(self, &work, chosen->after) == DSM_OK, "commit");
}

static bool try_death(const commit_scenario *chosen, fixture *by, unsigned at) {
  pid_t child = crash_child_start(at, cluster_name, act, (void *)chosen);
  crash_child_dies(child);
  if (at % 2) fixture_retire_dead(by);
  commit_scenario_verify(chosen, by, &work);
  bool killed = crash_child_killed(child);
  fixture_retire_dead(by);
  fixture_require(commit_scenario_bring(by, &work, chosen->before) == DSM_OK, "go back");
  deaths += killed;
  return killed;
}

int main(void) {
  snprintf(cluster_name, sizeof cluster_name, "ctest.tkill.%d", (int)getpid());
  for (unsigned i = 0; i < commit_scenario_count; i++)
    for (uint32_t replicas = 1; replicas <= 3; replicas++) {
      fixture_shape shape = {cluster_name, 3, replicas, 2, 4ull << 20};
      fixture owner = fixture_create(&shape);
      commit_scenario_begin(&commit_scenarios[i], &owner, &work);
      bool killed = true;
      for (unsigned at = 1; killed; at += rounds_all() ? 1 : 7) {
        snprintf(fixture_scenario, sizeof fixture_scenario, "%s, replication %u, kill at point %u",
                 commit_scenarios[i].name, replicas, at);
        killed = try_death(&commit_scenarios[i], &owner, at);
      }
      commit_scenario_verify_empty(&commit_scenarios[i], &owner);
      fixture_close(&owner, true);
    }
  CHECK(deaths > 100);
  printf("%u deaths\n", deaths);
  return check_result("crash_transaction");
}
