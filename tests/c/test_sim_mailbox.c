/* Tests mailboxes against a naive queue, and when they are corrupt, full or interrupted by a
 * kill. */
#include <stdlib.h>
#include <string.h>

#include "../../csrc/mem/mailbox.h"
#include "os_sim.h"
#include "check_main.h"
#include "crash_hook.h"
#include "fixture.h"

enum { QUEUE_MAX = 4096, NODES = 4, SENDERS = 2 };

static dsm_mailboxes_shm *boxes;

static dsm_mailbox_shm *box_of(uint32_t sender, uint32_t node) {
  return dsm_mailbox_at(boxes, NODES, sender, node);
}

/* Returns the end of sender 0 for two nodes, which has seen this number of changes. */
static dsm_mailbox_end *sender_end(uint32_t changes) {
  static dsm_mailbox_end end;
  end = (dsm_mailbox_end){.all = boxes,
                          .rows = SENDERS,
                          .columns = NODES,
                          .nodes = 2,
                          .sender = 0,
                          .node = -1,
                          .changes = changes};
  return &end;
}

static dsm_mailbox_end *node_end(int node) {
  static dsm_mailbox_end end;
  end = (dsm_mailbox_end){.all = boxes,
                          .rows = SENDERS,
                          .columns = NODES,
                          .sender = -1,
                          .node = node,
                          .incarnation = 1};
  return &end;
}
static uint8_t payload[DSM_MAILBOX_RECORD_BYTES_MAX];

static void begin(void) {
  size_t bytes = sizeof *boxes + SENDERS * NODES * sizeof *boxes->boxes;
  dsm_sim_start(31);
  if (!boxes) boxes = aligned_alloc(64, bytes);
  memset(boxes, 0, bytes);
  for (uint32_t node = 0; node < NODES; node++)
    dsm_mailbox_open(boxes, box_of(0, node), 0, node, 1ull << 32 | 1);
}

static dsm_status append(dsm_mailbox_ring_shm *ring, uint64_t serial, uint32_t bytes) {
  dsm_record_shm record = {.kind = 1, .slot = 7, .serial = serial, .bytes = bytes};
  uint64_t at = dsm_mailbox_ring_tail(ring);
  pattern_fill(payload, bytes, serial);
  dsm_status status = dsm_mailbox_ring_append(ring, &at, &record, payload);
  if (status == DSM_OK) dsm_mailbox_ring_publish(ring, at);
  return status;
}

static dsm_status take(dsm_mailbox_ring_shm *ring, dsm_record_shm *record) {
  const uint8_t *found;
  uint64_t at = dsm_mailbox_ring_head(ring), seed;
  dsm_status status = dsm_mailbox_ring_next(ring, &at, record, &found);
  if (status != DSM_OK) return status;
  if (record->bytes >= 16) {
    memcpy(payload, found, record->bytes);
    CHECK(pattern_holds(payload, record->bytes, &seed));
    CHECK_EQUAL(seed, record->serial);
  }
  dsm_mailbox_ring_consume(ring, at);
  return DSM_OK;
}

/* Random appends and takes. The output must equal the input, in order. */
static void test_random_runs_equal_a_naive_queue(void) {
  static uint32_t queue[QUEUE_MAX];
  uint64_t random = 5, first = 0, next = 0;
  begin();
  dsm_mailbox_ring_shm *ring = &box_of(0, 3)->to_node;
  dsm_record_shm record;
  unsigned refused = 0;
  for (unsigned step = 0; step < 60000; step++) {
    if (random_below(&random, 100) < 52) {
      static const uint64_t limits[] = {1, 40, 200, 9000, DSM_MAILBOX_RECORD_BYTES_MAX - 24};
      uint64_t limit = limits[random_below(&random, 5)];
      uint32_t bytes = (uint32_t)random_below(&random, limit + 1);
      if (bytes && bytes < 16) bytes = 16;
      dsm_status status = append(ring, next, bytes);
      refused += status == DSM_TOO_MANY;
      if (status == DSM_OK) queue[next++ % QUEUE_MAX] = bytes;
    } else if (first == next) {
      CHECK(!dsm_mailbox_ring_has_input(ring));
      CHECK_EQUAL(take(ring, &record), DSM_NOT_FOUND);
    } else {
      CHECK_EQUAL(take(ring, &record), DSM_OK);
      CHECK_EQUAL(record.serial, first);
      CHECK_EQUAL(record.bytes, queue[first++ % QUEUE_MAX]);
    }
  }
  CHECK(refused > 100);
  CHECK(next > 5000);
}

