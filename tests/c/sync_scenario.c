/* The scenarios for synchronization primitives, one per kind and operation. */
#include "sync_scenario.h"

#include <string.h>

#include "../../csrc/sync/sync_barrier.h"
#include "../../csrc/sync/sync_condition.h"
#include "../../csrc/sync/sync_event.h"
#include "../../csrc/sync/sync_lock.h"
#include "../../csrc/sync/sync_queue.h"
#include "../../csrc/sync/sync_limit.h"
#include "../../csrc/sync/sync_semaphore.h"

void (*sync_scenario_run_as)(uint32_t pid);

static void must(bool holds, const char *what) {
  fixture_require(holds, what);
}

static bool is(const char *last, const char *name) {
  return last && strcmp(last, name) == 0;
}

/* ---- lock */

static dsm_status take(sync_world *world, fixture *by, bool *died) {
  uint32_t pid = 0;
  dsm_status status = dsm_sync_lock_try(&by->call, &world->sync, 7, died, &pid);
  if (status == DSM_OK && *died)
    must(pid == world->victim_pid, "the pid of the dead owner is told");
  return status;
}

static void act_take(sync_world *world) {
  bool died;
  must(take(world, &world->victim, &died) == DSM_OK && !died, "a free lock is taken");
}

static void act_take_and_release(sync_world *world) {
  act_take(world);
  must(dsm_sync_lock_release(&world->victim.call, &world->sync, 7) == DSM_OK, "released");
}

static void verify_taken(sync_world *world, fixture *by, const char *last) {
  bool died;
  must(take(world, by, &died) == DSM_OK, "the lock of the dead is taken");
  must(died == !is(last, "sync.lock.released"), "and its death is told");
  must(dsm_sync_lock_release(&by->call, &world->sync, 7) == DSM_OK, "and is given back");
  must(take(world, by, &died) == DSM_OK && !died, "the next owner is told nothing");
}

static void verify_released(sync_world *world, fixture *by, const char *last) {
  bool died;
  must(take(world, by, &died) == DSM_OK, "the lock is taken");
  must(died == is(last, "sync.lock.taken"), "a death is told if it was in between");
}

/* ---- semaphore of 2 */

static void act_acquire(sync_world *world) {
  uint32_t left;
  must(dsm_sync_semaphore_try(&world->victim.call, &world->sync, &left) == DSM_OK, "acquired");
}

static void act_borrow(sync_world *world) {
  uint32_t left;
  must(dsm_sync_semaphore_borrow(&world->victim.call, &world->sync, &left) == DSM_OK, "borrowed");
}

static void act_return(sync_world *world) {
  must(dsm_sync_semaphore_return(&world->victim.call, &world->sync) == DSM_OK, "returned");
}

static void act_release_more(sync_world *world) {
  must(dsm_sync_semaphore_release(&world->victim.call, &world->sync, 3) == DSM_OK, "released");
}

static uint32_t drain(sync_world *world, fixture *by) {
  uint32_t taken = 0, left;
  while (dsm_sync_semaphore_try(&by->call, &world->sync, &left) == DSM_OK) taken++;
  return taken;
}

static void verify_two_permits(sync_world *world, fixture *by, const char *last) {
  (void)last;
  must(drain(world, by) == 2, "the permits of the dead are back");
}

static void verify_released_more(sync_world *world, fixture *by, const char *last) {
  uint32_t permits = drain(world, by);
  bool before = is(last, "lock.taken");
  must(permits == (before ? 2 : 4), "the addition happened as a whole or not at all");
}

static void prepare_signaling(sync_world *world) {
  sync_scenario_run_as(world->victim_pid);
  act_acquire(world);
  act_release_more(world);
}

static void verify_signal_consumed(sync_world *world, fixture *by, const char *last) {
  must(drain(world, by) == (is(last, "lock.taken") ? 4 : 3), "a consumed signal never returns");
}

static void act_exit_normally(sync_world *world) {
  dsm_sync_announce_exit(&world->victim.call);
}

