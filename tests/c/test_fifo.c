/* Tests that a FIFO delivers each committed message once and intact, whatever is abandoned. */
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include "fifo_fixture.h"

enum { CHUNK_BYTES = 256 << 10, MESSAGE_WORDS = CHUNK_BYTES * 5 / 4 / 8 + 1 };

static uint64_t message[MESSAGE_WORDS];

/* Transfers the message with this number, and leaves the end locked. */
static void start(dsm_fifo_role end, uint64_t number) {
  bool is_intact = true;
  for (uint64_t at = 0; at < MESSAGE_WORDS; at += 64)
    message[at] = end == DSM_FIFO_PUT ? number << 32 | at : UINT64_MAX;
  CHECK(dsm_fifo_lock(&fifo, end, 0) && dsm_fifo_ready(&fifo, end));
  CHECK(dsm_fifo_transfer(&fifo, end, message, sizeof message));
  for (uint64_t at = 0; at < MESSAGE_WORDS; at += 64)
    is_intact &= message[at] == (number << 32 | at);
  CHECK(is_intact);
}

static void pass(dsm_fifo_role end, uint64_t first, uint64_t count) {
  for (uint64_t number = first; number < first + count; number++) {
    start(end, number);
    dsm_fifo_commit(&fifo, end);
    dsm_fifo_unlock(&fifo, end);
  }
}

static void test_readiness_follows_the_length(void) {
  create(2);
  CHECK(!dsm_fifo_ready(&fifo, DSM_FIFO_GET));
  pass(DSM_FIFO_PUT, 0, 2);
  CHECK(!dsm_fifo_ready(&fifo, DSM_FIFO_PUT));
  pass(DSM_FIFO_GET, 0, 1);
  CHECK(dsm_fifo_ready(&fifo, DSM_FIFO_PUT));
  CHECK_EQUAL(dsm_fifo_length(&fifo), 1);
  destroy();
}

static void test_a_kill_before_the_commit_has_no_effect(dsm_fifo_role end) {
  create(4);
  pass(DSM_FIFO_PUT, 0, 1);
  pid_t child = fork();
  if (child == 0) {
    start(end, 0);
    raise(SIGKILL);
  }
  CHECK_EQUAL(waitpid(child, NULL, 0), child);
  CHECK_EQUAL(dsm_fifo_length(&fifo), 1);
  pass(DSM_FIFO_PUT, 1, 2);
  pass(DSM_FIFO_GET, 0, 3);
  destroy();
}

static void test_a_short_queue_reuses_its_slots(void) {
  create(4);
  pass(DSM_FIFO_PUT, 0, 1);
  for (uint64_t number = 0; number < 100; number++) {
    pass(DSM_FIFO_PUT, number + 1, 1);
    pass(DSM_FIFO_GET, number, 1);
  }
  CHECK(allocated_bytes() <= 16 * CHUNK_BYTES); /* the kernel may use huge pages */
  destroy();
}

static void test_a_backlog_overflows_the_slots_and_is_freed(void) {
  create(UINT32_MAX);
  pass(DSM_FIFO_PUT, 0, DSM_FIFO_SLOTS);
  pass(DSM_FIFO_GET, 0, 10);
  for (int trims = 0; trims < 2; trims++) dsm_fifo_trim(&fifo);
  pass(DSM_FIFO_PUT, DSM_FIFO_SLOTS, 20); /* it continues a chunk that has no slot */
  pass(DSM_FIFO_GET, 10, DSM_FIFO_SLOTS + 10);
  for (int trims = 0; trims < 2; trims++) dsm_fifo_trim(&fifo);
  CHECK(allocated_bytes() <= 64 * CHUNK_BYTES);
  destroy();
}

int main(void) {
  test_readiness_follows_the_length();
  test_a_kill_before_the_commit_has_no_effect(DSM_FIFO_PUT);
  test_a_kill_before_the_commit_has_no_effect(DSM_FIFO_GET);
  test_a_short_queue_reuses_its_slots();
  test_a_backlog_overflows_the_slots_and_is_freed();
  return check_result("fifo");
}
