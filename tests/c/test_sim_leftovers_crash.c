/* Kills a simulated process at every crash point while it uses the arenas' reserve, and while it
 * sweeps the key locks and the decisions that dead processes have left. */
#include <stdio.h>

#include "../../csrc/mem/dead_holders.h"
#include "../../csrc/mem/region_record.h"
#include "../../csrc/node/registry.h"
#include "../../csrc/object/key_lock.h"
#include "../../csrc/replica/prepared.h"
#include "os_sim.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"
#include "replica_fixture.h"

#define CLUSTER "ctest-leftovers"
#define KEYS 3u
#define LOCKS 3u
#define DEAD_PID 99999u

static const fixture_shape shape = {CLUSTER, 3, 2, 2, 4u << 20};

/* ---- the last page ---- */

static uint64_t free_pages(fixture *by, unsigned node) {
  dsm_arena_usage usage;
  CHECK_EQUAL(dsm_arena_usage_read(&by->call, node, &usage), DSM_OK);
  return usage.free_pages;
}

static void take_last_page(fixture *by) {
  uint64_t number = 0;
  for (uint64_t bytes = 60000; bytes >= 16; bytes /= 2)
    for (unsigned refusals = 0; refusals < 16;)
      refusals += fixture_put(by, number++, 1, bytes) == DSM_STORE_FULL;
  for (unsigned node = 0; node < shape.nodes; node++)
    CHECK(free_pages(by, node) >= dsm_arena_reserve_pages(by->call.space));
}

static void delete_all(replica_fixture *feed) {
  for (uint64_t key = 0; key <= KEYS; key++) {
    dsm_status status = DSM_STORE_FULL;
    /* As the bindings do, use another home if one has no memory for an earlier put. */
    for (unsigned home = 0; home < 3 && status == DSM_STORE_FULL; home++)
      status = replica_delete(feed, home, key);
    fixture_require(status == DSM_OK || status == DSM_NOT_FOUND, "a delete works");
  }
}

static void put_and_delete(crash_scenario *scenario, fixture *by) {
  replica_fixture feed = replica_open(by, DSM_LEVEL_SEQUENTIAL, 0);
  uint64_t version;
  (void)scenario;
  fixture_require(replica_put(&feed, 0, KEYS, 7, 128, &version) == DSM_OK,
                  "a put that is logged without a check is applied");
  fixture_require(replica_put(&feed, 0, KEYS + 1, 7, 128, &version) == DSM_STORE_FULL,
                  "the next put is refused");
  delete_all(&feed);
}

static void verify_deletes(crash_scenario *scenario, fixture *by, bool rescued) {
  replica_fixture feed = replica_open(by, DSM_LEVEL_SEQUENTIAL, 0);
  (void)scenario, (void)rescued;
  fixture_retire_dead(by);
  delete_all(&feed);
  fixture_check_clean(by);
  for (uint64_t key = 0; key < 8; key++) fixture_delete(by, key); /* for the lagging replicas */
  replica_require_equal(&feed, KEYS + 2);
  for (uint64_t key = 0; key < KEYS + 2; key++)
    fixture_require(replica_get(&feed, 0, key).kind == ITEM_ABSENT, "the keys are deleted");
}

static void try_last_page(void) {
  crash_scenario scenario = {.cluster = CLUSTER,
                             .name = "last page",
                             .replicas = 2,
                             .stride = rounds_all() ? 1 : 5,
                             .act = put_and_delete,
                             .verify_outcome = verify_deletes};
  uint64_t version;
  dsm_sim_start(2);
  fixture owner = fixture_create(&shape);
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_SEQUENTIAL, 0);
  for (uint64_t key = 0; key < KEYS; key++)
    CHECK_EQUAL(replica_put(&feed, 0, key, 7, 16, &version), DSM_OK);
  replica_require_equal(&feed, KEYS);
  take_last_page(&owner);
  crash_scenario_describe(&scenario, owner);
  dsm_sim_stop();
}

/* ---- sweeps ---- */

/* The words are committed without a record, undecided with a dead coordinator, undecided with a
 * living one, and committed with a record. */
enum { OVERWRITTEN = 1, ORPHANED, STARTED, LOGGED };

typedef struct leftovers {
  uint32_t locks, decisions;
  dsm_key_holder_shm living;
} leftovers;

static uint32_t open_hidden(fixture *by, const char *name) {
  char hidden[DSM_REGION_NAME_BYTES] = {0};
  dsm_region_settings actual, settings = {.replicas = 2};
  uint32_t region, bytes = 1 + (uint32_t)snprintf(hidden + 1, sizeof hidden - 1, "%s", name);
  CHECK_EQUAL(dsm_region_open(&by->call, hidden, bytes, &settings, false, &region, &actual),
              DSM_OK);
  return region;
}

static dsm_key make_key(fixture *by, uint32_t region, const void *bytes, uint32_t length,
                        uint8_t kind) {
  uint64_t hash = dsm_key_hash(by->call.space, bytes, length, kind, (uint16_t)region);
  return (dsm_key){bytes, length, kind, (uint16_t)region, hash};
}

