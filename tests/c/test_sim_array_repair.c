/* Tests the repair of arrays that lose files, in the simulated system. The repairer is killed at
 * each crash point, and a survivor without private state continues. A writer is also killed at each
 * point of its block before a file is lost, and that block must be complete or absent. */
#include <stdio.h>
#include <string.h>

#include "../../csrc/array/array_directory.h"
#include "os_sim.h"
#include "check_main.h"
#include "crash_hook.h"
#include "array_repair_scenario.h"
#include "leaks_ignored.h"

#define CLUSTER "ctest-array-repair"
#define NODES 3u
#define AFTER 22u
#define RESCUE 33u

typedef enum hurt {
  HURT_UNLINKED, /* while a process has it open */
  HURT_GONE,     /* and no process has it open */
  HURT_CUT,
  HURT_ZEROED,
  HURT_HEADER,
  HURT_COUNT
} hurt;

typedef struct trial {
  uint32_t replicas, copy;
  bool undo;
  hurt how;
  fixture owner, victim, survivor;
  uint32_t owner_pid, victim_pid, survivor_pid;
} trial;

static unsigned deaths, writers_deaths;

static void hurt_file(trial *self) {
  char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
  uint32_t entry;
  uint64_t number;
  dsm_os_segment file;
  array_repair_scenario_find(&self->owner, &entry, &number);
  dsm_array_segment_name(name, self->owner.call.space, number, self->copy);
  fixture_require(dsm_os_segment_open(name, &file) == DSM_OK, "the file is there");
  if (self->how == HURT_UNLINKED || self->how == HURT_GONE) {
    dsm_os_segment_unlink(name);
    if (self->how == HURT_UNLINKED) return; /* the owner keeps it open */
  } else if (self->how == HURT_CUT) {
    dsm_sim_truncate(name);
  } else if (self->how == HURT_HEADER) {
    memset(file.base, 0, DSM_PAGE_BYTES);
  } else {
    uint64_t header = DSM_PAGE_BYTES;
    memset(file.base, 0, header);
    for (uint64_t at = header; at < file.bytes; at += DSM_PAGE_BYTES)
      if (dsm_sim_backed(&file, at)) memset(file.base + at, 0, DSM_PAGE_BYTES);
  }
  dsm_os_segment_close(&file);
}

/* Whether something is left to repair from. */
static bool repairable(const trial *self) {
  return self->replicas > 1 || self->copy > 0 || self->how == HURT_UNLINKED ||
         (self->how == HURT_HEADER && self->undo);
}

static void verify_outcome(trial *self, fixture *by, uint64_t expected, bool other, bool torn) {
  uint32_t entry;
  uint64_t number;
  dsm_array array;
  if (!repairable(self)) {
    fixture_require(array_repair_scenario_open(by, &array) == DSM_NO_REPLICAS,
                    "a loss is told as such");
    array_repair_scenario_find(by, &entry, &number);
    fixture_require(dsm_array_reserve(&by->call, entry, number, &number) == DSM_OK &&
                        dsm_array_publish(&by->call, entry, 0) == DSM_OK &&
                        dsm_array_complete(&by->call, entry) == DSM_OK,
                    "it can be given up");
    CHECK_EQUAL(dsm_sim_named_segments(), 1 + NODES);
    return;
  }
  uint64_t value = array_repair_scenario_shown(by);
  fixture_require(value == expected || (other && value == AFTER) || (torn && value == 0),
                  "nothing is lost that was acknowledged");
  fixture_retire_dead(by);
  if (torn && array_repair_scenario_shown(by) == 0) return; /* the user would call accept() */
  array_repair_scenario_write(by, RESCUE);
  fixture_require(array_repair_scenario_shown(by) == RESCUE, "the survivor's block is there");
  array_repair_scenario_require_sound(by);
  uint32_t copies = self->replicas == 1 && self->undo ? 2 : self->replicas;
  CHECK_EQUAL(dsm_sim_named_segments(), 1 + NODES + copies);
}

static void repair(void *context) {
  trial *self = context;
  dsm_array array;
  if (array_repair_scenario_open(&self->victim, &array) == DSM_OK) dsm_array_close(&array);
}

static void write_after(void *context) {
  trial *self = context;
  array_repair_scenario_write(&self->victim, AFTER);
}

static void try_repairers(trial *self, const dsm_sim_snapshot *snapshot) {
  bool left = true;
  for (unsigned at = 1; left; at++) {
    dsm_sim_snapshot_restore(snapshot);
    dsm_sim_process_run(self->owner_pid);
    hurt_file(self);
    dsm_sim_process_run(self->victim_pid);
    left = crash_jump(at, repair, self);
    size_t scenario_length = strlen(fixture_scenario);
    snprintf(fixture_scenario + scenario_length, sizeof fixture_scenario - scenario_length,
             ", repairer %u %s", at, crash_point_name());
    dsm_sim_process_kill(self->victim_pid);
    deaths += left;
    dsm_sim_process_run(self->survivor_pid);
    if (at % 2) fixture_retire_dead(&self->survivor);
    verify_outcome(self, &self->survivor, SCENARIO_BEFORE, false, false);
    fixture_scenario[scenario_length] = 0;
  }
}

