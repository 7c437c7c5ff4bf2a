/* Tests queues in the simulated system: without memory, after a death with many items, and with a
 * stopped process. test_sim_sync.c covers kills at every crash point. */
#include <string.h>
#include <time.h>

#include "../../csrc/mem/lock.h"
#include "../../csrc/sync/sync_queue_ranked.h"
#include "../../csrc/sync/sync_valid.h"
#include "check_main.h"
#include "crash_hook.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"
#include "os_sim.h"
#include "sync_scenario.h"

#define CLUSTER "ctest-queue"

static fixture owner, victim, first;
static uint32_t owner_pid, victim_pid, first_pid;

static void begin_with_pages(uint64_t seed, uint64_t page_bytes) {
  fixture_shape shape = {CLUSTER, 1, 1, 1, 4ull << 20};
  dsm_sim_start(seed);
  dsm_sim_page_bytes_set(page_bytes);
  owner_pid = dsm_sim_process_pid();
  owner = fixture_create(&shape);
  victim = crash_attach(CLUSTER, &victim_pid);
  first = crash_attach(CLUSTER, &first_pid);
}

static void begin(uint64_t seed) {
  begin_with_pages(seed, DSM_PAGE_BYTES);
}

static void end(void) {
  dsm_sim_process_run(owner_pid);
  fixture_close(&owner, true);
  fixture_abandon(&victim);
  fixture_abandon(&first);
  dsm_sim_stop();
}

static const sync_scenario unbounded = {
    .name = "unbounded", .kind = DSM_SYNC_QUEUE, .settings = {0, 1}};

/* Whenever memory runs out, the items already put can be taken and acknowledged. */
static void test_items_survive_a_lack_of_memory(void) {
  for (uint32_t calls = 0; calls < 10; calls++) {
    begin(14);
    dsm_sim_process_run(owner_pid);
    fixture *by = &owner;
    dsm_sync sync = sync_scenario_open(&unbounded, by);
    dsm_sync_item item;
    bool more;
    uint32_t put = 0;
    dsm_status status;
    dsm_sim_refuse_after(calls);
    while ((status = dsm_sync_queue_put(&by->call, &sync, 6, &put, 4, &more)) == DSM_OK) put++;
    CHECK_EQUAL(status, DSM_STORE_FULL);
    CHECK(calls < 6 || put > 64);
    for (uint32_t i = 0; i < put; i++) {
      CHECK_EQUAL(dsm_sync_queue_get(&by->call, &sync, &item), DSM_OK);
      CHECK_EQUAL(memcmp(item.bytes, &i, 4), 0);
      CHECK_EQUAL(dsm_sync_queue_acknowledge(&by->call, &sync, item.claim, item.receipt), DSM_OK);
    }
    CHECK_EQUAL(dsm_sync_queue_get(&by->call, &sync, &item), DSM_RETRY);
    dsm_sim_refuse_after(UINT64_MAX);
    end();
  }
}

static dsm_status put_ranked(fixture *by, const dsm_sync *sync, uint32_t number) {
  bool more;
  dsm_sync_rank rank = {{-(double)number - 1, 0}, 0};
  return dsm_sync_queue_put_ranked(&by->call, sync, 6, &number, 4, &rank, &more);
}

/* The same holds for ranked items, and each of them can also be postponed. */
static void test_ranked_items_survive_a_lack_of_memory(void) {
  for (uint32_t calls = 0; calls < 12; calls++) {
    begin(20);
    dsm_sim_process_run(owner_pid);
    dsm_call *call = &owner.call;
    dsm_sync sync = sync_scenario_open(&unbounded, &owner);
    dsm_sync_item item;
    uint32_t put = 0;
    dsm_status status;
    dsm_sim_refuse_after(calls);
    while ((status = put_ranked(&owner, &sync, put)) == DSM_OK) put++;
    CHECK_EQUAL(status, DSM_STORE_FULL);
    CHECK(calls < 8 || put > DSM__NODES_PER_BLOCK);
    CHECK_EQUAL(dsm_sync_valid(call, &sync), DSM_OK);
    while (put--) {
      CHECK_EQUAL(dsm_sync_queue_get(call, &sync, &item), DSM_OK);
      CHECK_EQUAL(dsm_sync_queue_postpone(call, &sync, item.claim, item.receipt, 0), DSM_OK);
      CHECK_EQUAL(dsm_sync_queue_get(call, &sync, &item), DSM_OK);
      CHECK(memcmp(item.bytes, &put, 4) == 0 && item.times == 2);
      CHECK_EQUAL(dsm_sync_queue_acknowledge(call, &sync, item.claim, item.receipt), DSM_OK);
    }
    CHECK_EQUAL(dsm_sync_queue_get(call, &sync, &item), DSM_RETRY);
    dsm_sim_refuse_after(UINT64_MAX);
    end();
  }
}

