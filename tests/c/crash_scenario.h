/* Shared code for tests that kill a process at every crash point in the simulated system.
 *
 * crash_each tries each kill in turn from the same initial world. Most tests use it through
 * crash_scenario_describe. A victim attaches, acts, and dies at its n-th point. A survivor without
 * private state recovers, and is killed at its own points. A remaining process then checks the
 * result. Each test supplies the action, the recovery and the check. Every second survivor first
 * retires the dead process, as the service thread would. The others discover its locks by
 * themselves.
 *
 * A snapshot of the world excludes private memory, so interrupted code must leave handles
 * unchanged. For that reason, these scenarios never change the node table.
 */
#ifndef DSM_TESTS_CRASH_SCENARIO_H
#define DSM_TESTS_CRASH_SCENARIO_H

#include "fixture.h"

/* Calls once(context, at) with at = from, from + stride and so on, while it returns true. Each call
 * starts from the current world, which is restored at the end. Returns the number of true
 * results. */
unsigned crash_each(unsigned from, unsigned stride, bool (*once)(void *context, unsigned at),
                    void *context);

typedef struct crash_scenario crash_scenario;
struct crash_scenario {
  const char *cluster; /* the cluster that the victim and the survivors attach to */
  const char *name;    /* for messages */
  uint32_t replicas;
  void *context;
  unsigned stride;        /* of the victim's points */
  unsigned second_stride; /* of the survivor's points */
  unsigned second_every;  /* every n-th kill of the victim gets second kills; 0: none */
  void (*act)(crash_scenario *self, fixture *victim);
  void (*recover)(crash_scenario *self, fixture *survivor);
  /* Checks the postconditions. `rescued` means that another process has already recovered. */
  void (*verify_outcome)(crash_scenario *self, fixture *survivor, bool rescued);

  /* Harness state: the participants, and the current victim's crash point and identity. */
  fixture owner, victim, first, second;
  uint32_t owner_pid, first_pid, second_pid;
  unsigned at, victim_slot;
};

/* Deaths of victims and of survivors, over all scenarios. */
extern unsigned crash_deaths, crash_second_deaths;

/* Attaches as a new simulated process, and switches to it. */
fixture crash_attach(const char *cluster, uint32_t *pid);
/* Runs all kills of a scenario, with the running process as the owner. Finally closes the cluster
 * and requires that nothing remains. */
void crash_scenario_describe(crash_scenario *self, fixture owner);

#endif
