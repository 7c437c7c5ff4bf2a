/* Tests hash tables as they grow from nothing to page runs, collect tombstones, and shrink again.
 * At every size, exactly the present keys must be found. */
#include <stdlib.h>
#include <string.h>

#include "os_sim.h"
#include "../../csrc/stripe/stripe.h"
#include "../../csrc/stripe/table_growth.h"
#include "check_main.h"
#include "fixture.h"
#include "../../csrc/object/stripe_lock.h"

enum { KEYS = 6000 };

static const fixture_shape shape = {"ctest-table", 2, 2, 1, 32u << 20};

static fixture self;

static uint32_t capacity(void) {
  dsm_route route;
  dsm_table table;
  CHECK_EQUAL(dsm_stripe_take(&self.call, 0, &route), DSM_OK);
  CHECK_EQUAL(dsm_table_read(&self.call, route.nodes[0], 0, &table), DSM_OK);
  dsm_stripe_drop(&self.call, 0, &route);
  return table.slots ? table.capacity : 0;
}

static void test_sizes(void) {
  for (unsigned size = 0; size < DSM_TABLE_SIZES; size++) {
    CHECK(size == 0 || dsm_table_capacity(size) > dsm_table_capacity(size - 1));
    /* A table is a slab's extent, or whole pages to the last slot. */
    if (dsm_table_bytes(size) > DSM_SMALL_BYTES_MAX)
      CHECK_EQUAL(dsm_table_bytes(size) % DSM_ARENA_PAGE_BYTES, 0);
  }
}

static void test_the_table_grows_and_is_freed(void) {
  uint32_t sizes = 0, before = 0;
  CHECK_EQUAL(capacity(), 0);
  for (uint64_t key = 0; key < KEYS; key++) {
    CHECK_EQUAL(fixture_get(&self, key).kind, ITEM_ABSENT);
    CHECK_EQUAL(fixture_put(&self, key, key, 8 + key % 60), DSM_OK);
    uint32_t now = capacity();
    CHECK(now >= before && now > key);
    sizes += now != before;
    if (now != before || key % 512 == 0)
      for (uint64_t old = 0; old <= key; old++)
        CHECK(item_equal(fixture_get(&self, old), (item){ITEM_VALUE, 8 + old % 60, old}));
    before = now;
  }
  CHECK(sizes >= 8);
  fixture_check_clean(&self);
  for (uint64_t key = 0; key < KEYS; key++) CHECK_EQUAL(fixture_delete(&self, key), DSM_OK);
  CHECK_EQUAL(capacity(), 0);
  CHECK_EQUAL(fixture_used_pages(&self), 0);
  fixture_check_clean(&self);
}

/* Keys are put and deleted while a few stay. Tombstones must not grow the table without bound. */
static void test_tombstones_are_swept(void) {
  enum { STAY = 20 };
  for (uint64_t key = 0; key < STAY; key++) CHECK_EQUAL(fixture_put(&self, key, key, 16), DSM_OK);
  for (uint64_t key = STAY; key < KEYS; key++) {
    CHECK_EQUAL(fixture_put(&self, key, key, 16), DSM_OK);
    CHECK_EQUAL(fixture_delete(&self, key), DSM_OK);
  }
  CHECK(capacity() <= 125);
  for (uint64_t key = 0; key < KEYS; key++)
    CHECK_EQUAL(fixture_get(&self, key).kind, key < STAY ? ITEM_VALUE : ITEM_ABSENT);
  fixture_check_clean(&self);
  for (uint64_t key = 0; key < STAY; key++) CHECK_EQUAL(fixture_delete(&self, key), DSM_OK);
  CHECK_EQUAL(fixture_used_pages(&self), 0);
}

static uint32_t home_of(uint64_t number, uint32_t slots) {
  fixture_key key;
  fixture_key_make(&self, &key, number);
  return dsm_slot_home(key.key.hash, slots);
}

static int compare_homes(const void *left, const void *right) {
  uint32_t a = home_of(*(const uint64_t *)left, UINT32_MAX);
  uint32_t b = home_of(*(const uint64_t *)right, UINT32_MAX);
  return (a > b) - (a < b);
}

static uint32_t distance_of(uint64_t number) {
  fixture_key key;
  dsm_route route;
  dsm_table table;
  dsm_found found;
  fixture_key_make(&self, &key, number);
  CHECK_EQUAL(dsm_stripe_take(&self.call, 0, &route), DSM_OK);
  CHECK_EQUAL(dsm_table_read(&self.call, route.nodes[0], 0, &table), DSM_OK);
  CHECK_EQUAL(dsm_table_probe(&self.call, route.nodes[0], 0, &table, &key.key, &found), DSM_OK);
  dsm_stripe_drop(&self.call, 0, &route);
  return dsm_table_distance(&table, dsm_slot_home(key.key.hash, table.capacity), found.slot);
}

/* A listing has this order. Without early growth, the mean distance would exceed 1,000 slots. */
static void test_keys_in_slot_order_have_short_probes(void) {
  static uint64_t keys[KEYS];
  uint64_t distances = 0;
  for (uint64_t key = 0; key < KEYS; key++) keys[key] = key;
  qsort(keys, KEYS, sizeof *keys, compare_homes);
  for (unsigned i = 0; i < KEYS; i++) {
    CHECK_EQUAL(fixture_put(&self, keys[i], keys[i], 16), DSM_OK);
    distances += distance_of(keys[i]);
  }
  CHECK(distances < 20 * KEYS);
  CHECK(capacity() < 3 * KEYS);
  fixture_check_clean(&self);
  for (uint64_t key = 0; key < KEYS; key++) CHECK_EQUAL(fixture_delete(&self, key), DSM_OK);
  CHECK_EQUAL(fixture_used_pages(&self), 0);
}

/* A reader or writer that finds a corrupt table word rebuilds the table from the objects. */
static void test_a_corrupt_table_word(void) {
  CHECK_EQUAL(fixture_put(&self, 1, 1, 16), DSM_OK);
  dsm_route route;
  CHECK_EQUAL(dsm_stripe_take(&self.call, 0, &route), DSM_OK);
  dsm_stripe_drop(&self.call, 0, &route);
  dsm_atomic_u64 *word = &dsm_space_stripe_copy(self.call.space, route.nodes[0], 0)->table;
  uint64_t sound = dsm_load_relaxed_u64(word);
  fixture_key key;
  dsm_read read;
  fixture_key_make(&self, &key, 1);
  for (unsigned bit = 0; bit < 64; bit++) {
    dsm_store_relaxed_u64(word, sound ^ 1ull << bit);
    if (bit % 2) CHECK_EQUAL(dsm_read_begin(&self.call, &key.key, &read), DSM_OK);
    if (bit % 2) CHECK_EQUAL(fixture_get(&self, 1).seed, bit);
    CHECK_EQUAL(fixture_put(&self, 1, bit + 1, 16), DSM_OK);
    CHECK_EQUAL(fixture_get(&self, 1).seed, bit + 1);
    sound = dsm_load_relaxed_u64(word);
  }
  CHECK_EQUAL(fixture_delete(&self, 1), DSM_OK);
}

int main(void) {
  test_sizes();
  dsm_sim_start(31);
  self = fixture_create(&shape);
  test_the_table_grows_and_is_freed();
  test_tombstones_are_swept();
  test_keys_in_slot_order_have_short_probes();
  test_a_corrupt_table_word();
  fixture_close(&self, true);
  dsm_sim_stop();
  return check_result("sim_table");
}