static void verify_exited(sync_world *world, fixture *by, const char *last) {
  bool before = is(last, "lock.taken") || is(last, "sync.semaphore.reaped");
  must(drain(world, by) == (before ? 2 : 1), "the permit is consumed, unless the kill came first");
}

static void act_borrow_and_exit(sync_world *world) {
  act_borrow(world);
  act_exit_normally(world);
}

static void act_lower_limit(sync_world *world) {
  uint64_t previous;
  act_acquire(world);
  must(dsm_sync_limit_set(&world->victim.call, &world->sync, 1, &previous) == DSM_OK, "lowered");
}

static void verify_lowered(sync_world *world, fixture *by, const char *last) {
  (void)last;
  uint64_t limit;
  must(dsm_sync_limit(&by->call, &world->sync, &limit) == DSM_OK, "the limit is valid");
  must(drain(world, by) == limit, "the permits follow the old or the new limit");
}

/* ---- barrier of 2 */

static void prepare_first_arrives(sync_world *world) {
  uint32_t index;
  sync_scenario_run_as(world->owner_pid);
  must(dsm_sync_barrier_arrive(&world->owner.call, &world->sync, false, &index, &world->number) ==
           DSM_RETRY,
       "the first to arrive waits");
}

static void act_arrive(sync_world *world) {
  uint32_t index, generation;
  dsm_status status =
      dsm_sync_barrier_arrive(&world->victim.call, &world->sync, false, &index, &generation);
  must(status == DSM_OK || status == DSM_RETRY, "arrived");
}

static uint32_t arrive_acting(sync_world *world) {
  uint32_t index, generation;
  dsm_call *call = &world->victim.call;
  must(dsm_sync_barrier_arrive(call, &world->sync, true, &index, &generation) == DSM_OK,
       "the last to arrive is to act");
  return generation;
}

static void act_begin(sync_world *world) {
  arrive_acting(world);
}

static void act_begin_and_pass(sync_world *world) {
  uint32_t generation = arrive_acting(world);
  must(dsm_sync_barrier_pass(&world->victim.call, &world->sync, generation) == DSM_OK, "passed");
}

static void verify_ended(sync_world *world, fixture *by, const char *last) {
  dsm_status status = dsm_sync_barrier_poll(&by->call, &world->sync, world->number);
  must(status != DSM_RETRY || is(last, "lock.taken") || is(last, "sync.barrier.acting"),
       "nobody waits for the dead, unless they had not arrived");
}

static void verify_not_passed(sync_world *world, fixture *by, const char *last) {
  dsm_status status = dsm_sync_barrier_poll(&by->call, &world->sync, world->number);
  must(status != DSM_OK, "nobody goes on before the action is done");
  verify_ended(world, by, last);
}

static void verify_passed(sync_world *world, fixture *by, const char *last) {
  dsm_status status = dsm_sync_barrier_poll(&by->call, &world->sync, world->number);
  if (is(last, "lock.taken"))
    must(status == DSM_RETRY, "who never arrived is no party");
  else
    must(status != DSM_RETRY, "nobody waits for the dead");
}

static void verify_broken(sync_world *world, fixture *by, const char *last) {
  uint32_t index;
  dsm_status status =
      dsm_sync_barrier_arrive(&by->call, &world->sync, false, &index, &world->number);
  must(status == (is(last, "lock.taken") ? DSM_RETRY : DSM_BROKEN), "a dead party breaks it");
  must(dsm_sync_barrier_reset(&by->call, &world->sync) == DSM_OK, "reset");
  must(dsm_sync_barrier_arrive(&by->call, &world->sync, false, &index, &world->number) == DSM_RETRY,
       "it is whole again, and the dead are not missed twice");
}

/* ---- condition */

static void prepare_notified(sync_world *world) {
  uint32_t entry;
  sync_scenario_run_as(world->victim_pid);
  must(dsm_sync_condition_enlist(&world->victim.call, &world->sync, &entry) == DSM_OK, "enlisted");
  sync_scenario_run_as(world->owner_pid);
  must(dsm_sync_condition_enlist(&world->owner.call, &world->sync, &world->number) == DSM_OK,
       "enlisted");
  must(dsm_sync_condition_notify(&world->owner.call, &world->sync, 1) == DSM_OK, "notified");
  must(dsm_sync_condition_poll(&world->owner.call, &world->sync, entry) == DSM_OK,
       "the first is notified first");
  must(dsm_sync_condition_poll(&world->owner.call, &world->sync, world->number) == DSM_RETRY,
       "and nobody else");
}

