/* Tests when an arena's memory returns to the kernel, on a virtual clock. Then kills a process at
 * every crash point of growth, deferred releases, recycling, a streamed put and decay, beside a
 * view. */
#include <string.h>

#include "../../csrc/base/crash.h"
#include "../../csrc/mem/run.h"
#include "../../csrc/object/decay.h"
#include "os_sim.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"

#define CLUSTER "ctest-decay"
#define KIB 1024ull
#define MIB (KIB * KIB)

enum { KEPT, VIEWED, LARGE, FIRST_SMALL = 100 };

static fixture start(uint32_t nodes, uint32_t stripes, uint64_t node_bytes) {
  dsm_sim_start(3);
  return fixture_create(&(fixture_shape){CLUSTER, nodes, nodes, stripes, node_bytes});
}

static void stop(fixture *self) {
  fixture_check_clean(self);
  fixture_close(self, true);
  dsm_sim_stop();
}

static void pass_periods(fixture *by, unsigned count) {
  for (; count; count--) {
    dsm_sim_clock_advance(DSM_DECAY_PERIOD_MS * 1000000ull);
    while (dsm_decay_step(by->call.space)) continue;
  }
}

static void put(fixture *by, uint64_t number, uint64_t bytes) {
  fixture_require(fixture_put(by, number, number + 1, bytes) == DSM_OK, "a put works");
}

static void erase(fixture *by, uint64_t number) {
  fixture_require(fixture_delete(by, number) == DSM_OK, "a delete works");
}

/* Deletes while another process holds the first arena, so that the release is deferred. */
static void erase_beside_busy_arena(fixture *by, uint64_t number) {
  uint32_t own = dsm_sim_process_pid(), pid;
  fixture holder = crash_attach(CLUSTER, &pid);
  CHECK_EQUAL(dsm__arena_lock(&holder.call, 0), DSM_OK);
  dsm_sim_process_run(own);
  erase(by, number);
  dsm_sim_process_run(pid);
  dsm__arena_unlock(&holder.call, 0);
  fixture_close(&holder, false);
  dsm_sim_process_run(own);
}

static void test_only_reused_memory_stays(void) {
  fixture self = start(1, 4, 64 * MIB);
  uint64_t empty = dsm_sim_backed_bytes();
  put(&self, LARGE, 30 * MIB);
  erase(&self, LARGE);
  uint64_t calls = dsm_sim_back_calls();
  for (unsigned round = 0; round < 8; round++) {
    put(&self, KEPT, 3 * MIB);
    if (round) pass_periods(&self, 1);
  }
  CHECK_EQUAL(dsm_sim_back_calls(), calls);
  CHECK(dsm_sim_backed_bytes() - empty < 8 * MIB);
  erase(&self, KEPT);
  pass_periods(&self, 2);
  CHECK(dsm_sim_backed_bytes() - empty < MIB);
  stop(&self);
}

static void test_idle_fragments_do_not_displace_a_reused_run(void) {
  fixture self = start(1, 4, 64 * MIB);
  for (uint64_t i = 0; i < 400; i++) put(&self, FIRST_SMALL + i, 10 * KIB);
  for (uint64_t i = 0; i < 400; i += 2) erase(&self, FIRST_SMALL + i);
  uint64_t calls = 0;
  for (unsigned round = 0; round < 6; round++) {
    put(&self, KEPT, 3 * MIB);
    if (round == 1) calls = dsm_sim_back_calls();
    pass_periods(&self, 1);
  }
  CHECK_EQUAL(dsm_sim_back_calls(), calls);
  stop(&self);
}

static void test_tables_shrink_around_the_remaining_keys(void) {
  fixture self = start(1, 16, 64 * MIB);
  for (uint64_t i = 0; i < 30000; i++) put(&self, i, 16);
  for (uint64_t i = 100; i < 30000; i++) erase(&self, i);
  CHECK(fixture_used_pages(&self) > 256);
  pass_periods(&self, 2);
  CHECK(fixture_used_pages(&self) < 64);
  for (uint64_t i = 0; i < 100; i++) CHECK_EQUAL(fixture_get(&self, i).seed, i + 1);
  stop(&self);
}

