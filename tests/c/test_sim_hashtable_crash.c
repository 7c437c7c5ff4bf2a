/* Kills the calls of a hash table at every store, also during the repair, and refuses each of their
 * requests for memory or addresses. */
#include <stdlib.h>

#include "check_main.h"
#include "crash_hook.h"
#include "hashtable_scenario.h"
#include "os_sim.h"

static dsm_os_segment file;
static dsm_ht table;

static void begin(const table_scenario *scenario) {
  dsm_sim_start(7);
  CHECK_EQUAL(dsm_os_segment_create("ctest-table", 8 * DSM_MIB, 0, false, &file), DSM_OK);
  table_prepare(scenario, &table, &file);
}

static void switch_process(void) {
  dsm_sim_process_run(dsm_sim_process_new());
  CHECK_EQUAL(dsm_ht_open(&table, &file), DSM_OK);
}

static void end(const table_scenario *scenario, const char *event, uint64_t at, unsigned again) {
  switch_process();
  const char *wrong = table_verify(&table);
  if (wrong)
    fprintf(stderr, "%s, %s %" PRIu64 ", %u: %s\n", scenario->name, event, at, again, wrong);
  CHECK(!wrong);
  dsm_sim_stop();
}

static void operate(void *unused) {
  (void)unused;
  CHECK_EQUAL(table_operate(&table), DSM_OK);
}

static void recover(void *unused) {
  uint64_t count;
  (void)unused;
  CHECK_EQUAL(dsm_ht_count(&table, 1, &count), DSM_OK);
}

static bool kill_at(unsigned point, void (*action)(void *)) {
  switch_process();
  bool was_killed = crash_jump(point, action, NULL);
  dsm_sim_process_kill(dsm_sim_process_pid());
  return was_killed;
}

static unsigned kill_everywhere(const table_scenario *scenario, unsigned stride) {
  unsigned kills = 0;
  for (unsigned point = 1;; point++)
    for (unsigned again = 1 + point % stride;; again += stride, kills++) {
      begin(scenario);
      bool was_killed = kill_at(point, operate), was_killed_again = kill_at(again, recover);
      end(scenario, "kills at", point, again);
      if (!was_killed) return kills;
      if (!was_killed_again) break;
    }
}

static unsigned refuse_everything(const table_scenario *scenario, bool refuses_addresses) {
  for (unsigned allowed = 0;; allowed++) {
    begin(scenario);
    switch_process();
    if (refuses_addresses)
      dsm_sim_fail_after(allowed, 1000);
    else
      dsm_sim_refuse_after(allowed);
    dsm_status status = table_operate(&table);
    CHECK(status == DSM_OK || status == DSM_STORE_FULL);
    dsm_sim_fail_after(UINT64_MAX, 0);
    dsm_sim_refuse_after(UINT64_MAX);
    end(scenario, "refusal", allowed, refuses_addresses);
    if (status == DSM_OK) return allowed;
  }
}

int main(void) {
  const char *rounds = getenv("DSM_TEST_ROUNDS");
  unsigned kills = 0, refusals = 0, stride = rounds && !strcmp(rounds, "all") ? 1 : 17;
  for (const table_scenario *scenario = table_scenarios; scenario->name; scenario++) {
    kills += kill_everywhere(scenario, stride);
    refusals += refuse_everything(scenario, false) + refuse_everything(scenario, true);
  }
  printf("%u kills during a repair, %u refusals\n", kills, refusals);
  CHECK(kills > 100 && refusals > 10);
  return check_result("test_sim_hashtable_crash");
}
