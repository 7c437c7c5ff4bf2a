/* Tests corrupt tables with one replica, when the page map is corrupt too or the store is full.
 * Every intact object must return, and no deleted or overwritten one. */
#include <stdio.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../../csrc/mem/arena.h"
#include "../../csrc/node/rebuild.h"
#include "../../csrc/object/check.h"
#include "../../csrc/object/stripe_lock.h"
#include "../../csrc/stripe/losses.h"
#include "check_main.h"
#include "fixture.h"

#define KEYS 1200u

typedef enum fault {
  FLIPPED_HEAD,
  FLIPPED_OWNER,
  WRONG_OWNER,
  NO_OWNER,
  ZEROED_MAP,
  FAULT_COUNT
} fault;
/* The event between the corruption and the replacement of the segment. */
typedef enum event { NOTHING, CHECKS, WRITES, DEAD_HOLDER, EVENT_COUNT } event;

static item expected[KEYS];

static dsm_status put(fixture *by, uint64_t number, uint64_t seed) {
  uint64_t bytes = number % 50 == 49 ? 9000 : number % 7 ? 100 : 700;
  dsm_status status = fixture_put(by, number, seed, bytes);
  if (status == DSM_OK) expected[number] = (item){ITEM_VALUE, bytes, seed};
  return status;
}

static void erase(fixture *by, uint64_t number) {
  dsm_status status = fixture_delete(by, number);
  if (status == DSM_OK || status == DSM_NOT_FOUND) expected[number].kind = ITEM_ABSENT;
}

static fixture create_filled(void) {
  fixture owner = fixture_create(&(fixture_shape){"ctest-orphans", 1, 1, 4, 4u << 20});
  for (uint64_t number = 0; number < KEYS; number++) CHECK_EQUAL(put(&owner, number, 1), DSM_OK);
  for (uint64_t number = 0; number < KEYS; number += 3) CHECK_EQUAL(put(&owner, number, 2), DSM_OK);
  for (uint64_t number = 1; number < KEYS; number += 4) erase(&owner, number);
  return owner;
}

static void repair(fixture *by) {
  dsm_check_report report;
  fixture_require(dsm_check(&by->call, true, NULL, NULL, &report) == DSM_OK, "the check runs");
}

static void require_contents_and_close(fixture *owner) {
  repair(owner);
  for (uint32_t stripe = 0; stripe < owner->call.space->stripe_count; stripe++)
    fixture_require(dsm_losses_count(owner->call.space, stripe) == 0, "no key is reported lost");
  for (uint64_t number = 0; number < KEYS; number++)
    fixture_require(item_equal(fixture_get(owner, number), expected[number]),
                    "the last write holds");
  fixture_check_clean(owner);
  fixture_close(owner, true);
}

static void note_first_runs(void *context, uint64_t page, const dsm_run *run) {
  uint64_t *first = context;
  if (!first[run->kind]) first[run->kind] = page;
}

static void corrupt_page_map(fixture *by, dsm_run_kind kind, fault how) {
  dsm_space *space = by->call.space;
  uint64_t first[DSM_RUN_TAIL] = {0};
  fixture_require(dsm_arena_valid(&by->call, 0, note_first_runs, first) == DSM_OK && first[kind],
                  "there is such a run");
  dsm_page_shm *entry = dsm_space_page(space, 0, first[kind]);
  uint64_t link = dsm_load_relaxed_u64(&entry->link);
  uint64_t other = (link & DSM_LINK_VALUE_MASK) ^ (how == NO_OWNER ? 1u << 20 : 1);
  if (how == FLIPPED_HEAD)
    dsm_store_relaxed_u64(&entry->run, dsm_load_relaxed_u64(&entry->run) ^ 1ull << 60);
  else if (how == FLIPPED_OWNER)
    dsm_store_relaxed_u64(&entry->link, link ^ 1ull << 60);
  else if (how == ZEROED_MAP)
    memset(entry, 0, DSM_PAGE_BYTES);
  else
    dsm_store_relaxed_u64(&entry->link,
                          dsm_link_seal(other, dsm_space_locator(space, 1, &entry->link)));
}

static void corrupt_table(fixture *by, uint32_t stripe) {
  dsm_atomic_u64 *word = &dsm_space_stripe_copy(by->call.space, 0, stripe)->table;
  dsm_store_relaxed_u64(word, dsm_load_relaxed_u64(word) ^ 1ull << 60);
}

static void leave_dead_holder(void) {
  pid_t child = fork();
  if (child == 0) {
    fixture holder = fixture_attach("ctest-orphans");
    dsm_route route;
    _exit(dsm_stripe_take(&holder.call, 0, &route) != DSM_OK);
  }
  int status;
  fixture_require(waitpid(child, &status, 0) == child && status == 0, "the child held the lock");
}

static void write_some_keys(fixture *by) {
  for (uint64_t number = 0; number < KEYS; number += 97) {
    put(by, number, 3);
    if (number % 2) erase(by, number);
  }
}

static void test_corrupt_page_map_loses_no_object(dsm_run_kind kind, fault how, event next) {
  snprintf(fixture_scenario, sizeof fixture_scenario, "kind %d, fault %d, event %d", kind, how,
           next);
  fixture owner = create_filled();
  if (next == DEAD_HOLDER) leave_dead_holder();
  corrupt_page_map(&owner, kind, how);
  for (uint32_t stripe = 0; stripe < 4; stripe++) corrupt_table(&owner, stripe);
  if (next == WRITES) write_some_keys(&owner);
  /* Only a check of the stripe finds a wrong owner. */
  for (int i = 0; i < 2 && (next == CHECKS || how == WRONG_OWNER); i++) repair(&owner);
  dsm_loss loss = dsm_loss_detect(&owner.call, 0, true);
  dsm_status status = loss == DSM_LOSS_NONE ? DSM_OK : dsm_rebuild(&owner.call, 0, loss);
  fixture_require(status == DSM_OK, owner.call.fault.what);
  require_contents_and_close(&owner);
}

static void test_table_is_repaired_once_a_full_store_has_space(void) {
  snprintf(fixture_scenario, sizeof fixture_scenario, "full store");
  fixture owner = create_filled();
  uint64_t end = KEYS;
  for (unsigned refused = 0; refused < 200; end++)
    refused += fixture_put(&owner, end, 1, refused ? 100 : 9000) == DSM_STORE_FULL;
  corrupt_table(&owner, 0);
  repair(&owner);
  dsm_route route;
  CHECK_EQUAL(dsm_stripe_take(&owner.call, 0, &route), DSM_CORRUPT);
  write_some_keys(&owner);
  for (uint64_t number = KEYS; number < end; number++) fixture_delete(&owner, number);
  require_contents_and_close(&owner);
}

int main(void) {
  static const dsm_run_kind kinds[] = {DSM_RUN_SLAB, DSM_RUN_VALUE, DSM_RUN_FREE, DSM_RUN_UNBACKED};
  for (unsigned i = 0; i < sizeof kinds / sizeof *kinds; i++)
    for (fault how = 0; how < (kinds[i] >= DSM_RUN_SLAB ? FAULT_COUNT : FLIPPED_OWNER); how++)
      for (event next = 0; next < EVENT_COUNT; next++)
        test_corrupt_page_map_loses_no_object(kinds[i], how, next);
  test_table_is_repaired_once_a_full_store_has_space();
  return check_result("orphans");
}