static void act_leave(sync_world *world) {
  must(dsm_sync_condition_leave(&world->victim.call, &world->sync, 0) == DSM_OK, "left, notified");
}

static void verify_passed_on(sync_world *world, fixture *by, const char *last) {
  dsm_status status = dsm_sync_condition_poll(&by->call, &world->sync, world->number);
  must(status == (is(last, "lock.taken") ? DSM_OK : DSM_RETRY),
       "a notification that nobody took goes to the next");
}

static void act_notify(sync_world *world) {
  must(dsm_sync_condition_notify(&world->victim.call, &world->sync, 1) == DSM_OK, "notified");
}

static void prepare_enlisted(sync_world *world) {
  sync_scenario_run_as(world->owner_pid);
  must(dsm_sync_condition_enlist(&world->owner.call, &world->sync, &world->number) == DSM_OK,
       "enlisted");
}

static void verify_notified(sync_world *world, fixture *by, const char *last) {
  dsm_status status = dsm_sync_condition_poll(&by->call, &world->sync, world->number);
  must(status == (is(last, "lock.taken") ? DSM_RETRY : DSM_OK), "notified or not");
  sync_scenario_run_as(world->owner_pid);
  must(dsm_sync_condition_leave(&world->owner.call, &world->sync, world->number) == status,
       "who leaves is told the same");
}

/* ---- event */

static void act_set(sync_world *world) {
  must(dsm_sync_event_change(&world->victim.call, &world->sync, true) == DSM_OK, "set");
}

static void verify_set(sync_world *world, fixture *by, const char *last) {
  uint64_t word;
  (void)last;
  must(dsm_sync_event_read(&by->call, &world->sync, &word) == DSM_OK && word & 1, "it is set");
}

/* ---- queues of 4 with 3 items, numbered from 0 */

static dsm_status put(sync_world *world, fixture *by, uint8_t number) {
  uint8_t bytes[40];
  bool more;
  memset(bytes, number, sizeof bytes);
  return dsm_sync_queue_put(&by->call, &world->sync, 6, bytes, sizeof bytes, &more);
}

static void prepare_items(sync_world *world) {
  sync_scenario_run_as(world->owner_pid);
  for (uint8_t i = 0; i < SCENARIO_ITEMS; i++)
    must(put(world, &world->owner, i) == DSM_OK, "there is room");
}

static dsm_status acknowledge(sync_world *world, fixture *by, const dsm_sync_item *item) {
  return dsm_sync_queue_acknowledge(&by->call, &world->sync, item->claim, item->receipt);
}

/* Advances the queue's head, so that the next items are at the end of a block or beyond it. */
static void advance_head(sync_world *world, uint32_t positions) {
  dsm_sync_item item;
  dsm_call *call = &world->owner.call;
  sync_scenario_run_as(world->owner_pid);
  for (uint32_t i = 0; i < positions; i++) {
    must(put(world, &world->owner, 0) == DSM_OK, "there is room");
    must(dsm_sync_queue_get(call, &world->sync, &item) == DSM_OK, "got");
    if (world->sync.settings[DSM_SYNC_QUEUE_ACKNOWLEDGE])
      must(acknowledge(world, &world->owner, &item) == DSM_OK, "acknowledged");
  }
  prepare_items(world);
}

static void prepare_full_block(sync_world *world) {
  advance_head(world, 64 - SCENARIO_ITEMS);
}

static void prepare_next_block(sync_world *world) {
  advance_head(world, 64);
}

/* Two blocks of claims are in use, by items that the owner has taken. */
static void prepare_full_claims(sync_world *world) {
  sync_scenario_run_as(world->owner_pid);
  for (uint32_t i = 0; i < SCENARIO_CLAIMS; i++) {
    must(put(world, &world->owner, 0) == DSM_OK, "there is room");
    must(dsm_sync_queue_get(&world->owner.call, &world->sync, &world->open_items[i]) == DSM_OK,
         "got");
  }
  prepare_items(world);
}

