/* Kills users of synchronization primitives at every crash point, in the simulated system.
 *
 * Each scenario and crash point is combined with each reaper: the registry, as in the service
 * thread, or a waiter after a time slice. The reaper is then killed at each of its own points, and
 * a third process finishes. Further tests cover record creation, limits, corruption and slot reuse.
 */
#include <stdlib.h>
#include <string.h>

#include "../../csrc/node/registry.h"
#include "os_sim.h"
#include "../../csrc/sync/sync_block.h"
#include "../../csrc/sync/sync_event.h"
#include "../../csrc/sync/sync_lock.h"
#include "../../csrc/sync/sync_names.h"
#include "../../csrc/sync/sync_queue.h"
#include "../../csrc/sync/sync_semaphore.h"
#include "check_main.h"
#include "crash_hook.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"
#include "sync_scenario.h"

#define CLUSTER "ctest-sync"

static const sync_scenario *current_scenario;
static sync_world world;
static bool by_registry;
static unsigned deaths, second_deaths;

static void begin(uint64_t seed) {
  fixture_shape shape = {CLUSTER, 1, 1, 1, 4ull << 20};
  dsm_sim_start(seed);
  memset(&world, 0, sizeof world);
  world.owner_pid = dsm_sim_process_pid();
  world.owner = fixture_create(&shape);
  world.victim = crash_attach(CLUSTER, &world.victim_pid);
  world.first = crash_attach(CLUSTER, &world.first_pid);
  world.second = crash_attach(CLUSTER, &world.second_pid);
}

static void end(void) {
  dsm_sim_process_run(world.owner_pid);
  fixture_close(&world.owner, true);
  fixture_abandon(&world.victim);
  fixture_abandon(&world.first);
  fixture_abandon(&world.second);
  dsm_sim_stop();
}

static void act(void *context) {
  (void)context;
  current_scenario->act(&world);
}

static void reap(fixture *by) {
  if (by_registry)
    fixture_retire_dead(by);
  else
    fixture_require(dsm_sync_watch(&by->call, &world.sync) == DSM_OK, "a waiter reaps");
}

static void reap_first(void *context) {
  (void)context;
  reap(&world.first);
}

/* The state after a death that the simulated world does not hold. */
typedef struct aftermath {
  sync_world then;
  const char *last; /* the victim's point, NULL if it had finished */
} aftermath;

/* The reaper dies at its n-th point, and a second one continues. */
static bool try_second_death(void *context, unsigned at) {
  const aftermath *self = context;
  size_t length = strlen(fixture_scenario);
  world = self->then;
  dsm_sim_process_run(world.first_pid);
  bool left = crash_jump(at, reap_first, NULL);
  snprintf(fixture_scenario + length, sizeof fixture_scenario - length, ", reaping %u %s", at,
           crash_point_name());
  if (left) dsm_sim_process_kill(world.first_pid);
  dsm_sim_process_run(world.second_pid);
  if (left) reap(&world.second);
  current_scenario->verify_outcome(&world, &world.second, self->last);
  fixture_scenario[length] = 0;
  return left;
}

static bool try_death(void *context, unsigned at) {
  world = *(const sync_world *)context;
  dsm_sim_process_run(world.victim_pid);
  bool left = crash_jump(at, act, NULL);
  aftermath self = {world, left ? crash_point_name() : NULL};
  snprintf(fixture_scenario, sizeof fixture_scenario, "%s, point %u %s, reaped by %s",
           current_scenario->name, at, left ? self.last : "(end)",
           by_registry ? "the registry" : "a waiter");
  dsm_sim_process_kill(world.victim_pid);
  unsigned stride = rounds_thinning();
  second_deaths += crash_each(1 + at % stride, stride, try_second_death, &self);
  return left;
}

static void try_scenario(void) {
  begin(7);
  dsm_sim_process_run(world.owner_pid);
  world.sync = sync_scenario_open(current_scenario, &world.owner);
  dsm_sim_process_run(world.victim_pid);
  if (current_scenario->prepare) current_scenario->prepare(&world);
  sync_world then = world;
  deaths += 1 + crash_each(1, 1, try_death, &then);
  world = then;
  end();
}

static const sync_scenario making = {.name = "made", .kind = DSM_SYNC_QUEUE, .settings = {4, 1}};