/* A ranked item with a flipped bit is reported once, also after its node has moved. */
static void test_corrupted_ranked_item(void) {
  begin(21);
  dsm_sim_process_run(owner_pid);
  dsm_call *call = &owner.call;
  dsm_sync sync = sync_scenario_open(&unbounded, &owner);
  dsm_sync_item item;
  dsm_queue_tree tree;
  const uint32_t numbers[] = {2, 0, 1};
  for (int i = 0; i < 3; i++) CHECK_EQUAL(put_ranked(&owner, &sync, numbers[i]), DSM_OK);
  CHECK_EQUAL(dsm__tree_open(call, &sync, &tree), DSM_OK);
  dsm__tree_node(&tree, dsm__tree_first_due(&tree, DSM_SYNC_NEVER - 1) + 2)->slot.bytes[0] ^= 8;
  CHECK_EQUAL(dsm_sync_valid(call, &sync), DSM_CORRUPT);
  CHECK(dsm_sync_queue_get(call, &sync, &item) == DSM_OK && item.bytes[0] == 2);
  CHECK_EQUAL(dsm_sync_queue_get(call, &sync, &item), DSM_CORRUPT);
  CHECK(dsm_sync_queue_get(call, &sync, &item) == DSM_OK && item.bytes[0] == 0);
  CHECK_EQUAL(dsm_sync_valid(call, &sync), DSM_OK);
  end();
}

/* Takes and acknowledges `count` items, which must be in order. Returns the elapsed time. */
static clock_t take_in_order(fixture *by, const dsm_sync *sync, uint32_t count, uint32_t times) {
  clock_t start = clock();
  for (uint32_t i = 0; i < count; i++) {
    dsm_sync_item item;
    fixture_require(dsm_sync_queue_get(&by->call, sync, &item) == DSM_OK, "there is an item");
    fixture_require(memcmp(item.bytes, &i, 4) == 0 && item.times == times, "and it is the next");
    fixture_require(dsm_sync_queue_acknowledge(&by->call, sync, item.claim, item.receipt) == DSM_OK,
                    "acknowledged");
  }
  return clock() - start;
}

/* A killed consumer's items are redelivered in order, at about the cost of new items. */
static void test_many_are_delivered_again(void) {
  enum { MANY = 30000 };
  begin(15);
  dsm_sim_process_run(victim_pid);
  dsm_sync sync = sync_scenario_open(&unbounded, &victim);
  clock_t fresh = 0;
  for (int again = 0; again < 2; again++) {
    bool more;
    dsm_sim_process_run(victim_pid);
    for (uint32_t i = 0; i < MANY; i++)
      CHECK_EQUAL(dsm_sync_queue_put(&victim.call, &sync, 6, &i, 4, &more), DSM_OK);
    if (!again) fresh = take_in_order(&victim, &sync, MANY, 1);
  }
  for (uint32_t i = 0; i < MANY; i++) {
    dsm_sync_item item;
    dsm_call *call = &victim.call;
    CHECK_EQUAL(dsm_sync_queue_get(call, &sync, &item), DSM_OK);
  }
  dsm_sim_process_kill(victim_pid);
  dsm_sim_process_run(first_pid);
  fixture_retire_dead(&first);
  clock_t again = take_in_order(&first, &sync, MANY, 2);
  CHECK(again < 30 * fresh);
  end();
}

/* A leaving process that holds nothing in a record does not take its lock. */
static void test_a_stopped_process_does_not_block_leaving(void) {
  begin(16);
  bool more;
  dsm_sync_item item;
  dsm_sim_process_run(owner_pid);
  dsm_sync sync = sync_scenario_open(&unbounded, &owner);
  CHECK_EQUAL(dsm_sync_queue_put(&owner.call, &sync, 6, "x", 1, &more), DSM_OK);
  CHECK_EQUAL(dsm_sync_queue_get(&owner.call, &sync, &item), DSM_OK);
  dsm_sim_process_run(victim_pid);
  CHECK_EQUAL(dsm_sync_take(&victim.call, &sync), DSM_OK);
  dsm_sim_process_freeze(victim_pid, true);
  dsm_sim_process_run(first_pid);
  dsm_call *call = &first.call;
  call->wait_ms = 50;
  CHECK_EQUAL(dsm_sync_reap_all(call, call->space->participant, 1, false), DSM_OK);
  uint32_t taker = owner.call.space->participant;
  CHECK_EQUAL(dsm_sync_reap_all(call, taker, 1, true), DSM_LOCK_TIMEOUT);
  dsm_sim_process_freeze(victim_pid, false);
  dsm_sim_process_run(victim_pid);
  dsm_lock_drop(&sync.record->lock);
  end();
}

