/* Tests slab bitmaps, and random allocations and frees of one size and of all sizes against a list
 * of live extents. Extents must not overlap, and a page must be freed with its last extent. */
#include <stdlib.h>

#include "os_sim.h"
#include "../../csrc/stripe/stripe.h"
#include "check_main.h"
#include "fixture.h"
#include "../../csrc/object/stripe_lock.h"

enum { OUT_MAX = 3000, NODE = 0, STRIPE = 1 };

static const fixture_shape shape = {"ctest-slab", 1, 1, 2, 8u << 20};

static fixture self;
static uint64_t out[OUT_MAX];
static uint64_t bytes_of_out[OUT_MAX];
static unsigned out_count;

/* The longest free run and the mask of an extent, against counting unit by unit. */
static void test_bits(uint64_t random, unsigned rounds) {
  dsm_slab slab = dsm_slab_make(0, 1, DSM_ALLOC_UNIT_BYTES, false);
  for (unsigned round = 0; round < rounds; round++) {
    slab.bits = random_below(&random, 1ull << 62);
    if (round % 2) slab.bits &= random_below(&random, 1ull << 62);
    unsigned longest = 0, run = 0, fit = 0;
    for (unsigned unit = 0; unit < DSM_SLAB_UNITS; unit++) {
      run = slab.bits >> unit & 1 ? 0 : run + 1;
      if (run > longest) longest = run;
    }
    while (fit + 1 < DSM_FIT_WIDE && 4u << fit <= longest) fit++;
    CHECK_EQUAL(dsm_slab_fit(&slab), longest > 1 ? fit : DSM_FIT_NONE);
    CHECK(longest == 0 || dsm_slab_free_runs(&slab, longest) != 0);
    CHECK_EQUAL(dsm_slab_free_runs(&slab, longest + 1), 0);
  }
  for (uint64_t bytes = 1; bytes <= DSM_NARROW_BYTES_MAX; bytes++) {
    uint64_t count = (bytes + DSM_ALLOC_UNIT_BYTES - 1) / DSM_ALLOC_UNIT_BYTES;
    uint64_t first = DSM_SLAB_UNITS - count;
    uint64_t offset = sizeof(dsm_slab_shm) + first * DSM_ALLOC_UNIT_BYTES;
    CHECK_EQUAL(dsm_slab_mask(&slab, offset, bytes), ((1ull << count) - 1) << first);
    CHECK_EQUAL(dsm_slab_mask(&slab, offset + DSM_ALLOC_UNIT_BYTES, bytes), 0);
  }
  CHECK_EQUAL(dsm_slab_mask(&slab, sizeof(dsm_slab_shm), DSM_NARROW_BYTES_MAX + 1), 0);
  CHECK_EQUAL(dsm_slab_mask(&slab, sizeof(dsm_slab_shm) + 8, 16), 0);
  CHECK_EQUAL(dsm_slab_mask(&slab, 0, 16), 0);
}

static dsm_log make_log(void) {
  return dsm_log_make(&self.call, dsm_space_intent(self.call.space, STRIPE), STRIPE);
}

static uint8_t *extent_at(uint64_t offset) {
  return self.call.space->nodes[NODE].base + offset;
}

static void take(uint64_t bytes) {
  uint64_t slab;
  CHECK_EQUAL(dsm_stripe_reserve_extent(&self.call, NODE, STRIPE, bytes, &slab), DSM_OK);
  dsm_log log = make_log();
  CHECK_EQUAL(dsm_slab_find(&log, NODE, STRIPE, bytes), slab);
  uint64_t offset = dsm_slab_take(&log, NODE, STRIPE, bytes, slab);
  dsm_slab_finish(&log, NODE, STRIPE);
  CHECK_EQUAL(dsm_log_commit(&log), DSM_OK);
  CHECK(offset != 0 && offset % DSM_ALLOC_UNIT_BYTES == 0);
  for (unsigned i = 0; i < out_count; i++)
    CHECK(offset + bytes <= out[i] || out[i] + bytes_of_out[i] <= offset);
  /* Live, to the last byte. */
  pattern_fill(extent_at(offset), bytes, offset);
  out[out_count] = offset;
  bytes_of_out[out_count++] = bytes;
}