static void test_deferred_releases_precede_growth(void) {
  fixture self = start(1, 64, 64 * MIB);
  put(&self, 0, 3 * MIB);
  uint64_t backed = dsm_sim_backed_bytes();
  for (uint64_t i = 0; i < 4; i++) {
    erase_beside_busy_arena(&self, i);
    CHECK(fixture_used_pages(&self) > 3 * KIB);
    put(&self, i + 1, 3 * MIB);
  }
  CHECK_EQUAL(dsm_sim_backed_bytes(), backed);
  stop(&self);
}

static fixture peer;
static uint32_t main_pid, peer_pid;

static fixture start_with_peer(uint32_t stripes, uint64_t node_bytes) {
  fixture self = start(1, stripes, node_bytes);
  main_pid = dsm_sim_process_pid();
  peer = crash_attach(CLUSTER, &peer_pid);
  dsm_sim_process_run(main_pid);
  return self;
}

static void stop_with_peer(fixture *self) {
  dsm_sim_process_run(peer_pid);
  fixture_close(&peer, false);
  dsm_sim_process_run(main_pid);
  stop(self);
}

static void put_as_peer(uint64_t number, uint64_t bytes) {
  dsm_sim_process_run(peer_pid);
  put(&peer, number, bytes);
  dsm_sim_process_run(main_pid);
}

static void test_memory_stays_while_a_reader_is_paused(void) {
  fixture self = start_with_peer(4, 64 * MIB);
  put(&self, LARGE, 9 * MIB);
  erase(&self, LARGE);
  uint64_t backed = dsm_sim_backed_bytes();
  dsm_sim_process_freeze(peer_pid, true);
  pass_periods(&self, 3);
  CHECK_EQUAL(dsm_sim_backed_bytes(), backed);
  dsm_sim_process_freeze(peer_pid, false);
  pass_periods(&self, 1);
  CHECK(dsm_sim_backed_bytes() < backed - 8 * MIB);
  stop_with_peer(&self);
}

static void pause_peer_beside_piece(const char *point) {
  if (strcmp(point, "return.withheld") == 0) dsm_sim_process_freeze(peer_pid, true);
}

/* In the second round, the pieces have unbacked neighbors. */
static void test_memory_stays_if_a_reader_pauses_during_the_step(void) {
  fixture self = start_with_peer(4, 64 * MIB);
  for (uint64_t i = 0; i < 40; i++) put(&self, i, 301 * KIB);
  for (uint64_t round = 0; round < 2; round++) {
    for (uint64_t i = round; i < 40; i += 2) erase(&self, i);
    uint64_t backed = dsm_sim_backed_bytes();
    dsm_crash_hook = pause_peer_beside_piece;
    pass_periods(&self, 2);
    dsm_crash_hook = NULL;
    CHECK_EQUAL(dsm_sim_backed_bytes(), backed);
    fixture_check_clean(&self);
    dsm_sim_process_freeze(peer_pid, false);
    pass_periods(&self, 1);
    CHECK(dsm_sim_backed_bytes() < backed - 5 * MIB);
  }
  stop_with_peer(&self);
}

static void test_clients_leave_the_work_to_a_responsive_node(void) {
  fixture self = start(1, 4, 4 * MIB);
  uint32_t own = dsm_sim_process_pid();
  dsm_cluster *node;
  dsm_fault fault;
  dsm_sim_clock_advance(DSM_DECAY_PERIOD_MS * 1000000ull);
  dsm_sim_process_run(dsm_sim_process_new());
  CHECK_EQUAL(dsm_cluster_attach(CLUSTER, 0, &node, &fault), DSM_OK);
  CHECK(dsm_decay_due(&node->space) && !dsm_decay_due(self.call.space));
  dsm_sim_clock_advance(DSM_DECAY_PERIOD_MS * 1000000ull);
  CHECK(dsm_decay_due(self.call.space));
  dsm_cluster_leave(node);
  dsm_sim_process_run(own);
  stop(&self);
}