/* A block that was open in a primary that is lost has its old bytes in the backups, unless it was
 * being published just then; without a file to restore from its tiles are torn. */
static void try_writers(trial *self, const dsm_sim_snapshot *snapshot) {
  bool left = true;
  for (unsigned at = 1; left && repairable(self); at++) {
    dsm_sim_snapshot_restore(snapshot);
    dsm_sim_process_run(self->victim_pid);
    left = crash_jump(at, write_after, self);
    bool half = strcmp(crash_point_name(), "array.marked") == 0 ||
                strcmp(crash_point_name(), "page_diff.page") == 0;
    size_t scenario_length = strlen(fixture_scenario);
    snprintf(fixture_scenario + scenario_length, sizeof fixture_scenario - scenario_length,
             ", writer %u %s", at, crash_point_name());
    dsm_sim_process_kill(self->victim_pid);
    dsm_sim_process_run(self->owner_pid);
    hurt_file(self);
    dsm_sim_process_run(self->survivor_pid);
    bool image_lost = self->copy == 1 && self->replicas < 3;
    verify_outcome(self, &self->survivor, left ? SCENARIO_BEFORE : AFTER, true,
                   !self->undo || image_lost || (half && self->copy == 0 && self->replicas == 2));
    writers_deaths += left;
    fixture_scenario[scenario_length] = 0;
  }
}

static fixture attach_new(uint32_t *pid) {
  *pid = dsm_sim_process_new();
  dsm_sim_process_run(*pid);
  return fixture_attach(CLUSTER);
}

static void try_trial(trial *self) {
  static const char *const hurts[] = {"unlinked", "gone", "cut", "zeroed", "header"};
  dsm_sim_start(self->replicas + 7);
  fixture_shape shape = {CLUSTER, NODES, 3, 2, 1ull << 20};
  snprintf(fixture_scenario, sizeof fixture_scenario, "%s copy %u of %u, undo %d", hurts[self->how],
           self->copy, self->replicas, self->undo);
  self->owner_pid = dsm_sim_process_pid();
  self->owner = fixture_create(&shape);
  fixture_require(array_repair_scenario_make(&self->owner, self->replicas, self->undo) == DSM_OK,
                  "the array is made");
  self->victim = attach_new(&self->victim_pid);
  self->survivor = attach_new(&self->survivor_pid);
  dsm_sim_snapshot *snapshot = dsm_sim_snapshot_take();
  try_repairers(self, snapshot);
  try_writers(self, snapshot);
  dsm_sim_snapshot_free(snapshot);
  dsm_sim_stop();
}

/* A zeroed entry is corruption, not an absent array. */
static void try_directory(void) {
  dsm_sim_start(3);
  fixture_shape shape = {CLUSTER, NODES, 3, 2, 1ull << 20};
  fixture owner = fixture_create(&shape);
  uint32_t entry;
  uint64_t number;
  CHECK_EQUAL(array_repair_scenario_make(&owner, 2, true), DSM_OK);
  CHECK_EQUAL(dsm_array_find(&owner.call, "other", 5, &entry, &number), DSM_NOT_FOUND);
  dsm_array_directory_shm *directory = dsm_space_arrays(owner.call.space);
  dsm_array_entry_shm saved = directory->entries[0];
  memset(&directory->entries[0], 0, sizeof saved);
  CHECK_EQUAL(dsm_array_find(&owner.call, "grid", 4, &entry, &number), DSM_CORRUPT);
  CHECK_EQUAL(dsm_array_find(&owner.call, "other", 5, &entry, &number), DSM_CORRUPT);
  directory->entries[0] = saved;
  CHECK_EQUAL(dsm_array_find(&owner.call, "grid", 4, &entry, &number), DSM_OK);
  fixture_close(&owner, true);
  dsm_sim_stop();
}

int main(void) {
  try_directory();
  for (uint32_t replicas = 1; replicas <= 3; replicas++)
    for (unsigned undo = 0; undo < 2; undo++)
      for (uint32_t copy = 0; copy < (replicas == 1 && undo ? 2 : replicas) && copy < 2; copy++)
        for (hurt how = 0; how < HURT_COUNT; how++) {
          trial self = {.replicas = replicas, .copy = copy, .undo = undo, .how = how};
          try_trial(&self);
        }
  CHECK(deaths > 500);
  CHECK(writers_deaths > 500);
  printf("%u repairers, %u writers killed\n", deaths, writers_deaths);
  return check_result("sim_array_repair");
}
