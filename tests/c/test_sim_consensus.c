/* The lock-free side of consensus regions: publishing cuts, waking clients, and the journal. */
#include "../../csrc/consensus/journal.h"
#include "../../csrc/mem/lock.h"
#include "../../csrc/replica/request.h"
#include "../../csrc/replica/waiters.h"
#include "check_main.h"
#include "os_sim.h"
#include "replica_fixture.h"

#define NUMBERS 300u

static fixture create_cluster(void) {
  fixture_shape shape = {"ctest-consensus", 3, 2, 2, 4u << 20};
  dsm_sim_start(1);
  return fixture_create(&shape);
}

static void destroy_cluster(fixture *owner) {
  fixture_check_clean(owner);
  fixture_close(owner, true);
  dsm_sim_stop();
}

/* Members publish while another process holds the log's lock, and a late one repeats old cuts. */
static void requests_are_ordered_as_decided(void) {
  static const unsigned replicas[] = {2, 0, 2, 1, 0, 1};
  fixture owner = create_cluster();
  dsm_group group = replica_open_consensus(&owner).group;
  uint64_t counts[3] = {0};
  CHECK_EQUAL(dsm_sync_take(&owner.call, &group.logs[0].sync), DSM_OK);
  for (unsigned i = 0; i < 6; i++) {
    dsm_op record = {.operation = DSM_OP_ADD, .argument = i, .key = {"n", 1, DSM_KEY_BYTES, 0, 0}};
    CHECK_EQUAL(dsm_request(&owner.call, &group, replicas[i], &record), DSM_OK);
    dsm_requests_decide(owner.call.space, &group, replicas[i], ++counts[replicas[i]]);
    dsm_requests_decide(owner.call.space, &group, replicas[0], 1);
  }
  dsm_lock_drop(&group.logs[0].sync.record->lock);
  CHECK_EQUAL(dsm_requests_advance(&owner.call, &group), DSM_OK);
  CHECK(!dsm_requests_pending(owner.call.space, &group));
  for (unsigned i = 0; i < 6; i++) {
    dsm_op record;
    CHECK_EQUAL(dsm_oplog_read(&group, 0, i, &record), DSM_OK);
    CHECK_EQUAL(record.argument, i);
  }
  destroy_cluster(&owner);
}

/* While a stopped process holds the ordered log's lock, only an undecided request is withdrawn. */
static void undecided_request_is_withdrawn_without_the_ordered_log(void) {
  fixture owner = create_cluster();
  dsm_group group = replica_open_consensus(&owner).group;
  dsm_op decided = {.operation = DSM_OP_ADD, .argument = 1, .key = {"n", 1, DSM_KEY_BYTES, 0, 0}};
  dsm_op undecided = decided, moved;
  CHECK_EQUAL(dsm_request(&owner.call, &group, 1, &decided), DSM_OK);
  CHECK_EQUAL(dsm_request(&owner.call, &group, 1, &undecided), DSM_OK);
  dsm_requests_decide(owner.call.space, &group, 1, 1);

  uint32_t writer = dsm_sim_process_pid(), stopped = dsm_sim_process_new();
  dsm_sim_process_run(stopped);
  fixture holder = fixture_attach("ctest-consensus");
  dsm_group held = replica_open_consensus(&holder).group;
  CHECK_EQUAL(dsm_sync_take(&holder.call, &held.logs[0].sync), DSM_OK);
  dsm_sim_process_run(writer);
  CHECK_EQUAL(dsm_request_withdraw(&owner.call, &group, &undecided), DSM_OK);
  CHECK_EQUAL(dsm_request_withdraw(&owner.call, &group, &decided), DSM_LOCK_TIMEOUT);
  dsm_sim_process_run(stopped);
  dsm_lock_drop(&held.logs[0].sync.record->lock);
  fixture_close(&holder, false);
  dsm_sim_process_run(writer);

  dsm_requests_decide(owner.call.space, &group, 1, 2);
  CHECK_EQUAL(dsm_requests_advance(&owner.call, &group), DSM_OK);
  CHECK_EQUAL(dsm_oplog_read(&group, 0, 0, &moved), DSM_OK);
  CHECK_EQUAL(moved.operation, DSM_OP_ADD);
  CHECK_EQUAL(dsm_oplog_read(&group, 0, 1, &moved), DSM_OK);
  CHECK_EQUAL(moved.operation, DSM_OP_NONE);
  destroy_cluster(&owner);
}

