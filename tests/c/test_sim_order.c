/* Checks the order in which a put becomes visible, after each of its stores.
 *
 * I  a slot names the new object only after that object has its version
 * I  the primary has the new object only after every backup has it (I-3)
 * I  a replica frees the old object only after its generation is incremented, so that a reader of
 *    the reused memory fails validation
 * I  the old object's version is finally cleared, so that no stale slot can find it
 */
#include <stdlib.h>
#include <string.h>

#include "../../csrc/base/crash.h"
#include "os_sim.h"
#include "../../csrc/stripe/table.h"
#include "check_main.h"
#include "fixture.h"

enum { KEY = 1, NEIGHBOURS = 9 };

typedef struct replica {
  dsm_found old;
  unsigned node;
  const dsm_atomic_u64 *gen, *old_version;
  uint64_t gen_before;
} replica;

static fixture self;
static replica replicas[DSM_REPLICAS_MAX];
static uint32_t replica_count;
static unsigned stores_seen;

static bool raised(const replica *of) {
  return dsm_load_relaxed_u64(of->gen) != of->gen_before;
}

static bool published(const replica *of) {
  return dsm_load_relaxed_u64(of->old.slot) != of->old.slot_word;
}

static bool slot_names_a_version(const replica *of) {
  uint64_t offset = dsm_slot_offset(dsm_load_relaxed_u64(of->old.slot));
  return dsm_load_relaxed_u64(&dsm_object_at(self.call.space, of->node, offset)->version) != 0;
}

static bool ended(const replica *of) {
  return dsm_load_relaxed_u64(of->old_version) == 0;
}

static void after_store(const char *point) {
  if (strcmp(point, "intent.effect") != 0) return;
  stores_seen++;
  for (uint32_t i = 0; i < replica_count; i++) {
    CHECK(slot_names_a_version(&replicas[i]));
    CHECK(!published(&replicas[0]) || published(&replicas[i]));
    CHECK(!raised(&replicas[0]) || raised(&replicas[i]));
    CHECK(!ended(&replicas[i]) || raised(&replicas[i]));
    CHECK(!raised(&replicas[i]) || published(&replicas[i]));
  }
}

/* Records the key's object and its location in each replica. */
static void inspect(void) {
  fixture_key name;
  dsm_space *space = self.call.space;
  fixture_key_make(&self, &name, KEY);
  uint32_t stripe = dsm_key_stripe(space, name.key.hash);
  dsm_route route;
  bool ok =
      dsm_route_unseal(space, dsm_load_acquire_u64(dsm_space_route(space, stripe)), stripe, &route);
  fixture_require(ok, "the route verifies");
  replica_count = route.count;
  for (uint32_t i = 0; i < route.count; i++) {
    replica *of = &replicas[i];
    CHECK_EQUAL(dsm_table_find(&self.call, route.nodes[i], stripe, &name.key, &of->old), DSM_OK);
    fixture_require(of->old.offset != 0, "the key is there");
    of->node = route.nodes[i];
    of->gen = &dsm_space_stripe_copy(space, route.nodes[i], stripe)->gen;
    of->gen_before = dsm_load_relaxed_u64(of->gen);
    of->old_version = &dsm_object_at(space, route.nodes[i], of->old.offset)->version;
  }
}

/* With an odd seed, the value has one part, so a small one is overwritten in a single pass. */
static void overwrite(uint64_t bytes_before, uint64_t bytes_after, uint64_t seed) {
  CHECK_EQUAL(fixture_put(&self, KEY, 1, bytes_before), DSM_OK);
  inspect();
  stores_seen = 0;
  dsm_crash_hook = after_store;
  CHECK_EQUAL(fixture_put(&self, KEY, seed, bytes_after), DSM_OK);
  dsm_crash_hook = NULL;
  CHECK(stores_seen >= 4 * replica_count);
  for (uint32_t i = 0; i < replica_count; i++) {
    CHECK(published(&replicas[i]));
    CHECK(ended(&replicas[i]));
  }
}

int main(void) {
  const uint64_t sizes[] = {8, 64, 300, 700, 5000, 40000};
  const unsigned count = sizeof sizes / sizeof *sizes;
  for (uint32_t copies = 1; copies <= 3; copies++) {
    dsm_sim_start(copies);
    self = fixture_create(&(fixture_shape){"ctest-order", 3, copies, 1, 8u << 20});
    for (uint64_t key = KEY + 1; key < KEY + NEIGHBOURS; key++)
      CHECK_EQUAL(fixture_put(&self, key, key, 100), DSM_OK);
    for (uint64_t seed = 2; seed <= 3; seed++)
      for (unsigned i = 0; i < count * count; i++)
        overwrite(sizes[i / count], sizes[i % count], seed);
    fixture_check_clean(&self);
    fixture_close(&self, true);
    dsm_sim_stop();
  }
  return check_result("sim_order");
}
