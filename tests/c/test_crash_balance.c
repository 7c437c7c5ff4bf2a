/* Kills a real process with SIGKILL at each crash point while it adds one node and removes another.
 * In every second run, its successor is killed too. The parent must reach the result that
 * balance_scenario.h describes. */
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "balance_scenario.h"
#include "check_main.h"
#include "crash_child.h"
#include "leaks_ignored.h"

#define TRIES_AT_END 2000u

static char cluster_name[32];
static unsigned deaths, second_deaths;

static void act(void *context, fixture *self) {
  (void)context;
  balance_scenario_act(self);
}

static void resume_work(void *context, fixture *self) {
  (void)context;
  balance_scenario_complete(self, true);
}

static bool try_death(uint32_t replicas, unsigned at) {
  snprintf(fixture_scenario, sizeof fixture_scenario, "replication %u, kill at point %u", replicas,
           at);
  fixture owner = balance_scenario_begin(cluster_name, replicas);
  bool killed = crash_child_killed(crash_child_start(at, cluster_name, act, NULL));
  crash_child_describe(0);
  deaths += killed;
  if (killed && at % 2) {
    unsigned second = 1 + at * 7919u % 900;
    second_deaths += crash_child_killed(crash_child_start(second, cluster_name, resume_work, NULL));
    crash_child_describe(second);
  }
  balance_scenario_verify(&owner);
  fixture_close(&owner, true);
  crash_child_require_nothing_left(cluster_name);
  return killed;
}

int main(void) {
  static const char *const parts[] = {"node.", "balance.", "move.", "nodes.", "remove.", "route."};
  snprintf(cluster_name, sizeof cluster_name, "ctest.balance.%d", (int)getpid());
  unsigned stride = rounds_all() ? 1 : 31;
  for (uint32_t replicas = 1; replicas <= 2; replicas++) {
    unsigned at = 1;
    while (try_death(replicas, at)) at += stride;
    /* The number of points varies from run to run, so the last ones may have been missed. */
    for (unsigned n = 0; rounds_all() && n < TRIES_AT_END && !crash_child_deaths("remove."); n++)
      at = try_death(replicas, at) ? at + 1 : at - 1;
  }
  for (unsigned i = 0; rounds_all() && i < sizeof parts / sizeof *parts; i++)
    fixture_require(crash_child_deaths(parts[i]) > 0, parts[i]);
  CHECK(crash_child_deaths("") == deaths + second_deaths);
  CHECK(deaths > 20);
  CHECK(second_deaths > 5);
  printf("%u deaths, %u second deaths\n", deaths, second_deaths);
  return check_result("crash_balance");
}
