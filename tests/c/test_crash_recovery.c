/* Kills a real process with SIGKILL at each crash point while it repairs a corrupt segment,
 * verifies it as the node's next process would, or replaces it. In every second run, a successor
 * continues and is killed too. The parent completes the repair. No value may be lost and nothing
 * leaked. */
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "check_main.h"
#include "crash_child.h"
#include "leaks_ignored.h"
#include "repair_scenario.h"

static char cluster_name[32];
static unsigned deaths, second_deaths;

/* The process that later finds the corruption also causes it. */
static void act(void *context, fixture *self) {
  const repair_scenario *scenario = context;
  scenario->corruption(self);
  repair_scenario_repair(scenario, self);
}

static void resume_work(void *context, fixture *self) {
  repair_scenario_repair(context, self);
}

static bool try_death(const repair_scenario *scenario, uint32_t replicas, unsigned at) {
  snprintf(fixture_scenario, sizeof fixture_scenario, "%s, replication %u, kill at point %u",
           scenario->name, replicas, at);
  fixture owner = repair_scenario_begin(scenario, cluster_name, replicas);
  bool killed = crash_child_killed(crash_child_start(at, cluster_name, act, (void *)scenario));
  crash_child_describe(0);
  deaths += killed;
  if (killed && at % 2 == 0) {
    unsigned second = 1 + at * 7919u % 150;
    second_deaths +=
        crash_child_killed(crash_child_fork(second, &owner, resume_work, (void *)scenario));
    crash_child_describe(second);
  }
  repair_scenario_verify(scenario, &owner);
  fixture_close(&owner, true);
  crash_child_require_nothing_left(cluster_name);
  return killed;
}

/* Only a few crash points surround the creation of a temporary node. */
static void try_scenario(const repair_scenario *scenario, uint32_t replicas) {
  for (unsigned at = 1; try_death(scenario, replicas, at);)
    at += rounds_all() ? 1 : scenario->nodes == 1 && at < 80 ? 3 : 23;
}

int main(void) {
  static const char *const parts[] = {"repair.", "move.",     "rebuild.", "replace.",     "node.",
                                      "nodes.",  "takeover.", "balance.", "arena.rebuild"};
  snprintf(cluster_name, sizeof cluster_name, "ctest.recovery.%d", (int)getpid());
  for (unsigned i = 0; i < repair_scenario_count; i++)
    for (uint32_t replicas = repair_scenarios[i].replicas;
         replicas <= 3 && replicas <= repair_scenarios[i].nodes; replicas++)
      try_scenario(&repair_scenarios[i], replicas);
  for (unsigned i = 0; rounds_all() && i < sizeof parts / sizeof *parts; i++)
    CHECK(crash_child_deaths(parts[i]) > 0);
  CHECK(crash_child_deaths("") == deaths + second_deaths);
  CHECK(deaths > 100);
  CHECK(second_deaths > 20);
  printf("%u deaths, %u second deaths\n", deaths, second_deaths);
  return check_result("crash_recovery");
}