static void prepare_last_claim(sync_world *world) {
  prepare_full_claims(world);
  for (uint32_t i = 1; i < SCENARIO_CLAIMS; i++)
    must(acknowledge(world, &world->owner, &world->open_items[i]) == DSM_OK, "acknowledged");
}

static void act_close_last(sync_world *world) {
  must(acknowledge(world, &world->victim, &world->open_items[0]) == DSM_OK, "acknowledged");
}

static void act_put(sync_world *world) {
  must(put(world, &world->victim, SCENARIO_ITEMS) == DSM_OK, "put");
}

static void act_get(sync_world *world) {
  dsm_sync_item item;
  must(dsm_sync_queue_get(&world->victim.call, &world->sync, &item) == DSM_OK, "got");
  must(item.bytes[0] == 0, "the first");
}

static void act_get_and_acknowledge(sync_world *world) {
  dsm_sync_item item;
  must(dsm_sync_queue_get(&world->victim.call, &world->sync, &item) == DSM_OK, "got");
  must(acknowledge(world, &world->victim, &item) == DSM_OK, "acknowledged");
}

static void act_get_and_give_back(sync_world *world) {
  dsm_sync_item item;
  must(dsm_sync_queue_get(&world->victim.call, &world->sync, &item) == DSM_OK, "got");
  must(dsm_sync_queue_requeue(&world->victim.call, &world->sync, item.claim, item.receipt) ==
           DSM_OK,
       "given back");
}

/* Takes all items, which must be in order from `first` on. Returns the number after the last. Each
 * item is acknowledged, and a second acknowledgment is refused. */
static uint32_t take_all(sync_world *world, fixture *by, uint32_t first, uint32_t *times) {
  dsm_sync_item item;
  bool acknowledges = world->sync.settings[DSM_SYNC_QUEUE_ACKNOWLEDGE];
  *times = 0;
  for (;; first++) {
    dsm_status status = dsm_sync_queue_get(&by->call, &world->sync, &item);
    if (status == DSM_RETRY) break;
    must(status == DSM_OK && item.length == 40, "an item is whole");
    for (uint32_t i = 0; i < 40; i++) must(item.bytes[i] == first, "items come in order");
    if (*times == 0) *times = item.times;
    must(!item.is_dropped, "an item is delivered");
    must((item.claim != 0) == (acknowledges || item.codec == DSM_SYNC_REFERENCE), "claimed");
    if (!item.claim) continue;
    must(acknowledge(world, by, &item) == DSM_OK, "acknowledged");
    must(acknowledge(world, by, &item) == DSM_NOT_OWNER, "once");
  }
  dsm_sync_queue_counts counts;
  must(dsm_sync_queue_count(&by->call, &world->sync, &counts) == DSM_OK && counts.waiting == 0,
       "the queue is empty");
  if (acknowledges) must(counts.unfinished == 0, "and nothing is open");
  must(counts.claimed == 0, "no claim is left");
  for (uint32_t i = 0; i < 4; i++) must(put(world, by, 0) == DSM_OK, "all its room can be used");
  must(put(world, by, 0) == DSM_RETRY, "and no more");
  return first;
}

/* Items of three slots. The next put, or the next get, crosses into another block. */
#define LONG_BYTES (2 * DSM_SYNC_SLOT_BYTES + 1)

static dsm_status put_long(sync_world *world, fixture *by, uint8_t number) {
  uint8_t bytes[LONG_BYTES];
  bool more;
  memset(bytes, number, sizeof bytes);
  return dsm_sync_queue_put(&by->call, &world->sync, 6, bytes, sizeof bytes, &more);
}

