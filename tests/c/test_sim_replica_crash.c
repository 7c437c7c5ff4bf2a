/* Kills a simulated process at every crash point of the replicated region scenario
 * (replica_scenario.h). A survivor continues, and is killed at its own points. */
#include <stdio.h>

#include "os_sim.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"
#include "replica_scenario.h"

#define CLUSTER "ctest-replicas"

/* The tally is reset with the world each time a survivor continues from the victim's death. */
typedef struct trial {
  const replica_kind *kind;
  replica_tally now, at_death;
  bool died;
} trial;

static void act(crash_scenario *scenario, fixture *victim) {
  trial *self = scenario->context;
  self->now = (replica_tally){0};
  self->died = false;
  replica_scenario_work(self->kind, &self->now, victim, 0);
}

static void go_back(trial *self) {
  if (!self->died) self->at_death = self->now;
  self->died = true;
  self->now = self->at_death;
}

static void recover(crash_scenario *scenario, fixture *by) {
  trial *self = scenario->context;
  go_back(self);
  replica_scenario_work(self->kind, &self->now, by, 1);
}

static void verify_outcome(crash_scenario *scenario, fixture *by, bool rescued) {
  trial *trial = scenario->context;
  if (!rescued) go_back(trial);
  replica_scenario_verify(trial->kind, &trial->now, by);
}

static void try_kind(const replica_kind *kind) {
  trial self;
  crash_scenario scenario = {
      .cluster = CLUSTER,
      .name = kind->name,
      .replicas = 2,
      .context = &self,
      .stride = rounds_all() ? 1 : 5,
      .second_stride = rounds_all() ? 97 : 389,
      .second_every = rounds_all() ? 3 : 7,
      .act = act,
      .recover = recover,
      .verify_outcome = verify_outcome,
  };
  fixture_shape shape = {CLUSTER, 3, 2, 2, 4u << 20};
  self = (trial){.kind = kind};
  dsm_sim_start(2);
  fixture owner = fixture_create(&shape);
  replica_scenario_open(&owner, kind);
  crash_scenario_describe(&scenario, owner);
  dsm_sim_stop();
}

static void request_large(crash_scenario *scenario, fixture *by) {
  replica_fixture feed = replica_open_consensus(by);
  uint64_t result;
  (void)scenario;
  CHECK_EQUAL(replica_put(&feed, 2, 0, 7, 9000, &result), DSM_OK);
}

static void overtake(crash_scenario *scenario, fixture *by, bool rescued) {
  replica_fixture feed = replica_open_consensus(by);
  uint64_t result;
  (void)scenario, (void)rescued;
  fixture_retire_dead(by);
  CHECK_EQUAL(replica_put(&feed, 0, 1, 7, 64, &result), DSM_OK);
  replica_require_equal(&feed, 2);
}

/* A killed process was moving a request into a slot, which another member's request then takes. */
static void try_overtaking(void) {
  crash_scenario scenario = {.cluster = CLUSTER,
                             .name = "overtaken",
                             .replicas = 2,
                             .stride = 1,
                             .act = request_large,
                             .verify_outcome = overtake};
  fixture_shape shape = {CLUSTER, 3, 2, 2, 4u << 20};
  dsm_sim_start(2);
  fixture owner = fixture_create(&shape);
  replica_open_consensus(&owner);
  crash_scenario_describe(&scenario, owner);
  dsm_sim_stop();
}

int main(int argc, char **argv) {
  try_overtaking();
  for (unsigned i = 0; i < REPLICA_KINDS; i++)
    if (argc < 2 || strcmp(argv[1], replica_kinds[i].name) == 0) try_kind(&replica_kinds[i]);
  CHECK(crash_deaths > 20);
  CHECK(crash_second_deaths > 5);
  printf("%u deaths, %u second deaths\n", crash_deaths, crash_second_deaths);
  return check_result("sim_replica_crash");
}
