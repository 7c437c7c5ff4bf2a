/* Wide slabs through the store's calls: their density, churn of all sizes at the highest
 * replication, and the repair of an only replica whose slab headers and table word are gone.
 */
#include <stdlib.h>
#include <string.h>

#include "os_sim.h"
#include "../../csrc/object/repair.h"
#include "../../csrc/stripe/stripe.h"
#include "check_main.h"
#include "fixture.h"

enum { KEYS = 300 };

static uint64_t lengths[KEYS]; /* 0: absent */

static void check_values(fixture *self) {
  for (uint64_t key = 0; key < KEYS; key++) {
    item wanted = {lengths[key] ? ITEM_VALUE : ITEM_ABSENT, lengths[key], lengths[key] ? key : 0};
    CHECK(item_equal(fixture_get(self, key), wanted));
  }
  fixture_check_clean(self);
}

static void change(fixture *self, uint64_t key, uint64_t length) {
  if (length) CHECK_EQUAL(fixture_put(self, key, key, length), DSM_OK);
  if (!length && lengths[key]) CHECK_EQUAL(fixture_delete(self, key), DSM_OK);
  lengths[key] = length;
}

static void empty_and_close(fixture *self) {
  for (uint64_t key = 0; key < KEYS; key++) change(self, key, 0);
  CHECK_EQUAL(fixture_used_pages(self), 0);
  fixture_close(self, true);
}

static void churn(fixture *self, uint64_t *random, unsigned steps) {
  static const uint64_t longest[] = {60, 240, 240, 700, 1500, 4200};
  for (unsigned step = 0; step < steps; step++) {
    uint64_t length = 16 + random_below(random, longest[random_below(random, 6)]);
    change(self, random_below(random, KEYS), random_below(random, 5) ? length : 0);
  }
}

static void test_a_new_slab_holds_its_extent(void) {
  for (uint64_t bytes = DSM_NARROW_BYTES_MAX + 1; bytes <= DSM_SLAB_BYTES_MAX; bytes++)
    for (uint64_t live = 0; live < 5000; live = live * 3 + 1) {
      unsigned pages = live ? dsm_slab_choose_pages(bytes, live - 1) : dsm_slab_least_pages(bytes);
      dsm_slab slab = dsm_slab_make(1, pages, dsm_slab_choose_unit(bytes, pages), true);
      CHECK(pages <= DSM_SLAB_PAGES_MAX && slab.unit >= pages * DSM_ALLOC_UNIT_BYTES);
      uint64_t offset = dsm_slab_allocate(&slab, bytes);
      CHECK(offset != 0 && offset + bytes <= (1 + pages) * DSM_ARENA_PAGE_BYTES);
      CHECK_EQUAL(dsm_slab_mask(&slab, offset, bytes), slab.bits);
    }
}

/* Also after every value was overwritten twice: the holes are found again. */
static void test_equal_values_are_dense(uint64_t *random) {
  static const fixture_shape shape = {"ctest-wide", 1, 1, 1, 8u << 20};
  for (uint64_t length = 300; length <= 4096; length += 200) {
    fixture self = fixture_create(&shape);
    for (uint64_t key = 0; key < KEYS; key++) change(&self, key, length);
    for (unsigned step = 0; step < 2 * KEYS; step++)
      change(&self, random_below(random, KEYS), length);
    CHECK(fixture_used_pages(&self) * DSM_ARENA_PAGE_BYTES <= KEYS * (length * 112 / 100 + 64));
    empty_and_close(&self);
  }
}

static void test_churn_fits_the_intent(uint64_t *random) {
  static const fixture_shape shape = {"ctest-wide", 5, DSM_REPLICAS_MAX, 1, 8u << 20};
  fixture self = fixture_create(&shape);
  for (unsigned round = 0; round < 10; round++) {
    churn(&self, random, 2000);
    check_values(&self);
  }
  empty_and_close(&self);
}

static void erase_header(void *context, uint64_t page, const dsm_run *run) {
  uint8_t *base = context;
  if (run->kind == DSM_RUN_SLAB)
    memset(base + page * DSM_ARENA_PAGE_BYTES, 0, sizeof(dsm_slab_shm));
}

static void test_slabs_are_rebuilt_from_their_objects(uint64_t *random) {
  static const fixture_shape shape = {"ctest-wide", 1, 1, 1, 8u << 20};
  fixture self = fixture_create(&shape);
  for (unsigned round = 0; round < 6; round++) {
    churn(&self, random, 1000);
    uint8_t *base = self.call.space->nodes[0].base;
    CHECK_EQUAL(dsm_arena_valid(&self.call, 0, erase_header, base), DSM_OK);
    if (round == 5) dsm_store_relaxed_u64(&dsm_space_stripe_copy(self.call.space, 0, 0)->table, 1);
    CHECK_EQUAL(dsm_stripe_repair(&self.call, 0), DSM_OK);
    if (round < 5) check_values(&self);
  }
  for (uint64_t key = 0; key < KEYS; key++)
    if (lengths[key]) CHECK_EQUAL(fixture_get(&self, key).bytes, lengths[key]);
  fixture_close(&self, true);
}

int main(int argc, char **argv) {
  uint64_t random = argc > 1 ? strtoull(argv[1], NULL, 0) : 23;
  printf("seed %" PRIu64 "\n", random);
  dsm_sim_start(random);
  test_a_new_slab_holds_its_extent();
  test_equal_values_are_dense(&random);
  test_churn_fits_the_intent(&random);
  test_slabs_are_rebuilt_from_their_objects(&random);
  dsm_sim_stop();
  return check_result("sim_wide_slab");
}