/* Whichever slot of a long item is corrupted, it is reported once, and the next item follows. */
static void test_corrupted_long_item(void) {
  static const sync_scenario plain = {.name = "plain", .kind = DSM_SYNC_QUEUE, .settings = {2, 0}};
  uint8_t bytes[2 * DSM_SYNC_SLOT_BYTES + 1];
  begin(17);
  dsm_sim_process_run(owner_pid);
  dsm_call *call = &owner.call;
  dsm_sync sync = sync_scenario_open(&plain, &owner);
  for (uint32_t round = 0; round < 90; round++) {
    bool more;
    dsm_sync_item item;
    dsm_sync_queue_counts counts;
    dsm_sync_slot_shm *slot;
    uint32_t block = 0;
    memset(bytes, (int)round, sizeof bytes);
    for (int i = 0; i < 2; i++)
      CHECK_EQUAL(dsm_sync_queue_put(call, &sync, 6, bytes, sizeof bytes, &more), DSM_OK);
    CHECK_EQUAL(dsm_sync_queue_put(call, &sync, 6, bytes, 1, &more), DSM_RETRY);
    CHECK_EQUAL(dsm__queue_following(call, &sync, 6 * round + round % 3, &block, &slot), DSM_OK);
    ((uint8_t *)slot)[round % 2 ? offsetof(dsm_sync_slot_shm, bytes) : 0] ^= 1;
    CHECK_EQUAL(dsm_sync_queue_get(call, &sync, &item), DSM_CORRUPT);
    CHECK_EQUAL(dsm_sync_queue_count(call, &sync, &counts), DSM_OK);
    CHECK_EQUAL(counts.waiting, 1);
    CHECK_EQUAL(dsm_sync_queue_get(call, &sync, &item), DSM_OK);
    CHECK(item.length == sizeof bytes && memcmp(item.bytes, bytes, sizeof bytes) == 0);
  }
  end();
}

static void put_numbers(fixture *by, const dsm_sync *sync, uint32_t from, uint32_t to) {
  bool more;
  for (uint32_t i = from; i < to; i++)
    fixture_require(dsm_sync_queue_put(&by->call, sync, 6, &i, 4, &more) == DSM_OK, "put");
}

/* The two queues grow in turns, so they share kernel pages. */
static void test_emptied_queues_release_their_pages(uint64_t page_bytes) {
  enum { ITEMS = 20000 };
  dsm_sync_request other = {
      .name = "other", .name_bytes = 5, .kind = DSM_SYNC_QUEUE, .settings = {0, 1}};
  begin_with_pages(18, page_bytes);
  dsm_sim_process_run(owner_pid);
  dsm_sync queues[2] = {sync_scenario_open(&unbounded, &owner)};
  CHECK_EQUAL(dsm_sync_open(&owner.call, &other, &queues[1]), DSM_OK);
  uint64_t before = dsm_sim_backed_bytes();
  for (uint32_t i = 0; i < 2 * ITEMS; i++) put_numbers(&owner, &queues[i % 2], i / 2, i / 2 + 1);
  uint64_t grown = dsm_sim_backed_bytes() - before;
  for (int i = 0; i < 2; i++) take_in_order(&owner, &queues[i], ITEMS, 1);
  CHECK(dsm_sim_backed_bytes() - before < grown / 8);
  end();
}

static void take_and_drop_block(void *context) {
  const dsm_sync *sync = context;
  dsm_atomic_u64 *note = &sync->record->far_words[DSM__QUEUE_NOTE];
  uint32_t block, count = 1;
  CHECK_EQUAL(dsm_sync_take(&victim.call, sync), DSM_OK);
  CHECK_EQUAL(dsm_sync_blocks_take(&victim.call, sync, note, &block, &count), DSM_OK);
  dsm_sync_block_drop(victim.call.space, sync, block);
}

static bool kill_while_dropping(void *context, unsigned at) {
  const dsm_sync *sync = context;
  const dsm_space *space = owner.call.space;
  dsm_sim_process_run(victim_pid);
  bool killed = crash_jump(at, take_and_drop_block, context);
  dsm_sim_process_kill(victim_pid);
  dsm_sim_process_run(owner_pid);
  CHECK_EQUAL(dsm_sync_take(&owner.call, sync), DSM_OK);
  const uint64_t *words = (const void *)(space->control.base + space->layout.sync_blocks);
  if (dsm_sim_backed(&space->control, space->layout.sync_blocks))
    for (uint32_t block = 0; block < 8; block++) CHECK_EQUAL(words[block], 0);
  CHECK(!dsm_sim_backed(&space->control, space->layout.sync_block_data));
  return killed;
}

static void test_kill_leaves_no_borrowed_block(void) {
  begin_with_pages(19, DSM_KERNEL_PAGE_BYTES_MAX);
  dsm_sim_process_run(owner_pid);
  dsm_sync sync = sync_scenario_open(&unbounded, &owner);
  CHECK(crash_each(1, 1, kill_while_dropping, &sync) >= 6);
  end();
}

int main(void) {
  for (uint64_t bytes = DSM_PAGE_BYTES; bytes <= DSM_KERNEL_PAGE_BYTES_MAX; bytes *= 4)
    test_emptied_queues_release_their_pages(bytes);
  test_kill_leaves_no_borrowed_block();
  test_items_survive_a_lack_of_memory();
  test_ranked_items_survive_a_lack_of_memory();
  test_corrupted_ranked_item();
  test_corrupted_long_item();
  test_many_are_delivered_again();
  test_a_stopped_process_does_not_block_leaving();
  return check_result("sim_queue");
}
