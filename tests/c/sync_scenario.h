/* Crash test scenarios for synchronization primitives.
 *
 * In each scenario, a victim acts and dies at a crash point, and another process reaps it. A
 * survivor then checks that the dead process holds nothing and that its operation was atomic.
 */
#ifndef DSM_TESTS_SYNC_SCENARIO_H
#define DSM_TESTS_SYNC_SCENARIO_H

#include "../../csrc/sync/sync.h"
#include "../../csrc/sync/sync_queue_chain.h"
#include "fixture.h"

#define SCENARIO_ITEMS 3u
#define SCENARIO_CLAIMS (2 * DSM__CLAIMS_PER_BLOCK)

typedef struct sync_world {
  fixture owner, victim, first, second;
  uint32_t owner_pid, victim_pid, first_pid, second_pid;
  dsm_sync sync;   /* valid in every process, because all map at the same address */
  uint32_t number; /* an entry or a generation that the scenario remembers */
  dsm_sync_item open_items[SCENARIO_CLAIMS];
} sync_world;

typedef struct sync_scenario {
  const char *name;
  dsm_sync_kind kind;
  uint64_t settings[2];
  void (*prepare)(sync_world *); /* run by any process; may be NULL */
  void (*act)(sync_world *);     /* the victim */
  /* By a survivor, once the victim is reaped. `last` is the name of the point it died at, or NULL
   * if it lived to the end of its act and died then. */
  void (*verify_outcome)(sync_world *, fixture *by, const char *last);
} sync_scenario;

/* Switches to another simulated process. It does nothing on the real kernel. */
extern void (*sync_scenario_run_as)(uint32_t pid);
extern const sync_scenario sync_scenarios[];
extern const unsigned sync_scenario_count;

/* Opens the scenario's object by that process. */
dsm_sync sync_scenario_open(const sync_scenario *self, fixture *by);

#endif
