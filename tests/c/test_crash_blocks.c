/* Kills a process at each crash point of a message with a block. The survivor's loan must stay
 * intact, the FIFO must keep its capacity, and all other memory must return to the kernel. */
#include <signal.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../../csrc/os/os_block.h"
#include "crash_hook.h"
#include "fifo_fixture.h"

enum { BYTES = 1 << 20, CAPACITY = 2 };

typedef struct message {
  uint32_t index, filling;
} message;

typedef struct loan {
  message message;
  dsm_os_block memory;
} loan;

static uint64_t count_blocks_with_pages(void) {
  return allocated_bytes() / BYTES;
}

static void put(uint8_t filling) {
  bool is_new;
  dsm_os_block memory;
  CHECK(dsm_fifo_lock(&fifo, DSM_FIFO_PUT, 0) && dsm_fifo_ready(&fifo, DSM_FIFO_PUT));
  uint32_t reservation = dsm_fifo_reserve(&fifo);
  dsm_fifo_unlock(&fifo, DSM_FIFO_PUT);
  message sent = {dsm_blocks_take(&table, BYTES, &is_new), filling};
  CHECK(dsm_os_block_map(fifo.file, dsm_block_offset(sent.index), BYTES, &memory));
  CHECK(!is_new || dsm_os_block_back(fifo.file, dsm_block_offset(sent.index), &memory));
  memset(memory.start, filling, BYTES);
  dsm_os_block_unmap(&memory);
  CHECK(dsm_fifo_lock(&fifo, DSM_FIFO_PUT, 0));
  dsm_fifo_end_reservation(&fifo, reservation);
  CHECK(dsm_fifo_transfer(&fifo, DSM_FIFO_PUT, &sent, sizeof sent));
  dsm_blocks_send(&table, sent.index, dsm_fifo_ticket(&fifo, DSM_FIFO_PUT));
  dsm_fifo_commit(&fifo, DSM_FIFO_PUT);
  dsm_fifo_unlock(&fifo, DSM_FIFO_PUT);
}

static bool is_filled(const loan *own, uint8_t filling) {
  const uint8_t *start = own->memory.start;
  return start[0] == filling && !memcmp(start, start + 1, BYTES - 1);
}

static loan get(void) {
  loan own;
  CHECK(dsm_fifo_lock(&fifo, DSM_FIFO_GET, 0) && dsm_fifo_ready(&fifo, DSM_FIFO_GET));
  CHECK(dsm_fifo_transfer(&fifo, DSM_FIFO_GET, &own.message, sizeof own.message));
  uint64_t ticket = dsm_fifo_ticket(&fifo, DSM_FIFO_GET);
  dsm_fifo_commit(&fifo, DSM_FIFO_GET);
  CHECK(dsm_blocks_claim(&table, own.message.index, ticket));
  dsm_fifo_unlock(&fifo, DSM_FIFO_GET);
  CHECK(dsm_os_block_map(fifo.file, dsm_block_offset(own.message.index), BYTES, &own.memory));
  CHECK(is_filled(&own, (uint8_t)own.message.filling));
  return own;
}

static void release(loan own) {
  dsm_os_block_unmap(&own.memory);
  dsm_blocks_release(&table, own.message.index, false);
}

static void drain(void) {
  while (dsm_fifo_length(&fifo)) release(get());
}

/* Returns false if the child has passed all of its crash points. */
static bool kill_child_at(unsigned point) {
  int status;
  crash_death death;
  pid_t child = fork();
  if (child == 0) {
    memset(&holder, 0, sizeof holder);
    crash_kill_at(point, &death);
    for (uint8_t filling = 2; filling < 4; filling++) put(filling), drain();
    dsm_blocks_trim(&table, true);
    _exit(check_failures);
  }
  CHECK_EQUAL(waitpid(child, &status, 0), child);
  CHECK(status == 0 || status == SIGKILL);
  return status == SIGKILL;
}

static void test_a_kill_loses_no_memory_and_no_other_item(void) {
  unsigned point = 1;
  for (bool is_killed = true; is_killed; point++) {
    create(CAPACITY);
    put(1);
    loan retained = get();
    is_killed = kill_child_at(point);
    dsm_fifo_end_dead_reservations(&fifo);
    drain();
    dsm_fifo_note_closing(&fifo);
    dsm_fifo_trim(&fifo);
    CHECK_EQUAL(count_blocks_with_pages(), 1);
    for (uint8_t filling = 10; filling < 10 + CAPACITY; filling++) put(filling);
    dsm_blocks_trim(&table, true);
    CHECK_EQUAL(count_blocks_with_pages(), 1 + CAPACITY);
    release(get());
    dsm_blocks_end(&table, DSM_FIFO_HEADER_BYTES);
    CHECK_EQUAL(count_blocks_with_pages(), 1);
    CHECK(is_filled(&retained, 1));
    release(retained);
    destroy();
  }
  CHECK(point > 15);
}

static void test_the_blocks_of_a_killed_sender_survive_a_trim(void) {
  create(CAPACITY);
  if (fork() == 0) {
    memset(&holder, 0, sizeof holder);
    put(5);
    raise(SIGKILL);
  }
  wait(NULL);
  dsm_blocks_trim(&table, true);
  release(get());
  destroy();
}

static void test_a_detached_block_is_private_and_frees_its_pages(void) {
  create(CAPACITY);
  put(1);
  loan own = get();
  memset(own.memory.start, 2, BYTES);
  CHECK(dsm_os_block_detach(&own.memory));
  dsm_blocks_release(&table, own.message.index, true);
  CHECK_EQUAL(count_blocks_with_pages(), 0);
  put(3);
  CHECK(is_filled(&own, 2));
  memset(own.memory.start, 4, BYTES);
  dsm_os_block_unmap(&own.memory);
  drain();
  destroy();
}

static void test_a_block_is_reused_only_for_half_its_size_or_more(void) {
  bool is_new;
  create(CAPACITY);
  put(1);
  drain();
  CHECK(dsm_blocks_take(&table, BYTES / 2 - 1, &is_new) == 1 && is_new);
  CHECK(dsm_blocks_take(&table, BYTES + 1, &is_new) == 2 && is_new);
  CHECK(dsm_blocks_take(&table, BYTES / 2, &is_new) == 0 && !is_new);
  destroy();
}

int main(void) {
  test_a_kill_loses_no_memory_and_no_other_item();
  test_the_blocks_of_a_killed_sender_survive_a_trim();
  test_a_detached_block_is_private_and_frees_its_pages();
  test_a_block_is_reused_only_for_half_its_size_or_more();
  return check_result("crash_blocks");
}
