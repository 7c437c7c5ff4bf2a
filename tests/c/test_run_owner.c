/* Tests a flipped bit in the page map word that names the stripe of a run. Its eight check bits
 * miss some flips. Whether or not they do, a repairing check must free no memory that is in use. */
#include <stdio.h>

#include "../../csrc/mem/arena.h"
#include "../../csrc/node/rebuild.h"
#include "../../csrc/object/check.h"
#include "../../csrc/object/stripe_lock.h"
#include "check_main.h"
#include "fixture.h"

#define KEYS 800u

/* The check bits detect a flip, or miss one that names another stripe or none. */
typedef enum flip { FLIP_DETECTED, FLIP_TO_OTHER, FLIP_TO_NONE, FLIP_COUNT } flip;

typedef struct search {
  dsm_run_kind kind;
  bool wants_last;
  uint64_t page;
} search;

static void find_run(void *context, uint64_t page, const dsm_run *run) {
  search *self = context;
  if (run->kind == self->kind && (self->wants_last || !self->page)) self->page = page;
}

static uint64_t bytes_of(uint64_t number) {
  return number % 50 == 49 ? 9000 : 100;
}

static void flip_owner(fixture *by, search wanted, flip how) {
  dsm_space *space = by->call.space;
  fixture_require(dsm_arena_valid(&by->call, 0, find_run, &wanted) == DSM_OK && wanted.page,
                  "there is such a run");
  dsm_atomic_u64 *word = &dsm_space_page(space, 0, wanted.page)->link;
  uint64_t owner = dsm_load_relaxed_u64(word) & DSM_LINK_VALUE_MASK;
  uint64_t other = owner ^ (how == FLIP_TO_NONE ? 1u << 20 : 1);
  uint64_t sealed = dsm_link_seal(other, dsm_space_locator(space, 1, word));
  dsm_store_relaxed_u64(word, how == FLIP_DETECTED ? sealed ^ 1ull << 60 : sealed);
}

/* A failed release at node 0 defers those at node 1. The check must leave them to their stripe. */
static void require_retired_runs(fixture *by, uint32_t stripe) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(by->call.space, 1, stripe);
  for (unsigned i = 0; i < DSM_RETIRE_MAX; i++) {
    dsm_run run;
    uint64_t page = dsm_load_relaxed_u64(&copy->retire[i]) & DSM_SEAL_VALUE_MASK;
    fixture_require(!page || (dsm_run_read(&by->call, 1, page, &run) == DSM_OK &&
                              run.kind >= DSM_RUN_SLAB && run.kind <= DSM_RUN_COLD),
                    "a retired run is still allocated");
  }
}

static void repair(fixture *by) {
  dsm_check_report report;
  fixture_require(dsm_check(&by->call, true, NULL, NULL, &report) == DSM_OK, "the check runs");
  for (uint32_t stripe = 0; stripe < by->call.space->stripe_count; stripe++)
    require_retired_runs(by, stripe);
}

static void require_keys(fixture *by, const bool *is_stored) {
  for (uint64_t number = 0; number < 2 * KEYS; number++) {
    if (!is_stored[number]) continue;
    item wanted = {ITEM_VALUE, bytes_of(number), number};
    fixture_require(item_equal(fixture_get_despite(by, number), wanted), "nothing is lost");
  }
}

static void try_flip(uint32_t replicas, search wanted, flip how, bool is_released) {
  fixture_shape shape = {"ctest-run-owner", 2, replicas, 4, 4u << 20};
  snprintf(fixture_scenario, sizeof fixture_scenario,
           "replication %u, %s run of kind %d, flip %d%s", replicas,
           wanted.wants_last ? "last" : "first", wanted.kind, how, is_released ? ", released" : "");
  fixture owner = fixture_create(&shape);
  for (uint64_t number = 0; number < KEYS; number++)
    fixture_require(fixture_put(&owner, number, number, bytes_of(number)) == DSM_OK, "put");
  flip_owner(&owner, wanted, how);
  if (is_released) { /* by the writes, before any check has seen it */
    for (uint64_t number = 0; number < KEYS; number++) fixture_delete(&owner, number);
  }
  repair(&owner);
  repair(&owner);
  /* These reuse whatever has been freed. They may fail until the segment is replaced. */
  bool is_stored[2 * KEYS];
  for (uint64_t number = 0; number < 2 * KEYS; number++)
    is_stored[number] = (number < KEYS && !is_released) ||
                        fixture_put(&owner, number, number, bytes_of(number)) == DSM_OK;
  require_keys(&owner, is_stored);
  dsm_loss loss = dsm_loss_detect(&owner.call, 0, true);
  dsm_status status = loss == DSM_LOSS_NONE ? DSM_OK : dsm_rebuild(&owner.call, 0, loss);
  fixture_require(status == DSM_OK, owner.call.fault.what);
  repair(&owner);
  require_keys(&owner, is_stored);
  for (uint64_t number = 0; number < 2 * KEYS; number++)
    fixture_require(fixture_delete(&owner, number) == DSM_OK || !is_stored[number], "delete");
  fixture_check_clean(&owner);
  fixture_close(&owner, true);
}

static void test_a_leak_that_a_killed_check_has_retired_is_freed_once(void) {
  static const fixture_shape shape = {"ctest-run-owner", 2, 1, 4, 4u << 20};
  fixture owner = fixture_create(&shape);
  dsm_call *call = &owner.call;
  dsm_route route;
  const uint32_t stripe = 0;
  CHECK_EQUAL(dsm_stripe_take(call, stripe, &route), DSM_OK);
  unsigned outside = 1 - route.nodes[0]; /* locking the stripe releases nothing there */
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, outside, stripe);
  CHECK_EQUAL(dsm_arena_take(call, outside, stripe, DSM_RUN_VALUE, 9, &copy->retire[0]), DSM_OK);
  dsm_stripe_drop(call, stripe, &route);
  repair(&owner);
  for (unsigned i = 0; i < DSM_RETIRE_MAX; i++)
    CHECK_EQUAL(dsm_load_relaxed_u64(&copy->retire[i]) & DSM_SEAL_VALUE_MASK, 0);
  fixture_check_clean(&owner);
  fixture_close(&owner, true);
}

int main(void) {
  static const dsm_run_kind kinds[] = {DSM_RUN_SLAB, DSM_RUN_VALUE, DSM_RUN_TABLE};
  for (uint32_t replicas = 1; replicas <= 2; replicas++)
    for (unsigned i = 0; i < sizeof kinds / sizeof *kinds; i++)
      for (unsigned way = 0; way < 4 * FLIP_COUNT; way++)
        try_flip(replicas, (search){.kind = kinds[i], .wants_last = way & 1}, way / 4, way & 2);
  test_a_leak_that_a_killed_check_has_retired_is_freed_once();
  return check_result("run_owner");
}
