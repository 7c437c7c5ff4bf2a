/* Kills a checkpointing process and a concurrent writer at every crash point, in the simulated
 * system.
 *
 * The checkpoint runs step by step. Between the steps, another process overwrites, deletes, adds,
 * commits and moves stripes, so objects of every size are replaced before, during and after the
 * scan. If the writer dies, the checkpoint continues and matches its snapshot point exactly. If the
 * checkpointing process dies, writers continue, and the next checkpoint captures the current data.
 * At the end, no saved object, pin, limbo run or page remains allocated.
 */
#include <stdio.h>

#include "../../csrc/node/registry.h"
#include "os_sim.h"
#include "check_main.h"
#include "crash_hook.h"
#include "crash_scenario.h"
#include "checkpoint_scenario.h"
#include "leaks_ignored.h"

#define CLUSTER "ctest-cut"
#define STEPS 14u

typedef struct trial {
  uint32_t replicas;
  fixture owner, taker, writer;
  uint32_t owner_pid, taker_pid, writer_pid, dead;
  item expected[CUT_KEYS];
  uint32_t step;
} trial;

/* Static, because a simulated kill jumps out of the code that uses them. */
static cut_taker taken;
static unsigned taker_deaths, writer_deaths;

/* Continues a checkpoint to its end, with changes between its steps. */
static void resume_work(void *context) {
  trial *self = context;
  if (self->step == 0) {
    cut_open(&taken, &self->taker);
    self->step = 1;
  }
  while (!taken.done) {
    if (self->step < STEPS) {
      dsm_sim_process_run(self->writer_pid);
      uint32_t step = self->step++;
      checkpoint_scenario_change(&self->writer, step);
      checkpoint_scenario_change(&self->writer, step + 2);
      dsm_sim_process_run(self->taker_pid);
    }
    cut_step(&taken, &self->taker);
  }
  cut_close(&taken, &self->taker);
}

static void verify_outcome(trial *self, bool retire) {
  dsm_sim_process_run(self->owner_pid);
  checkpoint_scenario_verify(&self->owner, retire);
}

static void after_death(trial *self, unsigned at) {
  self->dead = dsm_sim_process_pid();
  dsm_sim_process_kill(self->dead);
  if (self->dead == self->writer_pid) {
    writer_deaths++;
    dsm_sim_process_run(self->taker_pid);
    if (at % 2) fixture_retire_dead(&self->taker);
    self->step = STEPS; /* no more writes */
    resume_work(self);
    checkpoint_scenario_require_same(taken.sink.items, self->expected,
                                     "the checkpoint is the instant of its cut");
  } else {
    taker_deaths++;
    dsm_sim_process_run(self->writer_pid);
    checkpoint_scenario_change(&self->writer, at % STEPS);
  }
  verify_outcome(self, at % 3 == 0);
}

/* Runs a checkpointer and a concurrent writer, and kills one of them at its n-th point. */
static bool try_death(void *context, unsigned at) {
  trial *self = context;
  self->step = self->dead = 0;
  self->writer = crash_attach(CLUSTER, &self->writer_pid);
  self->taker = crash_attach(CLUSTER, &self->taker_pid);
  checkpoint_scenario_inspect(&self->taker, self->expected);
  bool left = crash_jump(at, resume_work, self);
  snprintf(fixture_scenario, sizeof fixture_scenario, "replication %u, point %u %s, %s",
           self->replicas, at, crash_point_name(),
           dsm_sim_process_pid() == self->writer_pid ? "writer" : "taker");
  if (left) {
    after_death(self, at);
  } else {
    checkpoint_scenario_require_same(taken.sink.items, self->expected,
                                     "the checkpoint is the instant of its cut");
    checkpoint_scenario_require_nothing_saved(&self->taker);
    verify_outcome(self, true);
  }
  if (self->dead != self->writer_pid) dsm_sim_process_kill(self->writer_pid);
  if (self->dead != self->taker_pid) dsm_sim_process_kill(self->taker_pid);
  fixture_abandon(&self->writer);
  fixture_abandon(&self->taker);
  return left;
}

static void try_deaths(uint32_t replicas) {
  dsm_sim_start(replicas);
  trial self = {.replicas = replicas, .owner_pid = dsm_sim_process_pid()};
  fixture_shape shape = {CLUSTER, CUT_NODES, replicas, CUT_STRIPES, 4u << 20};
  self.owner = fixture_create(&shape);
  checkpoint_scenario_fill(&self.owner);
  crash_each(1 + replicas, rounds_all() ? 1 : 5 * rounds_thinning(), try_death, &self);
  fixture_close(&self.owner, true);
  CHECK_EQUAL(dsm_sim_named_segments(), 0);
  CHECK_EQUAL(dsm_sim_backed_bytes(), 0);
  dsm_sim_stop();
}

/* An object with a flipped bit at the primary is taken from a backup. Without one, the scan
 * fails. */