static void make(void *context) {
  (void)context;
  sync_scenario_open(&making, &world.victim);
}

/* A record under construction is complete or absent, and the next process can create it. */
static bool try_creation(void *context, unsigned at) {
  (void)context;
  dsm_sim_process_run(world.victim_pid);
  bool left = crash_jump(at, make, NULL);
  snprintf(fixture_scenario, sizeof fixture_scenario, "making, point %u %s", at,
           crash_point_name());
  dsm_sim_process_kill(world.victim_pid);
  dsm_sim_process_run(world.first_pid);
  dsm_sync sync = sync_scenario_open(&making, &world.first);
  CHECK_EQUAL(sync.index, 0);
  bool more;
  CHECK_EQUAL(dsm_sync_queue_put(&world.first.call, &sync, 6, "x", 1, &more), DSM_OK);
  return left;
}

static void test_creator_is_killed(void) {
  begin(8);
  CHECK(crash_each(1, 1, try_creation, NULL) > 0);
  end();
}

static dsm_status open_numbered(fixture *by, uint32_t number, uint64_t heap, dsm_sync *out) {
  char name[16];
  dsm_sync_request request = {.kind = DSM_SYNC_ATOMIC, .name = name, .heap_bytes = heap};
  request.name_bytes = (uint32_t)snprintf(name, sizeof name, "n%u", number);
  return dsm_sync_open(&by->call, &request, out);
}

#define NAMES 3000u

static void test_many_names(void) {
  begin(9);
  dsm_sync sync;
  dsm_sim_process_run(world.owner_pid);
  uint64_t heap = world.owner.call.space->layout.sync_heap_bytes;
  CHECK_EQUAL(open_numbered(&world.owner, 0, heap + 1, &sync), DSM_TOO_MANY);
  dsm_sim_refuse_after(0);
  CHECK_EQUAL(open_numbered(&world.owner, 0, 8, &sync), DSM_STORE_FULL);
  dsm_sim_refuse_after(UINT64_MAX);
  for (uint32_t i = 0; i < NAMES; i++) {
    CHECK_EQUAL(open_numbered(&world.owner, i, 8, &sync), DSM_OK);
    CHECK_EQUAL(sync.index, i);
    for (uint32_t byte = 0; byte < 8; byte++) CHECK_EQUAL(sync.heap[byte], 0);
    sync.heap[0] = 1; /* shares of the heap do not overlap */
  }
  CHECK_EQUAL(open_numbered(&world.owner, 5, 8, &sync), DSM_OK);
  CHECK_EQUAL(sync.index, 5);
  sync.record->heap_offset ^= 1ull << 40;
  CHECK_EQUAL(open_numbered(&world.owner, 5, 8, &sync), DSM_CORRUPT);
  CHECK_EQUAL(open_numbered(&world.owner, 4, 8, &sync), DSM_OK);
  end();
}

static dsm_status open_queue(fixture *by, const char *name, uint64_t maxsize, dsm_sync *out) {
  dsm_sync_request request = {.kind = DSM_SYNC_QUEUE, .name = name, .settings = {maxsize}};
  request.name_bytes = (uint32_t)strlen(name);
  return dsm_sync_open(&by->call, &request, out);
}

static void take_name(void *context) {
  dsm_sync sync;
  open_queue(&world.victim, context, 7, &sync);
}

static void give_name_back(void *context) {
  dsm_sync_delete(&world.victim.call, context);
}

/* After any kill during naming or deleting, each name leads to one intact record, and an item is
 * found under the name that it was put with. */
