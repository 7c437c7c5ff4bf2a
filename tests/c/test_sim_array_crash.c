/* Kills a simulated process at every crash point of creating, writing, publishing, restoring,
 * replacing and removing an array. A survivor continues. The survivor is also killed during its
 * recovery, and a second one continues. */
#include "os_sim.h"
#include "array_story.h"
#include "check_main.h"
#include "crash_story.h"
#include "leaks_ignored.h"

#define CLUSTER "ctest-array"
#define NODES 3u

static void act(crash_story *self, fixture *victim) {
  array_story_act(self->context, victim);
}

static void recover(crash_story *self, fixture *survivor) {
  array_story_recover(self->context, survivor);
}

static void verify_outcome(crash_story *self, fixture *survivor, bool rescued) {
  uint32_t segments = array_story_verify(self->context, survivor, rescued);
  CHECK_EQUAL(dsm_sim_named_segments(), 1 + NODES + segments);
}

static void try_story(array_story *story) {
  fixture_shape shape = {CLUSTER, NODES, 3, 2, 1ull << 20};
  crash_story self = {
      .cluster = CLUSTER,
      .name = array_story_name(story),
      .replicas = story->replicas,
      .context = story,
      .stride = 1,
      .second_stride = rounds_all() ? 1 : 5,
      .second_every = 1,
      .act = act,
      .recover = recover,
      .verify_outcome = verify_outcome,
  };
  dsm_sim_start(story->replicas);
  fixture owner = fixture_create(&shape);
  array_story_begin(story, &owner);
  crash_story_describe(&self, owner);
  dsm_sim_stop();
}

int main(void) {
  array_story story;
  for (unsigned i = 0; array_story_take(i, &story); i++) try_story(&story);
  CHECK(crash_deaths > 300);
  CHECK(crash_second_deaths > 300);
  printf("%u deaths, %u second deaths\n", crash_deaths, crash_second_deaths);
  return check_result("sim_array_crash");
}