static void test_the_largest_record_fits_at_every_position(void) {
  begin();
  dsm_mailbox_ring_shm *ring = &box_of(0, 0)->to_sender;
  dsm_record_shm record;
  for (unsigned i = 0; i < 50; i++) {
    CHECK_EQUAL(append(ring, i, DSM_MAILBOX_RECORD_BYTES_MAX - 24), DSM_OK);
    CHECK_EQUAL(take(ring, &record), DSM_OK);
    CHECK_EQUAL(append(ring, i, 16 + 8 * i), DSM_OK);
    CHECK_EQUAL(take(ring, &record), DSM_OK);
  }
  CHECK_EQUAL(append(ring, 1, DSM_MAILBOX_RECORD_BYTES_MAX - 23), DSM_USAGE);
}

/* Corrupting any byte must give an error or the correct record, and no access beyond the ring. */
static void test_corruption_is_reported(void) {
  uint64_t random = 9;
  unsigned reported = 0;
  begin();
  for (unsigned round = 0; round < 3000; round++) {
    dsm_mailbox_ring_shm *ring = &box_of(0, 1)->to_node;
    dsm_mailbox_open(boxes, box_of(0, 1), 0, 1, 1ull << 32 | (2 + round));
    dsm_record_shm record;
    for (uint64_t i = 0; i < 4; i++) CHECK_EQUAL(append(ring, i, 16 + 24 * (uint32_t)i), DSM_OK);
    uint64_t used = dsm_mailbox_ring_tail(ring);
    if (round % 10 == 0)
      dsm_store_relaxed_u64(&ring->tail, random_next(&random) >> random_below(&random, 60));
    else if (round % 10 == 1)
      dsm_store_relaxed_u64(&ring->head, random_next(&random) >> random_below(&random, 60));
    else
      ring->bytes[random_below(&random, used)] ^= (uint8_t)(1u << random_below(&random, 8));
    dsm_status status = DSM_OK;
    for (unsigned i = 0; i < 6 && status == DSM_OK; i++) status = take(ring, &record);
    reported += status == DSM_CORRUPT;
  }
  CHECK(reported > 2500);
}

static void act(void *context) {
  dsm_mailbox_ring_shm *ring = context;
  append(ring, 77, 30000);
  append(ring, 78, 19000);
  append(ring, 79, 64);
}

/* Killed at each point, a producer leaves whole records or none. */
static void test_a_killed_producer_leaves_whole_records(void) {
  bool left = true;
  unsigned deaths = 0;
  for (unsigned at = 1; left; at++) {
    begin();
    dsm_mailbox_ring_shm *ring = &box_of(0, 2)->to_sender;
    dsm_record_shm record;
    CHECK_EQUAL(append(ring, 1, 20000), DSM_OK);
    CHECK_EQUAL(take(ring, &record), DSM_OK);
    left = crash_jump(at, act, ring);
    deaths += left;
    uint64_t expected = 77;
    dsm_status status;
    while ((status = take(ring, &record)) == DSM_OK) CHECK_EQUAL(record.serial, expected++);
    CHECK_EQUAL(status, DSM_NOT_FOUND);
    dsm_mailbox_open(boxes, box_of(0, 2), 0, 2, 1ull << 32 | 2);
    CHECK(!dsm_mailbox_ring_has_input(ring));
    CHECK_EQUAL(append(ring, 5, 64), DSM_OK);
    CHECK_EQUAL(take(ring, &record), DSM_OK);
  }
  CHECK(deaths > 3);
}

