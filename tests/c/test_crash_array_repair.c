/* Kills real processes with SIGKILL while they repair or write arrays that have lost files. The
 * parent then continues. Every acknowledged block must be present, and no file may be leaked. */
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "check_main.h"
#include "crash_child.h"
#include "array_repair_scenario.h"
#include "leaks_ignored.h"

#define REPLICAS 2u
#define AFTER 22u
#define RESCUE 33u

typedef enum hurt { HURT_UNLINKED, HURT_HEADER, HURT_COUNT } hurt;

typedef struct trial {
  hurt how;
  uint32_t copy;
  bool undo;
} trial;

static char cluster_name[32];
static unsigned deaths, second_deaths;

static void hurt_file(const trial *self, fixture *by) {
  char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
  uint32_t entry;
  uint64_t number;
  dsm_os_segment file;
  array_repair_scenario_find(by, &entry, &number);
  dsm_array_segment_name(name, by->call.space, number, self->copy);
  fixture_require(dsm_os_segment_open(name, &file) == DSM_OK, "the file is there");
  if (self->how == HURT_UNLINKED) dsm_os_segment_unlink(name);
  if (self->how == HURT_HEADER) memset(file.base, 0, DSM_PAGE_BYTES);
  dsm_os_segment_close(&file);
}

static void repair(void *context, fixture *self) {
  (void)context;
  dsm_array array;
  if (array_repair_scenario_open(self, &array) == DSM_OK) dsm_array_close(&array);
}

static void write_after(void *context, fixture *self) {
  repair(context, self);
  array_repair_scenario_write(self, AFTER);
}

static bool try_death(trial *self, unsigned at) {
  static const char *const hurts[] = {"unlinked", "header"};
  snprintf(fixture_scenario, sizeof fixture_scenario, "%s copy %u, undo %d, kill at point %u",
           hurts[self->how], self->copy, self->undo, at);
  fixture_shape shape = {cluster_name, 3, REPLICAS, 2, 1ull << 20};
  fixture owner = fixture_create(&shape);
  fixture_require(array_repair_scenario_make(&owner, REPLICAS, self->undo) == DSM_OK,
                  "the array is made");
  hurt_file(self, &owner);
  bool killed = crash_child_killed(crash_child_start(at, cluster_name, repair, self));
  crash_child_describe(0);
  deaths += killed;
  bool wrote = at % 2;
  if (wrote) {
    unsigned second = 1 + at * 7919u % 60;
    second_deaths += crash_child_killed(crash_child_start(second, cluster_name, write_after, self));
    crash_child_describe(second);
  }
  fixture_retire_dead(&owner);
  repair(self, &owner);
  uint64_t value = array_repair_scenario_shown(&owner);
  bool torn = wrote && !self->undo && value == 0; /* the user would call accept() */
  fixture_require(value == SCENARIO_BEFORE || (wrote && value == AFTER) || torn,
                  "nothing is lost that was acknowledged");
  if (!torn) {
    array_repair_scenario_write(&owner, RESCUE);
    fixture_require(array_repair_scenario_shown(&owner) == RESCUE, "the survivor's block is there");
    array_repair_scenario_require_sound(&owner);
  }
  dsm_cluster_unlink_own(owner.cluster);
  fixture_close(&owner, true);
  crash_child_require_nothing_left(cluster_name);
  return killed;
}

int main(void) {
  snprintf(cluster_name, sizeof cluster_name, "ctest.repair.%d", (int)getpid());
  for (hurt how = 0; how < HURT_COUNT; how++)
    for (uint32_t copy = 0; copy < REPLICAS; copy++)
      for (unsigned undo = 0; undo < 2; undo++) {
        trial self = {how, copy, undo};
        for (unsigned at = 1; try_death(&self, at); at += rounds_all() ? 1 : 3) {
        }
      }
  CHECK(crash_child_deaths("repair.") > 0);
  CHECK(deaths > 50);
  CHECK(second_deaths > 20);
  printf("%u deaths, %u second deaths\n", deaths, second_deaths);
  return check_result("crash_array_repair");
}
