/* A process that repairs diverged replicas is killed with SIGKILL at each planned crash point and
 * each atomic store (divergence_scenario.h). The default run takes a sample of the points.
 */
#define _GNU_SOURCE
#include <unistd.h>

#include "check_main.h"
#include "crash_child.h"
#include "divergence_scenario.h"
#include "leaks_ignored.h"

static char cluster_name[32];

static void act(void *kind, fixture *self) {
  divergence_repair(kind, self);
}

static bool try_death(const replica_kind *kind, unsigned at) {
  snprintf(fixture_scenario, sizeof fixture_scenario, "%s, kill at point %u", kind->name, at);
  fixture_shape shape = {cluster_name, 3, 2, 2, 4u << 20};
  fixture owner = fixture_create(&shape);
  divergence_create(kind, &owner);
  pid_t child = crash_child_start(at, cluster_name, act, (void *)kind);
  crash_child_dies(child);
  crash_child_describe(0);
  bool killed = crash_child_killed(child);
  divergence_check(kind, &owner);
  fixture_close(&owner, true);
  return killed;
}

int main(void) {
  static const char *const points[] = {"digest.stale",    "difference.merged", "repair.rejoined",
                                       "repair.compared", "repair.published",  "join.closed",
                                       "join.moved",      "tombstones.removed"};
  snprintf(cluster_name, sizeof cluster_name, "ctest.repair.%d", (int)getpid());
  unsigned stride = rounds_all() ? 1 : 37;
  for (unsigned i = 0; i < REPLICA_KINDS; i++) {
    if (replica_kinds[i].uses_consensus) continue; /* its repair is that of a sequential region */
    for (unsigned at = 1 + i % stride; try_death(&replica_kinds[i], at);) at += stride;
  }
  for (unsigned i = 0; rounds_all() && i < sizeof points / sizeof *points; i++)
    fixture_require(crash_child_deaths(points[i]) > 0, points[i]);
  CHECK(crash_child_deaths("") > 30);
  crash_child_require_nothing_left(cluster_name);
  printf("%u deaths\n", crash_child_deaths(""));
  return check_result("crash_anti_entropy");
}