static void test_a_task_is_started_or_taken_back_but_not_both(void) {
  begin();
  dsm_attempt_shm *attempt = &box_of(0, 0)->attempts[9];
  dsm_attempt_queue(attempt, 41);
  CHECK(!dsm_attempt_claim(attempt, 40, 1));
  CHECK(dsm_attempt_claim(attempt, 41, 5));
  CHECK(!dsm_attempt_claim(attempt, 41, 6));
  CHECK(!dsm_attempt_revoke(attempt, 41));
  CHECK(dsm_attempt_has_started(attempt, 41));
  dsm_attempt_queue(attempt, 42);
  CHECK(dsm_attempt_revoke(attempt, 42));
  CHECK(!dsm_attempt_claim(attempt, 42, 7));
}

static void test_a_result_and_a_timeout_cannot_both_win(void) {
  dsm_attempt_shm attempt;
  dsm_attempt_queue(&attempt, 7);
  CHECK(dsm_attempt_claim(&attempt, 7, 1));
  CHECK_EQUAL(dsm_attempt_expire(&attempt, 7, 10, 99), 10); /* imports do not count */
  CHECK_EQUAL(dsm_attempt_start(&attempt, 7, 100), DSM_VERDICT_WANTED);
  CHECK_EQUAL(dsm_attempt_expire(&attempt, 7, 10, 107), 3);
  CHECK_EQUAL(dsm_attempt_finish(&attempt, 7), DSM_VERDICT_WANTED);
  CHECK(dsm_attempt_expire(&attempt, 7, 10, 199) && !dsm_attempt_doom(&attempt, 7));
  CHECK_EQUAL(dsm_attempt_start(&attempt, 7, 200), DSM_VERDICT_WANTED);
  CHECK_EQUAL(dsm_attempt_expire(&attempt, 7, 10, 210), 0);
  CHECK_EQUAL(dsm_attempt_finish(&attempt, 7), DSM_VERDICT_DOOMED);
  CHECK_EQUAL(dsm_attempt_start(&attempt, 7, 300), DSM_VERDICT_DOOMED);
}

static void test_an_interrupt_lasts_and_affects_only_its_attempt(void) {
  dsm_attempt_shm attempt;
  dsm_attempt_queue(&attempt, 7);
  CHECK(!dsm_attempt_interrupt(&attempt, 7));
  CHECK(dsm_attempt_claim(&attempt, 7, 1) && dsm_attempt_interrupt(&attempt, 7));
  CHECK_EQUAL(dsm_attempt_start(&attempt, 7, 2), DSM_VERDICT_UNWANTED);
  CHECK_EQUAL(dsm_attempt_finish(&attempt, 7), DSM_VERDICT_UNWANTED);
  dsm_attempt_queue(&attempt, 8);
  CHECK(dsm_attempt_claim(&attempt, 8, 3) && !dsm_attempt_interrupt(&attempt, 7));
  CHECK_EQUAL(dsm_attempt_finish(&attempt, 7), DSM_VERDICT_UNWANTED);
  CHECK_EQUAL(dsm_attempt_finish(&attempt, 8), DSM_VERDICT_WANTED);
}

static void test_the_listener_on_duty_is_woken(void) {
  begin();
  uint32_t spin_ns = 0;
  dsm_wakeup_shm *wakeup = &boxes->wakeups[0];
  CHECK(!dsm_mailbox_wait(sender_end(0), DSM_LISTENER_FIRST, &spin_ns, 1000));
  dsm_wakeup_signal(wakeup); /* no sleeper, so nothing to do */
  CHECK_EQUAL(dsm_load_relaxed_u32(&wakeup->rung[0]), 0);
  dsm_wakeup_lead(wakeup);
  dsm_wakeup_leave(sender_end(0));
  CHECK_EQUAL(append(&box_of(0, 1)->to_sender, 3, 16), DSM_OK);
  dsm_wakeup_signal(wakeup);
  dsm_wakeup_signal(wakeup);
  CHECK_EQUAL(dsm_load_relaxed_u32(&wakeup->rung[0]), 0);
  CHECK_EQUAL(dsm_load_relaxed_u32(&wakeup->rung[1]), 1);
  CHECK(dsm_mailbox_wait(sender_end(0), DSM_LISTENER_SECOND, &spin_ns, 1000));
  dsm_wakeup_lead(wakeup); /* the input belongs to the first listener, which ignores it */
  uint64_t led_ns = dsm_os_monotonic_ns();
  CHECK(dsm_mailbox_wait(sender_end(0), DSM_LISTENER_SECOND, &spin_ns, 1000));
  CHECK(dsm_os_monotonic_ns() - led_ns >= 1000000);
  dsm_wakeup_leave(sender_end(0)); /* … and to the second again */
  CHECK_EQUAL(dsm_load_relaxed_u32(&wakeup->rung[1]), 2);
  dsm_record_shm record;
  CHECK_EQUAL(take(&box_of(0, 1)->to_sender, &record), DSM_OK);
  CHECK(!dsm_mailbox_has_input(sender_end(0)));
  dsm_mailboxes_notify(boxes);
  CHECK(dsm_mailbox_has_input(sender_end(0)));
  CHECK(!dsm_mailbox_has_input(sender_end(1)));
}