static void prepare_long(sync_world *world, uint32_t passed) {
  dsm_sync_item item;
  dsm_call *call = &world->owner.call;
  sync_scenario_run_as(world->owner_pid);
  for (uint32_t i = 0; i < passed; i++) {
    must(put_long(world, &world->owner, 0) == DSM_OK, "there is room");
    must(dsm_sync_queue_get(call, &world->sync, &item) == DSM_OK, "got");
    must(dsm_sync_queue_done(call, &world->sync) == DSM_OK, "done");
  }
  for (uint8_t i = 0; i < SCENARIO_ITEMS; i++)
    must(put_long(world, &world->owner, i) == DSM_OK, "there is room");
}

static void prepare_long_put(sync_world *world) {
  prepare_long(world, 21 - SCENARIO_ITEMS);
}

static void prepare_long_get(sync_world *world) {
  prepare_long(world, 21);
}

static void act_put_long(sync_world *world) {
  must(put_long(world, &world->victim, SCENARIO_ITEMS) == DSM_OK, "put");
}

/* The queue holds the items from `first` to `end`, counts them exactly, and works on. */
static void expect_long(sync_world *world, fixture *by, uint32_t first, uint32_t end) {
  dsm_sync_item item;
  dsm_sync_queue_counts counts;
  for (uint32_t number = first; number < 60; number++) {
    must(dsm_sync_queue_count(&by->call, &world->sync, &counts) == DSM_OK, "counted");
    must(counts.waiting == end - number && counts.unfinished == end, "counts are of items");
    must(dsm_sync_queue_get(&by->call, &world->sync, &item) == DSM_OK, "got");
    must(item.length == LONG_BYTES, "an item is whole");
    for (uint32_t i = 0; i < LONG_BYTES; i++) must(item.bytes[i] == number, "and in order");
    must(put_long(world, by, (uint8_t)end++) == DSM_OK, "there is room");
  }
}

static bool is_committed(const char *last) {
  return !last || is(last, "sync.queue.committed") || is(last, "sync.queue.appended") ||
         is(last, "lock.drop");
}

static void verify_long_put(sync_world *world, fixture *by, const char *last) {
  expect_long(world, by, 0, SCENARIO_ITEMS + is_committed(last));
}

static void verify_long_got(sync_world *world, fixture *by, const char *last) {
  expect_long(world, by, is_committed(last), SCENARIO_ITEMS);
}

static void verify_put(sync_world *world, fixture *by, const char *last) {
  uint32_t times, end = take_all(world, by, 0, &times);
  bool before = last && !is(last, "lock.drop");
  must(end == SCENARIO_ITEMS + !before, "the item was put, or it was not");
}

static void verify_got(sync_world *world, fixture *by, const char *last) {
  uint32_t times;
  bool before = last && !is(last, "lock.drop");
  must(take_all(world, by, !before, &times) == SCENARIO_ITEMS,
       "one item at most went with the dead");
}

static void verify_delivered_again(sync_world *world, fixture *by, const char *last) {
  uint32_t times;
  bool before = last && !is(last, "sync.queue.taken") && !is(last, "lock.drop");
  must(take_all(world, by, 0, &times) == SCENARIO_ITEMS, "no item is lost");
  must(times == (before ? 1 : 2), "the first one is known to be delivered again");
}

/* "lock.taken" is met twice: before the get and before the acknowledgement; both lose nothing. */
static void verify_acknowledged(sync_world *world, fixture *by, const char *last) {
  uint32_t times;
  dsm_sync_queue_counts counts;
  must(dsm_sync_queue_count(&by->call, &world->sync, &counts) == DSM_OK, "counted");
  bool gone = counts.waiting == SCENARIO_ITEMS - 1;
  if (!last || is(last, "sync.queue.completed")) must(gone, "what was acknowledged is done");
  if (is(last, "lock.taken") || is(last, "sync.queue.taken")) must(!gone, "what was not, is not");
  must(take_all(world, by, gone, &times) == SCENARIO_ITEMS, "no other item is lost");
}

static void verify_all_there(sync_world *world, fixture *by, const char *last) {
  uint32_t times;
  (void)last;
  must(take_all(world, by, 0, &times) == SCENARIO_ITEMS, "no item is lost");
}