static void give(unsigned i) {
  uint64_t seed, offset = out[i];
  if (bytes_of_out[i] >= 16) {
    CHECK(pattern_holds(extent_at(offset), bytes_of_out[i], &seed));
    CHECK_EQUAL(seed, offset);
  }
  dsm_log log = make_log();
  dsm_slab_free(&log, NODE, STRIPE, offset, bytes_of_out[i]);
  dsm_slab_finish(&log, NODE, STRIPE);
  CHECK_EQUAL(dsm_log_commit(&log), DSM_OK);
  out[i] = out[--out_count];
  bytes_of_out[i] = bytes_of_out[out_count];
  CHECK_EQUAL(dsm_stripe_release_reserved(&self.call, STRIPE, NODE), DSM_OK);
}

static void test_random(uint64_t random, unsigned steps, uint64_t bytes_max, unsigned target) {
  for (unsigned step = 0; step < steps; step++) {
    bool more = random_below(&random, 100) < (out_count < target ? 60u : 40u);
    if (more && out_count < OUT_MAX)
      take(16 + random_below(&random, bytes_max - 15));
    else if (out_count)
      give((unsigned)random_below(&random, out_count));
  }
  while (out_count) give((unsigned)random_below(&random, out_count));
  CHECK_EQUAL(fixture_used_pages(&self), 0);
  CHECK_EQUAL(dsm_arena_valid(&self.call, NODE, NULL, NULL), DSM_OK);
}

static void test_corruption_is_refused(void) {
  take(64);
  uint64_t offset = out[0], slab_page = offset / DSM_ARENA_PAGE_BYTES;
  dsm_slab_shm *slab = (dsm_slab_shm *)(void *)extent_at(slab_page * DSM_ARENA_PAGE_BYTES);
  /* Bits that mark a live extent as free must not cause a second allocation of it. */
  uint64_t bits = dsm_load_relaxed_u64(&slab->bits);
  dsm_store_relaxed_u64(&slab->bits, 0);
  dsm_log log = make_log();
  CHECK_EQUAL(dsm_slab_take(&log, NODE, STRIPE, 64, slab_page), 0);
  CHECK_EQUAL(dsm_log_commit(&log), DSM_CORRUPT);
  dsm_store_relaxed_u64(&slab->bits, bits);
  /* Freeing fails for a free extent, an invalid extent, or another stripe's. */
  log = make_log();
  dsm_slab_free(&log, NODE, STRIPE, offset + 512, 64);
  CHECK_EQUAL(dsm_log_commit(&log), DSM_CORRUPT);
  log = make_log();
  dsm_slab_free(&log, NODE, STRIPE, offset + 8, 64);
  CHECK_EQUAL(dsm_log_commit(&log), DSM_CORRUPT);
  log = make_log();
  dsm_slab_free(&log, NODE, 0, offset, 64);
  CHECK_EQUAL(dsm_log_commit(&log), DSM_CORRUPT);
  give(0);
}

int main(int argc, char **argv) {
  uint64_t seed = argc > 1 ? strtoull(argv[1], NULL, 0) : 77;
  dsm_route route;
  printf("seed %" PRIu64 "\n", seed);
  test_bits(seed, 20000);
  dsm_sim_start(seed);
  self = fixture_create(&shape);
  CHECK_EQUAL(dsm_stripe_take(&self.call, STRIPE, &route), DSM_OK);
  test_random(seed + 1, 6000, DSM_SLAB_BYTES_MAX, 500);
  test_random(seed + 2, 4000, 32, 700);
  test_random(seed + 3, 3000, 200, 20);
  test_corruption_is_refused();
  dsm_stripe_drop(&self.call, STRIPE, &route);
  fixture_check_clean(&self);
  fixture_close(&self, true);
  dsm_sim_stop();
  return check_result("sim_slab");
}