/* A task arrives after *ns of the node's sleep, and the kernel is slow to wake the node. */
static void send_and_wake_late(void *ns) {
  dsm_sim_clock_advance(*(uint64_t *)ns);
  CHECK_EQUAL(append(&box_of(0, 1)->to_node, 9, 16), DSM_OK);
  dsm_wakeup_signal(&boxes->workers[1].wakeup);
  dsm_sim_clock_advance(400000);
}

/* Returns how long node 1 spins next, after a task has arrived `ns` into its sleep. */
static uint32_t spin_after(uint64_t ns, uint32_t spin_ns) {
  dsm_record_shm record;
  dsm_sim_while_waiting(send_and_wake_late, &ns);
  CHECK(dsm_mailbox_wait(node_end(1), DSM_LISTENER_FIRST, &spin_ns, 50000));
  CHECK_EQUAL(take(&box_of(0, 1)->to_node, &record), DSM_OK);
  return spin_ns;
}

/* The task's arrival time counts, not the sleeper's wake-up time. Otherwise a node with closely
 * spaced tasks would always sleep between them. */
static void test_spinning_is_for_short_waits(void) {
  begin();
  CHECK(spin_after(40000, 0) >= 40000);
  CHECK(spin_after(300000, 0) >= 300000); /* its sender had slept, and has copied an array */
  CHECK_EQUAL(spin_after(900000, 0), 0);
  CHECK_EQUAL(spin_after(900000, 64000), 32000);
  CHECK(spin_after(40000, 32000) >= 40000);
}

/* Records the start of the sleep, and sends a task. */
static void note_and_send(void *began_ns) {
  *(uint64_t *)began_ns = dsm_os_monotonic_ns();
  CHECK_EQUAL(append(&box_of(0, 1)->to_node, 9, 16), DSM_OK);
}

/* The nanoseconds that the listener at `node` spun before sleeping, with a spin limit of 64,000. */
static uint64_t spun(int node, dsm_listener listener) {
  dsm_record_shm record;
  uint32_t spin_ns = 64000;
  uint64_t start = dsm_os_monotonic_ns(), slept = 0;
  dsm_sim_while_waiting(note_and_send, &slept);
  dsm_mailbox_wait(node < 0 ? sender_end(0) : node_end(node), listener, &spin_ns, 50000);
  while (take(&box_of(0, 1)->to_node, &record) == DSM_OK) {
  }
  return slept - start;
}