static void put_beside_piece(const char *point) {
  if (strcmp(point, "return.withheld") != 0) return;
  dsm_crash_hook = NULL;
  for (uint64_t i = 0; i < 12; i++) put_as_peer(FIRST_SMALL + i, MIB);
}

static void test_writers_continue_while_memory_returns(void) {
  fixture self = start_with_peer(4, 64 * MIB);
  put(&self, LARGE, 9 * MIB);
  erase(&self, LARGE);
  dsm_crash_hook = put_beside_piece;
  pass_periods(&self, 2);
  for (uint64_t i = FIRST_SMALL; i < FIRST_SMALL + 12; i++)
    CHECK_EQUAL(fixture_get(&self, i).seed, i + 1);
  CHECK_EQUAL(fixture_limbo_pages(&self), 0);
  stop_with_peer(&self);
}

static void test_overwrites_recycle_only_unpinned_runs(void) {
  fixture self = start_with_peer(4, 4 * MIB);
  put_as_peer(KEPT, 8 * KIB);
  uint64_t used = fixture_used_pages(&self), seed;
  put(&self, KEPT, 8 * KIB);
  CHECK_EQUAL(dsm__arena_lock(&self.call, 0), DSM_OK);
  for (unsigned i = 0; i < 3; i++) put_as_peer(KEPT, 8 * KIB);
  dsm__arena_unlock(&self.call, 0);
  pass_periods(&self, 2);
  CHECK_EQUAL(fixture_used_pages(&self), used);
  put_as_peer(KEPT, 8 * KIB);
  fixture_key key;
  dsm_read view;
  fixture_key_make(&self, &key, KEPT);
  CHECK_EQUAL(dsm_read_begin(&self.call, &key.key, &view), DSM_OK);
  CHECK_EQUAL(dsm_read_pin(&self.call, &view), DSM_OK);
  for (unsigned i = 0; i < 3; i++) CHECK_EQUAL(fixture_put(&self, KEPT, 99, 8 * KIB), DSM_OK);
  CHECK(pattern_holds(dsm_read_value(self.call.space, &view), 8 * KIB, &seed) && seed == KEPT + 1);
  stop_with_peer(&self);
}

static void test_recycled_runs_do_not_fill_the_store(void) {
  fixture self = start_with_peer(256, 4 * MIB);
  uint64_t count = 0;
  while (fixture_put(&self, count, 1, 30 * KIB) == DSM_OK) count++;
  for (unsigned i = 0; i < 3; i++) erase(&self, --count);
  for (uint64_t i = 0; i + 1 < count; i += 2) {
    if (i % 16 == 0) pass_periods(&self, 1);
    put_as_peer(i, 30 * KIB);
    put(&self, i + 1, 30 * KIB);
  }
  stop_with_peer(&self);
}

/* ---- kills ---- */

enum { VIEW_BYTES = 40 * KIB, STREAM_BYTES = 30000, PART_BYTES = 10000 };

static void decay(crash_scenario *scenario, fixture *by) {
  (void)scenario;
  pass_periods(by, 2);
}

static void grow_by_chunk(crash_scenario *scenario, fixture *by) {
  (void)scenario;
  put(by, LARGE + 1, 3 * MIB / 2);
}

static void recycle(crash_scenario *scenario, fixture *by) {
  (void)scenario;
  put(by, LARGE + 1, 8 * KIB);
  for (unsigned node = 0; node < 2; node++) /* as if the owner had allocated meanwhile */
    dsm_store_relaxed_u32(&dsm_space_node_lock(by->call.space, node)->owner, 1);
  for (unsigned i = 0; i < 2; i++) put(by, LARGE + 1, 8 * KIB);
}

static bool next_part(void *context, dsm_part *out) {
  const uint8_t **cursor = context;
  *out = (dsm_part){*cursor, PART_BYTES};
  *cursor += PART_BYTES;
  return true;
}

