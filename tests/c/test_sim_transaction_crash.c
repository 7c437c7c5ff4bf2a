/* Kills transactions at every crash point in the simulated system, for each scenario and
 * replication factor. A survivor is killed at points of its recovery, and a second one continues.
 *
 * A scenario gives the old and new values of six keys in two stripes. Wherever a process dies, all
 * keys must be old or all must be new, at every replica. No page may be leaked, and survivors must
 * be able to commit through the same stripes and records. The second kills are sampled unless
 * DSM_TEST_ROUNDS=all is set.
 */
#include "os_sim.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"
#include "commit_scenario.h"

#define CLUSTER "ctest-txcrash"
#define SECOND_STRIDE 97u

static workspace space_of[3]; /* of the victim, the survivor and the checker */

static void act(crash_scenario *self, fixture *victim) {
  const commit_scenario *chosen = self->context;
  fixture_require(commit_scenario_bring(victim, &space_of[0], chosen->after) == DSM_OK, "commit");
}

/* A survivor without private state commits where the victim died. */
static void recover(crash_scenario *self, fixture *survivor) {
  const commit_scenario *chosen = self->context;
  for (uint32_t at = 0; at < COMMIT_SCENARIO_KEYS; at++) fixture_check_replicas(survivor, at);
  dsm_status status = commit_scenario_bring(survivor, &space_of[1], chosen->before);
  fixture_require(status == DSM_OK, "the survivor commits");
  fixture_retire_dead(survivor);
}

static void verify_outcome(crash_scenario *self, fixture *survivor, bool rescued) {
  (void)rescued;
  commit_scenario_verify(self->context, survivor, &space_of[2]);
  fixture_retire_dead(survivor);
  commit_scenario_verify_empty(self->context, survivor);
}

/* Commits one key beside, twice, through the record that the dead one had. */
static void commit_through(fixture *by, uint32_t record, uint64_t number) {
  workspace *work = &space_of[1];
  uint32_t own = by->call.space->participant;
  dsm_access *culprit;
  for (int round = 0; round < 2; round++) {
    fixture_key_make(by, &work->keys[0], number);
    pattern_fill(work->bytes[0], 64, 100 + number);
    work->parts[0] = (dsm_part){work->bytes[0], 64};
    work->accesses[0] = (dsm_access){.key = work->keys[0].key,
                                     .kind = DSM_ACCESS_PUT,
                                     .replicas = by->replicas,
                                     .expected = DSM_ANY_VERSION,
                                     .value = {&work->parts[0], 1, 7, 64}};
    work->order[0] = &work->accesses[0];
    by->call.space->participant = record; /* which record is tried first follows from it */
    dsm_status status = dsm_transaction_commit(&by->call, work->order, 1, &culprit);
    by->call.space->participant = own;
    fixture_require(status == DSM_OK, "a commit through the dead one's record");
  }
}

/* The dead process's record is reused before any process has locked its stripes. */
static void verify_reuse(crash_scenario *self, fixture *survivor, bool rescued) {
  const commit_scenario *chosen = self->context;
  commit_through(survivor, self->victim_slot, COMMIT_SCENARIO_KEYS + self->at % chosen->others);
  verify_outcome(self, survivor, rescued);
}

static void try_commit_scenario(const commit_scenario *chosen, uint32_t replicas, bool reuse) {
  crash_scenario self = {
      .cluster = CLUSTER,
      .name = reuse ? "record reused" : chosen->name,
      .replicas = replicas,
      .context = (void *)chosen,
      .stride = rounds_all() || reuse || replicas == 1 ? 1 : 3,
      .second_every = reuse ? 0 : 1,
      .act = act,
      .recover = recover,
      .verify_outcome = reuse ? verify_reuse : verify_outcome,
  };
  self.second_stride = rounds_all() ? 7 : SECOND_STRIDE * self.stride;
  fixture_shape shape = {CLUSTER, 3, replicas, 2, 4ull << 20};
  dsm_sim_start(replicas);
  fixture owner = fixture_create(&shape);
  commit_scenario_begin(chosen, &owner, &space_of[0]);
  crash_scenario_describe(&self, owner);
  dsm_sim_stop();
}

int main(void) {
  try_commit_scenario(&commit_scenarios[0], 2, true);
  for (unsigned i = 0; i < commit_scenario_count; i++)
    for (uint32_t replicas = 1; replicas <= 3; replicas++)
      try_commit_scenario(&commit_scenarios[i], replicas, false);
  CHECK(crash_deaths > 100);
  CHECK(crash_second_deaths > 100);
  printf("%u deaths, %u second deaths\n", crash_deaths, crash_second_deaths);
  return check_result("sim_transaction_crash");
}