static bool try_naming(void *context, unsigned at) {
  bool deletes = *(bool *)context, more;
  dsm_sync retained, unused, found, other;
  dsm_sync_item item;
  dsm_sim_process_run(world.owner_pid);
  CHECK_EQUAL(open_queue(&world.owner, "kept", 0, &retained), DSM_OK);
  CHECK_EQUAL(dsm_sync_queue_put(&world.owner.call, &retained, 6, "k", 1, &more), DSM_OK);
  CHECK_EQUAL(open_queue(&world.owner, "unused", 0, &unused), DSM_OK);
  dsm_sync_close(world.owner.call.space, retained.index);
  if (!deletes) dsm_sync_close(world.owner.call.space, unused.index);
  dsm_sim_process_run(world.victim_pid);
  char name[] = "new";
  bool left = deletes ? crash_jump(at, give_name_back, &unused) : crash_jump(at, take_name, name);
  snprintf(fixture_scenario, sizeof fixture_scenario, "naming, point %u %s", at,
           crash_point_name());
  dsm_sim_process_kill(world.victim_pid);
  dsm_sim_process_run(world.first_pid);
  fixture_retire_dead(&world.first);
  CHECK_EQUAL(open_queue(&world.first, "new", 9, &found), DSM_OK);
  CHECK_EQUAL(found.settings[0], 9); /* unused, so it is recreated with the requested settings */
  CHECK_EQUAL(open_queue(&world.first, "unused", 0, &other), DSM_OK);
  CHECK(other.index != found.index);
  CHECK_EQUAL(dsm_sync_queue_put(&world.first.call, &found, 6, "x", 1, &more), DSM_OK);
  CHECK_EQUAL(dsm_sync_queue_get(&world.first.call, &other, &item), DSM_RETRY);
  CHECK_EQUAL(open_queue(&world.first, "kept", 0, &other), DSM_OK);
  CHECK_EQUAL(other.index, retained.index);
  CHECK_EQUAL(dsm_sync_queue_get(&world.first.call, &other, &item), DSM_OK);
  CHECK_EQUAL(item.bytes[0], 'k');
  uint32_t count;
  CHECK_EQUAL(dsm_sync_count(&world.first.call, &count), DSM_OK);
  CHECK(count <= 4);
  return left;
}

static void test_naming(void) {
  for (int deletes = 0; deletes < 2; deletes++) {
    bool how = deletes;
    begin(13);
    CHECK(crash_each(1, 1, try_naming, &how) > 2);
    end();
  }
}

#define LARGE_BYTES (300u * DSM_PAGE_BYTES)

static void release_and_reuse(void *context) {
  dsm_sync sync;
  (void)context;
  dsm_sync_release_all_deleted(&world.victim.call);
  open_numbered(&world.victim, 3, LARGE_BYTES, &sync);
}

static void delete_and_close(fixture *by, const dsm_sync *sync) {
  CHECK_EQUAL(dsm_sync_delete(&by->call, sync), DSM_OK);
  dsm_sync_close(by->call.space, sync->index);
}

/* A kill while deleted objects are freed and their records are reused loses no memory, leaves no
 * old bytes for the next object, and does not touch a neighbor. */
static bool try_releasing(void *context, unsigned at) {
  dsm_sync retained, array, queue, next;
  bool more;
  (void)context;
  fixture *by = &world.owner;
  dsm_sim_process_run(world.owner_pid);
  CHECK_EQUAL(open_numbered(by, 1, 8, &retained), DSM_OK);
  retained.heap[0] = 7;
  CHECK_EQUAL(open_queue(by, "deleted", 0, &queue), DSM_OK);
  CHECK_EQUAL(dsm_sync_queue_put(&by->call, &queue, 6, "k", 1, &more), DSM_OK);
  uint64_t before = dsm_sim_backed_bytes() - DSM_SYNC_BLOCK_BYTES;
  for (int i = 0; i < 200; i++)
    CHECK_EQUAL(dsm_sync_queue_put(&by->call, &queue, 6, "k", 1, &more), DSM_OK);
  CHECK_EQUAL(open_numbered(by, 2, LARGE_BYTES, &array), DSM_OK);
  memset(array.heap, 1, LARGE_BYTES);
  delete_and_close(by, &queue);
  delete_and_close(by, &array);
  dsm_sim_process_run(world.victim_pid);
  bool left = crash_jump(at, release_and_reuse, NULL);
  snprintf(fixture_scenario, sizeof fixture_scenario, "releasing, point %u %s", at,
           crash_point_name());
  dsm_sim_process_kill(world.victim_pid);
  dsm_sim_process_run(world.first_pid);
  by = &world.first;
  fixture_retire_dead(by);
  CHECK_EQUAL(open_numbered(by, 3, LARGE_BYTES, &next), DSM_OK);
  CHECK(!memchr(next.heap, 1, LARGE_BYTES));
  delete_and_close(by, &next);
  dsm_sync_release_deleted(&by->call, next.index);
  CHECK(dsm_sim_backed_bytes() <= before + DSM_PAGE_BYTES); /* the scan backs one page of words */
  CHECK_EQUAL(retained.heap[0], 7);
  return left;
}