static void stream(crash_scenario *scenario, fixture *by) {
  static uint8_t bytes[STREAM_BYTES];
  const uint8_t *cursor = bytes;
  dsm_value value = {.codec = DSM_CODEC_BYTES, .length = sizeof bytes};
  fixture_key key;
  bool stored;
  (void)scenario;
  pattern_fill(bytes, sizeof bytes, LARGE + 2);
  fixture_key_make(by, &key, LARGE + 1);
  CHECK_EQUAL(dsm_put_restored(&by->call, &key.key, &value, &(dsm_value_source){next_part, &cursor},
                               1, 2, &stored),
              DSM_OK);
  CHECK(stored);
}

static void verify(crash_scenario *scenario, fixture *by, bool rescued) {
  uint64_t seed;
  (void)rescued;
  fixture_require(fixture_get(by, KEPT).seed == KEPT + 1, "a reader needs no recovery");
  fixture_retire_dead(by);
  fixture_check_replicas(by, LARGE + 1);
  if (fixture_get(by, LARGE + 1).kind != ITEM_ABSENT) erase(by, LARGE + 1);
  pass_periods(by, 2);
  for (unsigned node = 0; node < 2; node++) {
    dsm_arena_usage usage;
    CHECK_EQUAL(dsm_arena_usage_read(&by->call, node, &usage), DSM_OK);
    fixture_require(usage.total_pages - usage.unbacked_pages < 450, "the memory is returned");
  }
  put(by, LARGE, 400 * KIB); /* faults if a free page has no memory */
  fixture_require(pattern_holds(scenario->context, VIEW_BYTES, &seed) && seed == VIEWED + 1,
                  "the view is unchanged");
  fixture_check_clean(by);
}

static void kill_during(const char *name, void (*act)(crash_scenario *, fixture *)) {
  fixture owner = start(2, 4, 4 * MIB);
  fixture_key key;
  dsm_read view;
  put(&owner, KEPT, 16);
  for (uint64_t i = 0; i < 400; i++) put(&owner, FIRST_SMALL + i, 16);
  put(&owner, LARGE, 600 * KIB);
  put(&owner, VIEWED, VIEW_BYTES);
  fixture_key_make(&owner, &key, VIEWED);
  CHECK_EQUAL(dsm_read_begin(&owner.call, &key.key, &view), DSM_OK);
  CHECK_EQUAL(dsm_read_pin(&owner.call, &view), DSM_OK);
  erase(&owner, VIEWED);
  for (uint64_t i = 0; i < 400; i++) erase(&owner, FIRST_SMALL + i);
  erase_beside_busy_arena(&owner, LARGE);
  crash_scenario scenario = {.cluster = CLUSTER,
                             .name = name,
                             .replicas = 2,
                             .context = (void *)dsm_read_value(owner.call.space, &view),
                             .stride = rounds_thinning(),
                             .second_stride = 17,
                             .second_every = rounds_all() ? 3 : 0,
                             .act = act,
                             .recover = decay,
                             .verify_outcome = verify};
  crash_scenario_describe(&scenario, owner);
  dsm_sim_stop();
}

int main(void) {
  test_only_reused_memory_stays();
  test_idle_fragments_do_not_displace_a_reused_run();
  test_tables_shrink_around_the_remaining_keys();
  test_deferred_releases_precede_growth();
  test_memory_stays_while_a_reader_is_paused();
  test_memory_stays_if_a_reader_pauses_during_the_step();
  test_clients_leave_the_work_to_a_responsive_node();
  test_writers_continue_while_memory_returns();
  test_overwrites_recycle_only_unpinned_runs();
  test_recycled_runs_do_not_fill_the_store();
  kill_during("recycling", recycle);
  kill_during("decay", decay);
  kill_during("growth", grow_by_chunk);
  kill_during("streamed put", stream);
  CHECK(crash_deaths > 400 / rounds_thinning());
  printf("%u deaths\n", crash_deaths);
  return check_result("sim_decay_crash");
}
