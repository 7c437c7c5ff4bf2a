/* Tests that the fast read path agrees with the general path. It must reject a copy after the key
 * is overwritten or deleted, another key of the stripe changes, the route changes, or the bytes are
 * corrupted. */
#include <string.h>

#include "../../csrc/object/fast_read.h"
#include "os_sim.h"
#include "check_main.h"
#include "fixture.h"

enum { KEYS = 40, BYTES_MAX = DSM_FAST_READ_BYTES_MAX };

static fixture self;
static fixture_key name;
static dsm_fast_read found;
static uint8_t copy[BYTES_MAX];

/* Finds a key that is there and copies its value: what a reader does before it asks. */
static void inspect(uint64_t key) {
  fixture_key_make(&self, &name, key);
  CHECK(dsm_fast_read_find(self.call.space, &name.key, &found));
  CHECK(found.value_bytes <= sizeof copy);
  memcpy(copy, found.value, found.value_bytes);
}

static bool believed(void) {
  return dsm_fast_read_valid(self.call.space, &name.key, &found, copy);
}

static void start(const char *scenario) {
  snprintf(fixture_scenario, sizeof fixture_scenario, "fast read: %s", scenario);
  dsm_sim_start(11);
  self = fixture_create(&(fixture_shape){"ctest-fast-read", 2, 2, 1, 8u << 20});
}

static void stop(void) {
  fixture_check_clean(&self);
  fixture_close(&self, true);
  dsm_sim_stop();
}

static void test_stored_values_are_found(void) {
  start("what was put");
  for (uint64_t key = 0; key < KEYS; key++) {
    uint64_t seed, bytes = 16 + key * 20;
    CHECK_EQUAL(fixture_put(&self, key, key + 1, bytes), DSM_OK);
    inspect(key);
    CHECK(believed());
    CHECK_EQUAL(found.value_bytes, bytes);
    CHECK(pattern_holds(copy, bytes, &seed));
    CHECK_EQUAL(seed, key + 1);
  }
  fixture_key_make(&self, &name, KEYS);
  CHECK(!dsm_fast_read_find(self.call.space, &name.key, &found));
  CHECK_EQUAL(fixture_put(&self, KEYS, 1, BYTES_MAX + 1), DSM_OK);
  CHECK(!dsm_fast_read_find(self.call.space, &name.key, &found));
  stop();
}

/* The copy is the intact old value, so only the generation reveals the change. */
static void test_overtaken(void) {
  start("overtaken");
  for (uint64_t bytes = 16; bytes <= 256; bytes *= 4) {
    CHECK_EQUAL(fixture_put(&self, 1, 1, bytes), DSM_OK);
    inspect(1);
    CHECK_EQUAL(fixture_put(&self, 1, 2, bytes), DSM_OK);
    CHECK(!believed());
    inspect(1);
    CHECK_EQUAL(fixture_put(&self, 2, 2, bytes), DSM_OK);
    CHECK(!believed());
    inspect(1);
    CHECK_EQUAL(fixture_delete(&self, 1), DSM_OK);
    CHECK(!believed());
    CHECK(!dsm_fast_read_find(self.call.space, &name.key, &found));
    CHECK_EQUAL(fixture_delete(&self, 2), DSM_OK);
  }
  stop();
}

static void test_another_route(void) {
  start("another route");
  CHECK_EQUAL(fixture_put(&self, 1, 1, 64), DSM_OK);
  inspect(1);
  dsm_atomic_u64 *route = dsm_space_route(self.call.space, found.stripe);
  uint64_t word = dsm_load_relaxed_u64(route);
  dsm_store_relaxed_u64(route, word ^ 1ull << 40);
  CHECK(!believed());
  dsm_store_relaxed_u64(route, word);
  CHECK(believed());
  stop();
}

static void test_other_bytes(void) {
  start("other bytes");
  CHECK_EQUAL(fixture_put(&self, 1, 1, 64), DSM_OK);
  inspect(1);
  for (unsigned bit = 0; bit < 64 * 8; bit++) {
    copy[bit / 8] ^= (uint8_t)(1u << bit % 8);
    CHECK(!believed());
    copy[bit / 8] ^= (uint8_t)(1u << bit % 8);
  }
  CHECK(believed());
  stop();
}

int main(void) {
  test_stored_values_are_found();
  test_overtaken();
  test_another_route();
  test_other_bytes();
  return check_result("sim_fast_read");
}