static void try_corruption(uint32_t replicas) {
  dsm_sim_start(9);
  fixture_shape shape = {CLUSTER, CUT_NODES, replicas, 1, 4u << 20};
  fixture by = fixture_create(&shape);
  item expected[CUT_KEYS];
  checkpoint_scenario_fill(&by);
  checkpoint_scenario_inspect(&by, expected);
  for (uint64_t key = 1; key < CUT_KEYS; key++) {
    fixture_key name;
    dsm_read read;
    if (expected[key].kind == ITEM_ABSENT) continue;
    fixture_key_make(&by, &name, key);
    CHECK_EQUAL(dsm_read_begin(&by.call, &name.key, &read), DSM_OK);
    uint8_t *object = (uint8_t *)dsm_object_at(by.call.space, read.node, read.offset);
    for (unsigned place = 0; place < 2; place++) {
      uint8_t *byte = object + (place ? read.header.key_offset : 8);
      *byte ^= 16;
      snprintf(fixture_scenario, sizeof fixture_scenario, "replication %u, key %u, place %u",
               replicas, (unsigned)key, place);
      if (replicas > 1) {
        cut_take(&taken, &by);
        checkpoint_scenario_require_same(taken.sink.items, expected,
                                         "a backup tells what the primary held");
      } else {
        bool done = false;
        cut_open(&taken, &by);
        dsm_status status = DSM_OK;
        while (status == DSM_OK && !done) {
          status = dsm_checkpoint_scan_fill(&by.call, &taken.walk, &taken.frames, &done);
          taken.frames.used = 0;
        }
        CHECK_EQUAL(status, DSM_CORRUPT);
        dsm_checkpoint_scan_drop(by.call.space, &taken.walk);
        dsm_snapshot_end(&by.call, false);
      }
      *byte ^= 16;
    }
  }
  fixture_close(&by, true);
  dsm_sim_stop();
}

/* A writer without space for a pre-image continues, and the checkpoint is invalidated. */
static void try_full(void) {
  dsm_sim_start(3);
  fixture_shape shape = {CLUSTER, CUT_NODES, 2, 1, 4u << 20};
  fixture by = fixture_create(&shape);
  checkpoint_scenario_fill(&by);
  cut_open(&taken, &by);
  CHECK(!dsm_snapshot_invalid(by.call.space, taken.number));
  dsm_snapshot_shm *snapshot = dsm_space_snapshot(by.call.space);
  dsm_store_relaxed_u64(&snapshot->saved_bytes, by.call.space->layout.saved_bytes - 64);
  CHECK_EQUAL(fixture_put(&by, 2, 77, 64), DSM_OK);
  CHECK(dsm_snapshot_invalid(by.call.space, taken.number));
  dsm_checkpoint_scan_drop(by.call.space, &taken.walk);
  dsm_snapshot_end(&by.call, false);
  cut_take(&taken, &by);
  item now[CUT_KEYS];
  checkpoint_scenario_inspect(&by, now);
  checkpoint_scenario_require_same(taken.sink.items, now, "the next one is whole");
  checkpoint_scenario_require_nothing_saved(&by);
  fixture_close(&by, true);
  dsm_sim_stop();
}

/* Without a pin left, a large value is saved itself, and written in parts like any other. */
static void try_without_pins(void) {
  dsm_sim_start(4);
  fixture_shape shape = {CLUSTER, CUT_NODES, 2, 1, 4u << 20};
  fixture by = fixture_create(&shape);
  checkpoint_scenario_fill(&by);
  CHECK_EQUAL(fixture_put(&by, 2, 76, CUT_VALUE_MAX), DSM_OK);
  item then[CUT_KEYS];
  checkpoint_scenario_inspect(&by, then);
  cut_open(&taken, &by);
  dsm_store_relaxed_u64(&dsm_space_snapshot(by.call.space)->pin_count, DSM_SNAPSHOT_PINS_MAX);
  CHECK_EQUAL(fixture_put(&by, 2, 77, 64), DSM_OK);
  for (uint32_t step = 0; !taken.done && step < 1000; step++) cut_step(&taken, &by);
  CHECK(taken.done);
  cut_close(&taken, &by);
  checkpoint_scenario_require_same(taken.sink.items, then, "what was there at its begin");
  checkpoint_scenario_require_nothing_saved(&by);
  fixture_close(&by, true);
  dsm_sim_stop();
}

int main(void) {
  for (uint32_t replicas = 1; replicas <= 3; replicas++) try_deaths(replicas);
  try_corruption(1);
  try_corruption(2);
  try_full();
  try_without_pins();
  CHECK(taker_deaths > 20 / rounds_thinning());
  CHECK(writer_deaths > 20);
  printf("%u deaths of takers, %u of writers\n", taker_deaths, writer_deaths);
  return check_result("sim_checkpoint_crash");
}
