/* Tests that a call gets one outcome wherever its worker dies, and that full rings lose nothing. */
#include <stdlib.h>
#include <string.h>

#include "../../csrc/mem/call_queue.h"
#include "check_main.h"
#include "crash_hook.h"

enum { WORKERS = 2, SLOTS = 4, SERIAL = SLOTS + 1 };

static dsm_call_outcome oldest[WORKERS];
static dsm_call_queue queue;
static uint8_t payload[DSM_CALL_INLINE_BYTES];
static unsigned starts;

static void reset(void) {
  uint64_t bytes = (dsm_call_queue_bytes(WORKERS, SLOTS) + 63) / 64 * 64;
  free(queue.shared);
  queue = (dsm_call_queue){.oldest = oldest, .workers = WORKERS, .slots = SLOTS};
  queue.shared = memset(aligned_alloc(64, bytes), 0, bytes);
  memset(oldest, 0, sizeof oldest);
  starts = 0;
}

static bool post(uint64_t serial) {
  dsm_record_shm record = {.kind = DSM_CALL_REQUEST, .serial = serial};
  return dsm_call_queue_post(&queue, &record, "");
}

/* Runs at most one call. The argument is the index of the worker. */
static void serve(void *index) {
  uint32_t worker = (uint32_t)(uintptr_t)index;
  dsm_record_shm record;
  if (dsm_call_queue_take(&queue, worker, &record, payload) != DSM_OK) return;
  starts++;
  CHECK(dsm_call_queue_finish(&queue, record.serial));
  record.kind = DSM_CALL_RESULT;
  dsm_call_queue_reply(&queue, worker, &record, payload);
}

/* Returns the next outcome's record, or zeros. */
static dsm_record_shm receive(void) {
  dsm_call_outcome outcome = {0};
  if (dsm_call_queue_peek(&queue, &outcome) == DSM_OK) dsm_call_queue_consume(&queue, &outcome);
  return outcome.record;
}

static void test_the_first_outcome_shows_whether_a_killed_call_started(bool other_is_first) {
  unsigned kinds = 0;
  for (unsigned point = 1;; point++) {
    reset();
    CHECK(post(SERIAL));
    if (!crash_jump(point, serve, NULL)) break;
    if (other_is_first) serve((void *)1);
    CHECK(dsm_call_queue_recover(&queue, 0, "", 0));
    serve((void *)1);
    dsm_record_shm first = receive();
    CHECK_EQUAL(first.serial, SERIAL);
    CHECK_EQUAL(starts, first.kind != DSM_CALL_UNSTARTED);
    CHECK(receive().kind != DSM_CALL_RESULT);
    kinds |= 1u << first.kind;
  }
  CHECK_EQUAL(kinds, 1u << DSM_CALL_RESULT | 1u << DSM_CALL_UNSTARTED | 1u << DSM_CALL_LOST);
}

static void test_a_death_spares_the_call_that_another_worker_has_won(void) {
  dsm_record_shm record;
  reset();
  CHECK(post(SERIAL) && crash_jump(1, serve, NULL));
  CHECK_EQUAL(dsm_call_queue_take(&queue, 1, &record, payload), DSM_OK);
  CHECK(dsm_call_queue_recover(&queue, 0, "", 0));
  CHECK_EQUAL(receive().serial, 0);
}

static void test_outcomes_arrive_in_the_order_of_their_replies(void) {
  reset();
  for (uintptr_t i = 0; i < SLOTS; i++) {
    CHECK(post(SERIAL + i));
    serve((void *)(uintptr_t)(i != 2));
  }
  for (unsigned i = 0; i < SLOTS; i++) CHECK_EQUAL(receive().serial, SERIAL + i);
}

static void test_recovery_waits_for_space_in_a_full_ring(void) {
  uint64_t serial = SERIAL;
  reset();
  while (!dsm_call_queue_is_busy(&queue, 0) && post(++serial)) serve(NULL);
  CHECK(!dsm_call_queue_recover(&queue, 0, "", 0));
  for (uint64_t earlier = SERIAL + 1; earlier < serial; earlier++)
    CHECK_EQUAL(receive().serial, earlier);
  CHECK(dsm_call_queue_recover(&queue, 0, "", 0));
  CHECK_EQUAL(receive().kind, DSM_CALL_LOST);
}

int main(void) {
  test_the_first_outcome_shows_whether_a_killed_call_started(false);
  test_the_first_outcome_shows_whether_a_killed_call_started(true);
  test_a_death_spares_the_call_that_another_worker_has_won();
  test_outcomes_arrive_in_the_order_of_their_replies();
  test_recovery_waits_for_space_in_a_full_ring();
  free(queue.shared);
  return check_result("call_queue");
}
