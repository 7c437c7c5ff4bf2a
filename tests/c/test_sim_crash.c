/* Kills single-key operations at every crash point in the simulated system, for each scenario and
 * replication factor. A survivor then recovers. It is killed at each point of its recovery, and a
 * second survivor continues.
 *
 * By default, the points of the longest scenarios and the second kills are sampled. With
 * DSM_TEST_ROUNDS=all, only the second kills of the longest scenarios are sampled.
 */
#include <string.h>

#include "os_sim.h"
#include "check_main.h"
#include "crash_story.h"
#include "leaks_ignored.h"
#include "story.h"

#define CLUSTER "ctest-crash"
#define SECOND_STRIDE 71u

static const item rescue = {ITEM_VALUE, 333, 3003};

static void act(crash_story *self, fixture *victim) {
  story_act(self->context, victim);
}

/* A survivor without private state reads and writes. */
static void recover(crash_story *self, fixture *survivor) {
  (void)self;
  fixture_get(survivor, 0);
  fixture_require(fixture_put(survivor, 0, rescue.seed, rescue.bytes) == DSM_OK,
                  "the survivor writes");
  fixture_retire_dead(survivor);
}

static void verify_outcome(crash_story *self, fixture *survivor, bool rescued) {
  story_verify(self->context, survivor, rescued ? &rescue : NULL);
  fixture_retire_dead(survivor);
  story_verify_empty(self->context, survivor);
}

static void try_story(const story *story, uint32_t replicas) {
  unsigned stride = rounds_all() ? 1 : story->stride;
  crash_story self = {
      .cluster = CLUSTER,
      .name = story->name,
      .replicas = replicas,
      .context = (void *)story,
      .stride = stride,
      .second_stride = rounds_all() ? story->stride : SECOND_STRIDE * stride,
      .second_every = 1,
      .act = act,
      .recover = recover,
      .verify_outcome = verify_outcome,
  };
  dsm_sim_start(replicas);
  crash_story_describe(&self, story_begin(story, replicas, CLUSTER));
  dsm_sim_stop();
}

int main(int argc, char **argv) {
  for (unsigned i = 0; i < story_count; i++) {
    if (argc > 1 && strcmp(argv[1], stories[i].name) != 0) continue;
    for (uint32_t replicas = 1; replicas <= 3; replicas++) try_story(&stories[i], replicas);
  }
  CHECK(crash_deaths > 20);
  CHECK(crash_second_deaths > 20);
  printf("%u deaths, %u second deaths\n", crash_deaths, crash_second_deaths);
  return check_result("sim_crash");
}
