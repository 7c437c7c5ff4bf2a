/* Kills a writer of a replicated region with SIGKILL at every crash point (replica_scenario.h). In
 * every second run, the parent continues without waiting for the child to exit. */
#define _GNU_SOURCE
#include <sys/mman.h>
#include <unistd.h>

#include "check_main.h"
#include "crash_child.h"
#include "leaks_ignored.h"
#include "replica_scenario.h"

static char cluster_name[32];
static replica_tally *tally; /* shared with the children */

static void act(void *kind, fixture *self) {
  replica_scenario_work(kind, tally, self, 0);
}

static bool try_death(const replica_kind *kind, unsigned at) {
  snprintf(fixture_scenario, sizeof fixture_scenario, "%s, kill at point %u", kind->name, at);
  fixture_shape shape = {cluster_name, 3, 2, 2, 4u << 20};
  fixture owner = fixture_create(&shape);
  replica_scenario_open(&owner, kind);
  *tally = (replica_tally){0};
  pid_t child = crash_child_start(at, cluster_name, act, (void *)kind);
  crash_child_dies(child);
  crash_child_describe(0);
  /* The fixture's requests to a consensus region wait for no lock, not even a dying process's. */
  if (at % 2 && !kind->uses_consensus) replica_scenario_work(kind, tally, &owner, 1);
  bool killed = crash_child_killed(child);
  replica_scenario_verify(kind, tally, &owner);
  fixture_close(&owner, true);
  return killed;
}

int main(void) {
  static const char *const points[] = {
      "submit.announced",  "log.filled",   "log.written", "replica.merged",
      "replica.stamped",   "join.closed",  "join.moved",  "tombstones.removed",
      "request.announced", "request.told", "join.again",  "dsm_replica_start"};
  snprintf(cluster_name, sizeof cluster_name, "ctest.copies.%d", (int)getpid());
  tally = mmap(NULL, sizeof *tally, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  fixture_require(tally != MAP_FAILED, "shared memory");
  unsigned stride = rounds_all() ? 1 : 23;
  for (unsigned i = 0; i < REPLICA_KINDS; i++)
    for (unsigned at = 1 + i % stride; try_death(&replica_kinds[i], at);) at += stride;
  for (unsigned i = 0; rounds_all() && i < sizeof points / sizeof *points; i++)
    fixture_require(crash_child_deaths(points[i]) > 0, points[i]);
  CHECK(crash_child_deaths("") > 100);
  crash_child_require_nothing_left(cluster_name);
  printf("%u deaths\n", crash_child_deaths(""));
  return check_result("crash_replica");
}