static void verify_open_claims(sync_world *world, fixture *by, const char *last) {
  for (uint32_t i = 0; i < SCENARIO_CLAIMS; i++)
    acknowledge(world, by, &world->open_items[i]); /* or it was */
  verify_all_there(world, by, last);
}

/* ---- references, which are items of 40 bytes here */

static dsm_status reserve(sync_world *world, fixture *by, uint8_t number, dsm_sync_item *out) {
  uint8_t bytes[40];
  memset(bytes, number, sizeof bytes);
  return dsm_sync_queue_reserve(&by->call, &world->sync, bytes, sizeof bytes, out);
}

static void put_reference(sync_world *world, fixture *by, uint8_t number) {
  dsm_sync_item reservation;
  must(reserve(world, by, number, &reservation) == DSM_OK && !reservation.is_dropped, "reserved");
  must(dsm_sync_queue_put_reserved(&by->call, &world->sync, &reservation, NULL) == DSM_OK, "put");
}

static void act_reserve(sync_world *world) {
  must(reserve(world, &world->victim, SCENARIO_ITEMS, &world->open_items[0]) == DSM_OK, "reserved");
}

static void prepare_reservation(sync_world *world) {
  prepare_full_block(world);
  sync_scenario_run_as(world->victim_pid);
  act_reserve(world);
  sync_scenario_run_as(world->owner_pid);
  must(put(world, &world->owner, 0) == DSM_RETRY, "a reservation counts toward the bound");
}

static void act_put_reserved(sync_world *world) {
  must(dsm_sync_queue_put_reserved(&world->victim.call, &world->sync, &world->open_items[0],
                                   NULL) == DSM_OK,
       "put");
}

/* The fourth item is delivered if `is_put`, and is returned for deletion if `is_abandoned`. */
static void expect_reference(sync_world *world, fixture *by, bool is_put, bool is_abandoned) {
  dsm_sync_item item;
  dsm_sync_queue_counts counts;
  uint32_t times;
  if (is_abandoned) {
    must(dsm_sync_queue_count(&by->call, &world->sync, &counts) == DSM_OK, "counted");
    must(counts.waiting == SCENARIO_ITEMS && counts.reserved == 0, "its space is free again");
    must(reserve(world, by, 0, &item) == DSM_OK && item.is_dropped, "a producer finds it");
    must(dsm_sync_queue_get(&by->call, &world->sync, &item) == DSM_OK && item.is_dropped,
         "a consumer finds it too");
    must(item.length == 40 && item.bytes[39] == SCENARIO_ITEMS, "it names the object");
    must(acknowledge(world, by, &item) == DSM_OK, "acknowledged");
  }
  must(take_all(world, by, 0, &times) == SCENARIO_ITEMS + is_put, "it is delivered if it was put");
}

static void verify_reserved(sync_world *world, fixture *by, const char *last) {
  expect_reference(world, by, false,
                   !last || is(last, "sync.queue.reserved") || is(last, "lock.drop"));
}

static void verify_reserved_put(sync_world *world, fixture *by, const char *last) {
  bool is_put = !last || is(last, "sync.queue.committed") || is(last, "sync.queue.freed") ||
                is(last, "sync.queue.completed") || is(last, "lock.drop");
  expect_reference(world, by, is_put, !is_put);
}

static void prepare_references(sync_world *world) {
  sync_scenario_run_as(world->owner_pid);
  for (uint8_t i = 0; i < SCENARIO_ITEMS; i++) put_reference(world, &world->owner, i);
}

/* The victim's item waits, or its object is left to the survivor, or it was finished. */
static void verify_reference_got(sync_world *world, fixture *by, const char *last) {
  dsm_sync_item item;
  dsm_sync_queue_counts counts;
  uint32_t times;
  must(dsm_sync_queue_count(&by->call, &world->sync, &counts) == DSM_OK, "counted");
  bool is_taken = counts.waiting < SCENARIO_ITEMS;
  if (is(last, "sync.queue.taken")) must(is_taken && counts.claimed == 1, "its claim stays");
  if (is(last, "sync.queue.marked")) must(!is_taken && counts.claimed == 0, "it was not taken");
  if (counts.claimed) {
    must(dsm_sync_queue_get(&by->call, &world->sync, &item) == DSM_OK && item.is_dropped, "found");
    must(is_taken && item.length == 40 && item.bytes[0] == 0, "it names the object");
    must(acknowledge(world, by, &item) == DSM_OK, "acknowledged");
  }
  must(take_all(world, by, is_taken, &times) == SCENARIO_ITEMS, "no other item is lost");
}