static void a_decision_posts_only_its_waiters(void) {
  fixture owner = create_cluster();
  dsm_group group = replica_open_consensus(&owner).group;
  dsm_consensus_shm *state = dsm_consensus_state(&group, 1);
  dsm_waiter_shm *first = dsm_waiter_enter(state, DSM_WAIT_DECISION, 1);
  dsm_waiter_shm *second = dsm_waiter_enter(state, DSM_WAIT_DECISION, 2);
  dsm_waiter_shm *reader = dsm_waiter_enter(state, DSM_WAIT_READ, 1);
  dsm_requests_decide(owner.call.space, &group, 1, 1);
  CHECK(dsm_os_semaphore_wait(&first->semaphore, 0));
  CHECK(!dsm_os_semaphore_wait(&second->semaphore, 0));
  CHECK(!dsm_os_semaphore_wait(&reader->semaphore, 0));
  while (dsm_waiter_enter(state, DSM_WAIT_READ, 1)) { /* all of these waiters are killed */
  }
  dsm_sim_clock_advance(UINT64_C(2000000000));
  CHECK(dsm_waiter_enter(state, DSM_WAIT_READ, 1) == first);
  destroy_cluster(&owner);
}

/* The journal against a plain array. It is reopened at intervals, as after a kill. */
static void the_journal_keeps_the_latest_values(uint32_t value_bytes, bool spills) {
  fixture owner = create_cluster();
  dsm_group group = replica_open_consensus(&owner).group;
  dsm_space *space = owner.call.space;
  uint64_t latest[NUMBERS] = {0}, value[128], seed;
  uint32_t length;
  dsm_journal journal;
  CHECK_EQUAL(dsm_journal_open(&journal, space, &group, 1), DSM_OK);
  for (uint64_t round = 1; round <= 5000; round++) {
    uint32_t number = (uint32_t)(dsm_hash64(&round, sizeof round, 0) % NUMBERS);
    pattern_fill(value, value_bytes, latest[number] = round);
    CHECK_EQUAL(dsm_journal_write(&journal, number, value, value_bytes), DSM_OK);
    if (round % 500) continue;
    dsm_journal_close(&journal);
    CHECK_EQUAL(dsm_journal_open(&journal, space, &group, 1), DSM_OK);
    for (number = 0; number < NUMBERS; number++) {
      dsm_status status = dsm_journal_read(&journal, number, value, sizeof value, &length);
      CHECK_EQUAL(status, latest[number] ? DSM_OK : DSM_NOT_FOUND);
      CHECK(status != DSM_OK || (pattern_holds(value, length, &seed) && seed == latest[number]));
    }
  }
  CHECK_EQUAL(journal.spilled != 0, spills);
  uint8_t *area = (uint8_t *)(dsm_consensus_state(&group, 1) + 1);
  area[journal.half * dsm_journal_half_bytes(group.protocol) + journal.end - 1] ^= 1;
  dsm_journal_close(&journal);
  CHECK_EQUAL(dsm_journal_open(&journal, space, &group, 1), DSM_NO_REPLICAS);
  dsm_journal_close(&journal);
  CHECK_EQUAL(dsm_journal_erase(space, &group, 1), DSM_OK);
  CHECK_EQUAL(dsm_journal_open(&journal, space, &group, 1), DSM_OK);
  CHECK_EQUAL(journal.count, 0);
  dsm_journal_close(&journal);
  destroy_cluster(&owner);
}

int main(void) {
  requests_are_ordered_as_decided();
  undecided_request_is_withdrawn_without_the_ordered_log();
  a_decision_posts_only_its_waiters();
  the_journal_keeps_the_latest_values(40, false);
  the_journal_keeps_the_latest_values(1024, true);
  return check_result("test_sim_consensus");
}