static void test_releasing(void) {
  begin(14);
  CHECK(crash_each(1, 1, try_releasing, NULL) > 8);
  end();
}

/* A process that has only borrowed a record cannot lock the object that replaced it. */
static void test_borrowed_record_is_reused(void) {
  dsm_sync queue, borrowed, array;
  begin(15);
  fixture *by = &world.owner;
  dsm_sim_process_run(world.owner_pid);
  CHECK_EQUAL(open_queue(by, "deleted", 0, &queue), DSM_OK);
  CHECK_EQUAL(dsm_sync_at(&by->call, queue.index, &borrowed), DSM_OK);
  delete_and_close(by, &queue);
  CHECK_EQUAL(open_numbered(by, 1, 8, &array), DSM_OK);
  CHECK_EQUAL(array.index, queue.index);
  CHECK_EQUAL(dsm_sync_take(&by->call, &borrowed), DSM_NOT_FOUND);
  end();
}

/* Flips one bit at a time in every word of a queue. Each flip is reported or has no effect. */
static void test_corruption(void) {
  begin(10);
  dsm_sim_process_run(world.owner_pid);
  fixture *by = &world.owner;
  dsm_sync sync = sync_scenario_open(&making, by);
  dsm_sync_item item;
  bool more;
  for (int i = 0; i < 3; i++)
    CHECK_EQUAL(dsm_sync_queue_put(&by->call, &sync, 6, "abcdefgh", 8, &more), DSM_OK);
  CHECK_EQUAL(dsm_sync_queue_get(&by->call, &sync, &item), DSM_OK);
  dsm_sim_snapshot *snapshot = dsm_sim_snapshot_take();
  uint32_t offsets[] = {256, 264, 272, 280, 320, 0, 0, 0};
  uint8_t *places[8];
  for (int i = 0; i < 5; i++) places[i] = (uint8_t *)sync.record + offsets[i];
  for (int i = 5; i < 8; i++) /* of the second item */
    places[i] = dsm_sync_block(by->call.space, 1) + 256 + (uint64_t)(i - 5) * 8;
  for (int i = 0; i < 8; i++)
    for (int bit = 0; bit < 64; bit++) {
      dsm_sim_snapshot_restore(snapshot);
      places[i][bit / 8] ^= (uint8_t)(1 << bit % 8);
      dsm_status status = dsm_sync_queue_get(&by->call, &sync, &item);
      bool right = item.length == 8 && memcmp(item.bytes, "abcdefgh", 8) == 0;
      CHECK(status == DSM_CORRUPT || (status == DSM_OK && right));
      /* A corrupt item that the get skipped or reported must not block the repair. */
      if (i >= 5 && status == DSM_CORRUPT)
        CHECK_EQUAL(dsm_sync_queue_get(&by->call, &sync, &item), DSM_OK);
    }
  dsm_sim_snapshot_restore(snapshot);
  dsm_sim_snapshot_free(snapshot);
  end();
}

/* A later process in the slot of a dead one inherits nothing, and loses nothing when the dead one
 * is reaped late. */
static void test_slots_reused(void) {
  begin(11);
  current_scenario = &sync_scenarios[0];
  dsm_sim_process_run(world.owner_pid);
  world.sync = sync_scenario_open(current_scenario, &world.owner);
  dsm_sim_process_run(world.victim_pid);
  uint32_t slot = world.victim.cluster->space.participant;
  uint32_t before =
      dsm_load_relaxed_u32(&dsm_space_participant(world.victim.call.space, slot)->incarnation);
  current_scenario->act(&world);
  dsm_sim_process_kill(world.victim_pid);
  dsm_sim_process_run(world.first_pid);
  fixture_retire_dead(&world.first);
  uint32_t pid;
  fixture successor = crash_attach(CLUSTER, &pid);
  CHECK_EQUAL(successor.cluster->space.participant, slot);
  bool died;
  uint32_t died_pid;
  CHECK_EQUAL(dsm_sync_lock_release(&successor.call, &world.sync, 7), DSM_NOT_OWNER);
  CHECK_EQUAL(dsm_sync_lock_try(&successor.call, &world.sync, 7, &died, &died_pid), DSM_OK);
  CHECK(died);
  dsm_sim_process_run(world.first_pid);
  CHECK_EQUAL(dsm_sync_reap_all(&world.first.call, slot, before, true), DSM_OK);
  CHECK_EQUAL(dsm_sync_lock_try(&world.first.call, &world.sync, 7, &died, &died_pid), DSM_RETRY);
  /* A process that leaves normally holds nothing afterward. */
  dsm_sim_process_run(pid);
  fixture_close(&successor, false);
  dsm_sim_process_run(world.first_pid);
  CHECK_EQUAL(dsm_sync_lock_try(&world.first.call, &world.sync, 7, &died, &died_pid), DSM_OK);
  end();
}