/* The key is too long for a place, so the lock is an object. */
static dsm_key lock_key(fixture *by, const leftovers *self, unsigned number) {
  static uint8_t text[DSM_KEY_LOCK_KEY_BYTES + 1];
  text[0] = (uint8_t)number;
  return make_key(by, self->locks, text, sizeof text, DSM_KEY_BYTES);
}

static uint64_t holder_of(fixture *by, const leftovers *self, unsigned number) {
  dsm_key key = lock_key(by, self, number);
  dsm_key_holder_shm holder;
  CHECK_EQUAL(dsm_key_lock_holder(&by->call, &key, &holder), DSM_OK);
  return holder.pid;
}

static void put_word(fixture *by, const leftovers *self, uint64_t number, int64_t word) {
  dsm_key key = make_key(by, self->decisions, &number, sizeof number, DSM_KEY_INTEGER);
  dsm_part part = {&word, sizeof word};
  dsm_value value = {&part, 1, DSM_CODEC_INT64, sizeof word};
  uint64_t version;
  CHECK_EQUAL(dsm_put(&by->call, &key, &value, (dsm_condition){2, 0}, &version), DSM_OK);
}

static bool has_word(fixture *by, const leftovers *self, uint64_t number) {
  dsm_key key = make_key(by, self->decisions, &number, sizeof number, DSM_KEY_INTEGER);
  dsm_read read;
  return dsm_read_begin(&by->call, &key, &read) == DSM_OK;
}

static void log_transaction(fixture *by, const leftovers *self, uint64_t number) {
  replica_fixture feed = replica_open(by, DSM_LEVEL_SEQUENTIAL, 0);
  dsm_op record = {.operation = DSM_OP_TRANSACTION, .argument = number, .key.bytes = ""};
  uint64_t stamp;
  record.parts = record.own_parts;
  record.seen[DSM_PREPARED_WORDS] = self->decisions;
  CHECK_EQUAL(dsm_submit(&by->call, &feed.group, 0, &record, &stamp), DSM_OK);
}

enum { REMEMBERED = 1024 };

static void sweep(crash_scenario *scenario, fixture *by) {
  const leftovers *self = scenario->context;
  dsm_atomic_u64 *deaths = &dsm_space_control(by->call.space)->dead_holders;
  CHECK_EQUAL(dsm_prepared_sweep(&by->call), DSM_OK);
  CHECK_EQUAL(dsm_key_locks_sweep(&by->call), DSM_OK);
  for (unsigned lock = 0; dsm_load_relaxed_u64(deaths) < REMEMBERED && lock < LOCKS; lock++)
    fixture_require(holder_of(by, self, lock) == DEAD_PID, "a recent death is remembered");
  dsm_fetch_add_relaxed_u64(deaths, REMEMBERED);
  CHECK_EQUAL(dsm_key_locks_sweep(&by->call), DSM_OK);
}

static void verify_sweep(crash_scenario *scenario, fixture *by, bool rescued) {
  const leftovers *self = scenario->context;
  (void)rescued;
  fixture_retire_dead(by);
  sweep(scenario, by);
  for (unsigned lock = 0; lock < LOCKS; lock++)
    fixture_require(holder_of(by, self, lock) == 0, "a forgotten holder's lock is free");
  fixture_require(holder_of(by, self, LOCKS) == self->living.pid, "a held lock stays");
  for (uint64_t number = OVERWRITTEN; number <= LOGGED; number++)
    fixture_require(has_word(by, self, number) == (number >= STARTED), "only needed words stay");
  fixture_check_clean(by);
}

static void try_sweeps(void) {
  leftovers self;
  crash_scenario scenario = {.cluster = CLUSTER,
                             .name = "sweeps",
                             .replicas = 2,
                             .context = &self,
                             .stride = rounds_all() ? 1 : 3,
                             .act = sweep,
                             .verify_outcome = verify_sweep};
  dsm_sim_start(2);
  fixture owner = fixture_create(&shape);
  self = (leftovers){open_hidden(&owner, DSM_REGION_KEY_LOCKS),
                     open_hidden(&owner, DSM_REGION_DECISIONS),
                     {.pid = dsm_sim_process_pid(), .thread = 1}};
  CHECK_EQUAL(dsm_key_locks_open(&owner.call), DSM_OK);
  dsm_dead_holders_set_limit(owner.call.space, REMEMBERED);
  for (unsigned lock = 0; lock <= LOCKS; lock++) {
    dsm_key key = lock_key(&owner, &self, lock);
    dsm_key_holder_shm none = {0}, dead = {.pid = DEAD_PID, .thread = 1};
    CHECK_EQUAL(dsm_key_lock_take(&owner.call, &key, 2, &none, lock < LOCKS ? &dead : &self.living),
                DSM_OK);
  }
  put_word(&owner, &self, OVERWRITTEN, 1);
  put_word(&owner, &self, ORPHANED, -(int64_t)DEAD_PID);
  put_word(&owner, &self, STARTED, -(int64_t)self.living.pid);
  put_word(&owner, &self, LOGGED, 1);
  log_transaction(&owner, &self, LOGGED);
  crash_scenario_describe(&scenario, owner);
  dsm_sim_stop();
}

int main(void) {
  try_last_page();
  try_sweeps();
  CHECK(crash_deaths > 20);
  printf("%u deaths\n", crash_deaths);
  return check_result("sim_leftovers_crash");
}
