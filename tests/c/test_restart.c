/* Tests the rule for restarting a process. */
#include "../../csrc/node/restart.h"
#include "check_main.h"

static void test_only_consecutive_failed_starts_count(void) {
  const uint64_t pauses_ms[] = {0,    0,    50,   100,   200,   400,  800,
                                1600, 3200, 6400, 12800, 25600, 25600};
  dsm_restart next = {0};
  for (unsigned failed = 1; failed <= sizeof pauses_ms / sizeof *pauses_ms; failed++) {
    next = dsm_restart_decide(next.failed_starts, false);
    CHECK_EQUAL(next.pause_ns, pauses_ms[failed - 1] * 1000000);
    CHECK_EQUAL(next.gives_up, failed >= 8);
    dsm_restart served = dsm_restart_decide(next.failed_starts, true);
    CHECK(!served.failed_starts && !served.gives_up && !served.pause_ns);
  }
}

int main(void) {
  test_only_consecutive_failed_starts_count();
  return check_result("restart");
}