/* ---- shutdown */

static void act_shut_down(sync_world *world) {
  must(dsm_sync_queue_shut_down(&world->victim.call, &world->sync, false) == DSM_OK, "shut down");
}

static void act_shut_down_immediately(sync_world *world) {
  must(dsm_sync_queue_shut_down(&world->victim.call, &world->sync, true) == DSM_OK, "shut down");
}

static void expect_shutdown(sync_world *world, fixture *by, const char *last, bool immediate) {
  dsm_sync_item item;
  dsm_sync_queue_counts counts;
  if (is(last, "lock.taken")) {
    verify_all_there(world, by, last);
    return;
  }
  must(put(world, by, 0) == DSM_SHUT_DOWN, "a put is refused");
  must(dsm_sync_queue_count(&by->call, &world->sync, &counts) == DSM_OK, "counted");
  must(counts.waiting == (immediate ? 0 : SCENARIO_ITEMS) && counts.unfinished == counts.waiting,
       "all items are dropped, or none");
  for (uint8_t i = 0; i < SCENARIO_ITEMS; i++) {
    must(dsm_sync_queue_get(&by->call, &world->sync, &item) == DSM_OK && item.bytes[0] == i, "got");
    must(item.is_dropped == immediate, "a dropped item is marked");
    if (!item.claim) continue;
    dsm_sync_item none;
    if (i + 1 == SCENARIO_ITEMS && !immediate)
      must(dsm_sync_queue_get(&by->call, &world->sync, &none) == DSM_RETRY, "it may still return");
    must(acknowledge(world, by, &item) == DSM_OK, "acknowledged");
  }
  must(dsm_sync_queue_get(&by->call, &world->sync, &item) == DSM_SHUT_DOWN, "no item follows");
}

static void verify_shut_down(sync_world *world, fixture *by, const char *last) {
  expect_shutdown(world, by, last, false);
}

static void verify_dropped(sync_world *world, fixture *by, const char *last) {
  expect_shutdown(world, by, last, true);
}