static void test_a_listener_on_the_senders_cpu_does_not_spin(void) {
  begin();
  CHECK(spun(1, DSM_LISTENER_FIRST) >= 64000);
  dsm_sim_processor_set(5);
  dsm_wakeup_signal(&boxes->workers[1].wakeup);
  dsm_wakeup_signal(&boxes->wakeups[0]);
  dsm_sim_processor_set(6);
  CHECK(spun(1, DSM_LISTENER_FIRST) >= 64000);
  CHECK(spun(-1, DSM_LISTENER_FIRST) >= 64000);
  CHECK_EQUAL(dsm_os_processor(), 6);
  /* The owner stays where it is and sleeps; the node moves away and spins there. */
  dsm_sim_processor_set(5);
  CHECK(spun(-1, DSM_LISTENER_FIRST) < 1000);
  CHECK_EQUAL(dsm_os_processor(), 5);
  CHECK(spun(1, DSM_LISTENER_FIRST) >= 60000);
  CHECK(dsm_os_processor() != 5);
  /* Brought together again at once, it sleeps; later it moves again. */
  dsm_sim_processor_set(5);
  CHECK(spun(1, DSM_LISTENER_FIRST) < 1000);
  CHECK_EQUAL(dsm_os_processor(), 5);
  dsm_sim_clock_advance(5000000);
  CHECK(spun(1, DSM_LISTENER_FIRST) >= 60000);
  CHECK(dsm_os_processor() != 5);
}

/* With two senders and two processes of a node, no end may read another session's records. */
static void test_a_session_ends_with_either_process(void) {
  begin();
  dsm_record_shm record;
  dsm_mailbox_ring_shm *first = &box_of(0, 1)->to_node, *second = &box_of(1, 1)->to_node;
  dsm_mailbox_open(boxes, box_of(1, 1), 1, 1, 5ull << 32 | 1);
  CHECK_EQUAL(dsm_mailbox_sender(node_end(1), -1), -1);
  CHECK_EQUAL(append(first, 1, 16), DSM_OK);
  CHECK_EQUAL(append(second, 2, 16), DSM_OK);
  CHECK_EQUAL(dsm_mailbox_sender(node_end(1), -1), 0); /* in turn */
  CHECK_EQUAL(dsm_mailbox_sender(node_end(1), 0), 1);
  CHECK_EQUAL(dsm_mailbox_sender(node_end(1), 1), 0);
  dsm_mailbox_end next = *node_end(1); /* the node's next process finds nothing of its own yet */
  next.incarnation = 2;
  CHECK(!dsm_mailbox_has_input(&next));
  dsm_mailbox_open(boxes, box_of(0, 1), 0, 1, 1ull << 32 | 2);
  CHECK(!dsm_mailbox_has_input(&next));
  CHECK_EQUAL(append(first, 3, 16), DSM_OK);
  CHECK_EQUAL(dsm_mailbox_sender(&next, 0), 0);
  CHECK(dsm_mailbox_sender_listens(boxes, box_of(0, 1), 0, 1, 1ull << 32 | 2));
  /* Sender 1 is gone and its slot is reused. Its queued tasks must not start. */
  dsm_attempt_queue(&box_of(1, 1)->attempts[7], 2);
  dsm_mailboxes_forget(boxes, NODES, 1);
  CHECK_EQUAL(dsm_mailbox_sender(node_end(1), -1), -1);
  CHECK(!dsm_mailbox_sender_listens(boxes, box_of(1, 1), 1, 1, 5ull << 32 | 1));
  dsm_mailbox_open(boxes, box_of(1, 1), 1, 1, 6ull << 32 | 1);
  CHECK_EQUAL(append(second, 4, 16), DSM_OK);
  CHECK_EQUAL(take(second, &record), DSM_OK);
  CHECK_EQUAL(record.serial, 2);
  CHECK(!dsm_attempt_claim(&box_of(1, 1)->attempts[7], 2, 1));
  CHECK_EQUAL(take(second, &record), DSM_OK);
  CHECK_EQUAL(record.serial, 4);
}

int main(void) {
  test_a_session_ends_with_either_process();
  test_random_runs_equal_a_naive_queue();
  test_the_largest_record_fits_at_every_position();
  test_corruption_is_reported();
  test_a_killed_producer_leaves_whole_records();
  test_a_task_is_started_or_taken_back_but_not_both();
  test_a_result_and_a_timeout_cannot_both_win();
  test_an_interrupt_lasts_and_affects_only_its_attempt();
  test_the_listener_on_duty_is_woken();
  test_spinning_is_for_short_waits();
  test_a_listener_on_the_senders_cpu_does_not_spin();
  free(boxes);
  dsm_sim_stop();
  return check_result("sim_mailbox");
}
