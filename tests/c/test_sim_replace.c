/* Replaces a node's segment while other processes verify stripes. A stripe's lock protects the
 * segments in its route, but not those that hold only the leftovers of a move. */
#include <string.h>

#include "../../csrc/base/crash.h"
#include "../../csrc/node/node_lifecycle.h"
#include "../../csrc/object/move.h"
#include "../../csrc/object/stripe_lock.h"
#include "../../csrc/repair/repair.h"
#include "check_main.h"
#include "fixture.h"
#include "os_sim.h"

#define CLUSTER "ctest-replace"
#define KEYS 40u
#define STRIPES 4u

static fixture owner, other;
static uint32_t owner_pid, other_pid;
static unsigned attempts;
static dsm_route held;

/* Node 0 is named by no route any more, and still has all its objects: as a rebuild leaves it. */
static void begin(void) {
  dsm_sim_start(1);
  owner = fixture_create(&(fixture_shape){CLUSTER, 2, 1, STRIPES, 4u << 20});
  owner_pid = dsm_sim_process_pid();
  for (uint64_t key = 0; key < KEYS; key++)
    CHECK_EQUAL(fixture_put(&owner, key, 100 + key, key % 2 ? 40 : 9000), DSM_OK);
  dsm_sim_process_run(other_pid = dsm_sim_process_new());
  other = fixture_attach(CLUSTER);
  dsm_sim_process_run(owner_pid);
  for (uint32_t stripe = 0; stripe < STRIPES; stripe++) {
    dsm_move move;
    bool done;
    dsm_move_begin(&move, stripe, (uint8_t[]){1}, 1, 0);
    while (!move.published)
      fixture_require(dsm_move_step(&owner.call, &move, &done) == DSM_OK, "the stripe moves");
  }
}

static void end(void) {
  dsm_sim_process_run(other_pid);
  fixture_check_clean(&other);
  fixture_close(&other, false);
  dsm_sim_process_run(owner_pid);
  fixture_close(&owner, true);
  dsm_sim_stop();
}

static void replace(void (*meanwhile)(const char *name)) {
  dsm_os_segment old;
  dsm_crash_hook = meanwhile;
  CHECK_EQUAL(dsm_node_replace(&owner.call, 0, &old), DSM_OK);
  dsm_node_release_segment(&owner.call, 0, &old);
  dsm_crash_hook = NULL;
}

/* A repair under the writer's lock succeeds and records no leftovers. */
static void expect_sound(uint32_t stripe) {
  uint64_t before = dsm_load_relaxed_u64(dsm_space_leftovers(other.call.space, stripe));
  CHECK_EQUAL(dsm_stripe_repair_locked(&other.call, stripe, &held), DSM_OK);
  CHECK_EQUAL(dsm_load_relaxed_u64(dsm_space_leftovers(other.call.space, stripe)), before);
  dsm_stripe_drop(&other.call, stripe, &held);
}

static void examine_all(const char *name) {
  (void)name;
  dsm_crash_hook = NULL;
  dsm_sim_process_run(other_pid);
  for (uint32_t stripe = 0; stripe < STRIPES; stripe++) {
    dsm_status status = dsm_stripe_take(&other.call, stripe, &held);
    if (status == DSM_LOCK_TIMEOUT) continue; /* the replacing process holds it */
    CHECK_EQUAL(status, DSM_OK);
    expect_sound(stripe);
    attempts++;
  }
  dsm_sim_process_run(owner_pid);
  dsm_crash_hook = examine_all;
}

static void stripes_are_sound_at_every_instant(void) {
  begin();
  replace(examine_all);
  CHECK(attempts > 10 * STRIPES);
  end();
}

static uint32_t wanted;

static void take_one(const char *name) {
  if (strcmp(name, "node.unlinked") != 0) return;
  dsm_sim_process_run(other_pid);
  CHECK_EQUAL(dsm_stripe_take(&other.call, wanted, &held), DSM_OK);
  dsm_sim_process_run(owner_pid);
}

/* The holder still maps the old segment, whose memory has been released. */
static void a_segment_is_removed_while_a_stripe_is_held(bool replaced) {
  begin();
  if (replaced) {
    replace(take_one);
  } else {
    CHECK_EQUAL(dsm_node_drain(&owner.call, 0), DSM_OK);
    /* The writer takes the stripe after the leaving node has locked each stripe once. */
    dsm_node_entry entry;
    CHECK_EQUAL(dsm_nodes_read(&owner.call, 0, &entry), DSM_OK);
    take_one("node.unlinked");
    entry.state = DSM_NODE_LEAVING;
    dsm_nodes_write(owner.call.space, 0, &entry);
    CHECK_EQUAL(dsm_node_remove(&owner.call, 0), DSM_OK);
  }
  dsm_sim_process_run(other_pid);
  expect_sound(wanted);
  end();
}

int main(void) {
  stripes_are_sound_at_every_instant();
  for (wanted = 0; wanted < STRIPES; wanted++) {
    a_segment_is_removed_while_a_stripe_is_held(true);
    a_segment_is_removed_while_a_stripe_is_held(false);
  }
  return check_result("sim_replace");
}