#define SCENARIO(name, kind, a, b, prepare, act, verify_outcome)                                   \
  { name, DSM_SYNC_##kind, {a, b}, prepare, act, verify_outcome }

const sync_scenario sync_scenarios[] = {
    SCENARIO("lock is taken", LOCK, 0, 0, NULL, act_take, verify_taken),
    SCENARIO("lock is given back", LOCK, 0, 0, NULL, act_take_and_release, verify_released),
    SCENARIO("permit is taken", SEMAPHORE, 2, 0, NULL, act_acquire, verify_two_permits),
    SCENARIO("permits are added", SEMAPHORE, 2, 0, act_acquire, act_release_more,
             verify_released_more),
    SCENARIO("limit is lowered", SEMAPHORE, 2, 0, act_acquire, act_lower_limit, verify_lowered),
    SCENARIO("signal is consumed", SEMAPHORE, 2, 0, prepare_signaling, act_acquire,
             verify_signal_consumed),
    SCENARIO("holder exits", SEMAPHORE, 2, 0, act_acquire, act_exit_normally, verify_exited),
    SCENARIO("borrower exits", SEMAPHORE, 2, 0, NULL, act_borrow_and_exit, verify_two_permits),
    SCENARIO("loan is returned", SEMAPHORE, 2, 0, act_borrow, act_return, verify_two_permits),
    SCENARIO("last party arrives", BARRIER, 2, 0, prepare_first_arrives, act_arrive, verify_passed),
    SCENARIO("last party acts", BARRIER, 2, 0, prepare_first_arrives, act_begin, verify_not_passed),
    SCENARIO("its action is done", BARRIER, 2, 0, prepare_first_arrives, act_begin_and_pass,
             verify_ended),
    SCENARIO("first party arrives", BARRIER, 2, 0, NULL, act_arrive, verify_broken),
    SCENARIO("notified one leaves", CONDITION, 0, 0, prepare_notified, act_leave, verify_passed_on),
    SCENARIO("one is notified", CONDITION, 0, 0, prepare_enlisted, act_notify, verify_notified),
    SCENARIO("event is set", EVENT, 0, 0, NULL, act_set, verify_set),
    SCENARIO("item is put", QUEUE, 4, 0, prepare_items, act_put, verify_put),
    SCENARIO("item is got", QUEUE, 4, 0, prepare_items, act_get, verify_got),
    SCENARIO("item is put, acknowledged queue", QUEUE, 4, 1, prepare_items, act_put, verify_put),
    SCENARIO("item is put into a new block", QUEUE, 4, 0, prepare_full_block, act_put, verify_put),
    SCENARIO("item is got from the next block", QUEUE, 4, 0, prepare_next_block, act_get,
             verify_got),
    SCENARIO("long item is put", QUEUE, 4, 0, prepare_long_put, act_put_long, verify_long_put),
    SCENARIO("long item is got", QUEUE, 4, 0, prepare_long_get, act_get, verify_long_got),
    SCENARIO("item is taken from the next block", QUEUE, 4, 1, prepare_next_block, act_get,
             verify_delivered_again),
    SCENARIO("item is taken", QUEUE, 4, 1, prepare_items, act_get, verify_delivered_again),
    SCENARIO("item is acknowledged", QUEUE, 4, 1, prepare_items, act_get_and_acknowledge,
             verify_acknowledged),
    SCENARIO("item is taken, all claims in use", QUEUE, 4, 1, prepare_full_claims, act_get,
             verify_open_claims),
    SCENARIO("last claim is freed", QUEUE, 4, 1, prepare_last_claim, act_close_last,
             verify_open_claims),
    SCENARIO("item is given back", QUEUE, 4, 1, prepare_items, act_get_and_give_back,
             verify_all_there),
    SCENARIO("space is reserved", QUEUE, 4, 0, prepare_full_block, act_reserve, verify_reserved),
    SCENARIO("reference is put", QUEUE, 4, 0, prepare_reservation, act_put_reserved,
             verify_reserved_put),
    SCENARIO("reference is put, acknowledged queue", QUEUE, 4, 1, prepare_reservation,
             act_put_reserved, verify_reserved_put),
    SCENARIO("reference is got", QUEUE, 4, 0, prepare_references, act_get, verify_reference_got),
    SCENARIO("reference is consumed", QUEUE, 4, 0, prepare_references, act_get_and_acknowledge,
             verify_reference_got),
    SCENARIO("queue is shut down", QUEUE, 4, 1, prepare_items, act_shut_down, verify_shut_down),
    SCENARIO("items are dropped", QUEUE, 4, 0, prepare_items, act_shut_down_immediately,
             verify_dropped),
    SCENARIO("items are dropped, acknowledged queue", QUEUE, 4, 1, prepare_items,
             act_shut_down_immediately, verify_dropped),
};
const unsigned sync_scenario_count = sizeof sync_scenarios / sizeof *sync_scenarios;

dsm_sync sync_scenario_open(const sync_scenario *self, fixture *by) {
  dsm_sync sync;
  dsm_sync_request request = {.kind = self->kind, .name = "story", .name_bytes = 5};
  memcpy(request.settings, self->settings, sizeof self->settings);
  if (self->kind == DSM_SYNC_SEMAPHORE) request.heap_bytes = DSM_SYNC_SEMAPHORE_HEAP_BYTES;
  if (self->kind == DSM_SYNC_BARRIER) request.heap_bytes = DSM_SYNC_BARRIER_HEAP_BYTES;
  if (self->kind == DSM_SYNC_CONDITION) request.heap_bytes = DSM_SYNC_CONDITION_HEAP_BYTES;
  must(dsm_sync_open(&by->call, &request, &sync) == DSM_OK, "opened");
  return sync;
}