/* A process stopped inside a record blocks only that record. Errors name it, and it is not declared
 * dead. */
static void test_stopped_inside(void) {
  begin(12);
  current_scenario = &sync_scenarios[2];
  dsm_sim_process_run(world.owner_pid);
  world.sync = sync_scenario_open(current_scenario, &world.owner);
  dsm_sim_process_run(world.victim_pid);
  CHECK_EQUAL(dsm_sync_take(&world.victim.call, &world.sync), DSM_OK);
  dsm_sim_process_freeze(world.victim_pid, true);
  dsm_sim_process_run(world.first_pid);
  uint32_t left;
  world.first.call.wait_ms = 50;
  CHECK_EQUAL(dsm_sync_semaphore_try(&world.first.call, &world.sync, &left), DSM_LOCK_TIMEOUT);
  CHECK_EQUAL(world.first.call.fault.process.pid, world.victim_pid);
  dsm_sim_process_kill(world.victim_pid);
  CHECK_EQUAL(dsm_sync_semaphore_try(&world.first.call, &world.sync, &left), DSM_OK);
  end();
}

static void test_counter(void) {
  begin(13);
  dsm_sync sync;
  int64_t result;
  dsm_sim_process_run(world.owner_pid);
  CHECK_EQUAL(open_numbered(&world.owner, 1, 0, &sync), DSM_OK);
  CHECK_EQUAL(dsm_sync_counter_add(&world.owner.call, &sync, INT64_MAX, &result), DSM_OK);
  CHECK_EQUAL(dsm_sync_counter_add(&world.owner.call, &sync, 1, &result), DSM_OVERFLOW);
  CHECK_EQUAL(dsm_sync_counter_read(&sync), INT64_MAX);
  CHECK_EQUAL(dsm_sync_counter_exchange(&sync, INT64_MIN), INT64_MAX);
  CHECK_EQUAL(dsm_sync_counter_add(&world.owner.call, &sync, -1, &result), DSM_OVERFLOW);
  end();
}

/* The dead one may have written an entry of the node table without raising its epoch. */
static void test_naming_after_a_death(void) {
  begin(14);
  dsm_sync sync;
  const dsm_atomic_u64 *epoch = &dsm_space_control(world.owner.call.space)->epoch;
  dsm_sim_process_run(world.victim_pid);
  CHECK_EQUAL(dsm_registry_take(&world.victim.call), DSM_OK);
  dsm_sim_process_kill(world.victim_pid);
  dsm_sim_process_run(world.owner_pid);
  uint64_t before = dsm_load_relaxed_u64(epoch);
  CHECK_EQUAL(open_numbered(&world.owner, 1, 0, &sync), DSM_OK);
  CHECK_EQUAL(dsm_load_relaxed_u64(epoch), before + 1);
  end();
}

int main(void) {
  sync_scenario_run_as = dsm_sim_process_run;
  for (unsigned i = 0; i < sync_scenario_count; i++)
    for (int registry = 0; registry < 2; registry++) {
      current_scenario = &sync_scenarios[i];
      by_registry = registry;
      try_scenario();
    }
  test_creator_is_killed();
  test_many_names();
  test_naming();
  test_releasing();
  test_borrowed_record_is_reused();
  test_corruption();
  test_slots_reused();
  test_stopped_inside();
  test_counter();
  test_naming_after_a_death();
  CHECK(deaths > 100);
  CHECK(second_deaths > 300);
  printf("%u deaths, %u second deaths\n", deaths, second_deaths);
  return check_result("sim_sync");
}
