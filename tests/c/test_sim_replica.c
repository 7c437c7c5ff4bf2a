/* Tests replicated regions in the simulated system: consistency levels, links, counters, deletions
 * and resynchronization. */
#include "os_sim.h"
#include "../../csrc/replica/append.h"
#include "../../csrc/replica/clock.h"
#include "../../csrc/replica/follow.h"
#include "../../csrc/replica/tombstones.h"
#include "../../csrc/replica/link.h"
#include "../../csrc/replica/payload.h"
#include "../../csrc/replica/request.h"
#include "../../csrc/replica/apply.h"
#include "check_main.h"
#include "replica_fixture.h"

#define CLUSTER "ctest-replica"

static const dsm_link cut = {.cut = true};

static fixture world(void) {
  fixture_shape shape = {CLUSTER, 3, 2, 4, 4u << 20};
  return fixture_create(&shape);
}

static void end(fixture *owner) {
  fixture_check_clean(owner);
  fixture_close(owner, true);
  CHECK_EQUAL(dsm_sim_named_segments(), 0);
  CHECK_EQUAL(dsm_sim_backed_bytes(), 0);
  dsm_sim_stop();
}

static void cut_off(fixture *by, unsigned node) {
  for (unsigned other = 0; other < 3; other++) {
    if (other == node) continue;
    CHECK_EQUAL(dsm_link_set(&by->call, node, other, &cut), DSM_OK);
    CHECK_EQUAL(dsm_link_set(&by->call, other, node, &cut), DSM_OK);
  }
}

/* Timestamps must increase, whatever the system clock does and however many share a microsecond. */
static void timestamps_only_rise(void) {
  dsm_sim_start(1);
  fixture owner = world();
  const dsm_space *space = owner.call.space;
  uint64_t last = dsm_clock_draw(space), ahead = last + (UINT64_C(9000000) << 12);
  CHECK_EQUAL(last >> 12, dsm_os_realtime_ns() / 1000);
  for (int i = 0; i < 5000; i++) {
    uint64_t next = dsm_clock_draw(space);
    CHECK(next > last && next % DSM_CLOCK_STEP == 0);
    last = next;
  }
  dsm_clock_reach(space, ahead + 3); /* now the machine's clock is nine seconds behind */
  CHECK_EQUAL(dsm_clock_now(space), ahead);
  CHECK_EQUAL(dsm_clock_draw(space), ahead + DSM_CLOCK_STEP);
  dsm_clock_reach(space, last);
  CHECK_EQUAL(dsm_clock_draw(space), ahead + 2 * DSM_CLOCK_STEP);
  dsm_sim_clock_advance(UINT64_C(10000000000));
  CHECK(dsm_clock_draw(space) >> 12 > (ahead >> 12) + 900000);
  end(&owner);
}

/* The home has a change immediately, and the other replicas have it once they follow. */
static void changes_arrive(dsm_level level) {
  dsm_sim_start(1);
  fixture owner = world();
  replica_fixture feed = level ? replica_open(&owner, level, 0) : replica_open_consensus(&owner);
  uint64_t version, later, sum;
  CHECK_EQUAL(replica_put(&feed, 1, 0, 7, 64, &version), DSM_OK);
  CHECK_EQUAL(replica_get(&feed, 1, 0).seed, 7);
  /* The writer of a consensus region applies its change to every replica. */
  CHECK_EQUAL(replica_get(&feed, 2, 0).kind, level ? ITEM_ABSENT : ITEM_VALUE);
  CHECK_EQUAL(replica_put(&feed, 1, 1, 8, 40000, &later), DSM_OK);
  CHECK(later > version);
  CHECK_EQUAL(replica_add(&feed, 0, 2, 5, &sum), DSM_OK);
  CHECK_EQUAL(replica_add(&feed, 0, 2, -7, &sum), DSM_OK);
  CHECK_EQUAL((int64_t)sum + 2, 0);
  replica_require_equal(&feed, 4);
  CHECK_EQUAL(replica_get(&feed, 2, 1).bytes, 40000);
  CHECK_EQUAL(replica_delete(&feed, 2, 0), DSM_OK);
  CHECK_EQUAL(replica_delete(&feed, 2, 0), DSM_NOT_FOUND);
  CHECK_EQUAL(replica_get(&feed, 2, 0).kind, ITEM_ABSENT);
  replica_require_equal(&feed, 4);
  CHECK_EQUAL(replica_get(&feed, 0, 0).kind, ITEM_ABSENT);
  for (uint64_t i = 0; i < 3000; i++)
    CHECK_EQUAL(replica_put(&feed, i % 3, 3, i, 64, &sum), DSM_OK);
  replica_require_equal(&feed, 4);
  CHECK_EQUAL(replica_get(&feed, 0, 3).seed, 2999);
  end(&owner);
}

static void conditions_are_evaluated_in_order(void) {
  dsm_sim_start(2);
  fixture owner = world();
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_SEQUENTIAL, 0);
  uint64_t version, result;
  CHECK_EQUAL(replica_put_if(&feed, 0, 0, 1, 0, &version), DSM_OK);
  CHECK_EQUAL(replica_put_if(&feed, 1, 0, 2, 0, &result), DSM_VERSION_CONFLICT);
  CHECK_EQUAL(result, version);
  CHECK_EQUAL(replica_put_if(&feed, 2, 0, 3, version, &result), DSM_OK);
  CHECK_EQUAL(replica_put_if(&feed, 0, 0, 4, version, &version), DSM_VERSION_CONFLICT);
  replica_require_equal(&feed, 1);
  CHECK_EQUAL(replica_get(&feed, 1, 0).seed, 3);
  end(&owner);
}

/* Both sides of a partition write more than a log holds, and then resynchronize each other. */
static void partitions_heal(dsm_level level, uint8_t conflict) {
  dsm_sim_start(3);
  fixture owner = world();
  replica_fixture feed = replica_open(&owner, level, conflict);
  uint64_t result;
  for (uint64_t i = 0; i < 10; i++) CHECK_EQUAL(replica_put(&feed, 0, i, i, 64, &result), DSM_OK);
  replica_require_equal(&feed, 10);
  cut_off(&owner, 2);
  CHECK_EQUAL(replica_delete(&feed, 0, 9), DSM_OK);
  for (uint64_t i = 0; i < 2500; i++) {
    CHECK_EQUAL(replica_put(&feed, i % 2, i % 5, 10000 + i, 64, &result), DSM_OK);
    if (level == DSM_LEVEL_SEQUENTIAL) continue;
    CHECK_EQUAL(replica_put(&feed, 2, 3 + i % 5, 20000 + i, 64, &result), DSM_OK);
    if (!conflict) CHECK_EQUAL(replica_add(&feed, i % 3, 20, 1, &result), DSM_OK);
  }
  if (level == DSM_LEVEL_SEQUENTIAL)
    CHECK_EQUAL(replica_put(&feed, 2, 3, 1, 64, &result), DSM_UNREACHABLE);
  CHECK(replica_follow(&feed));
  CHECK_EQUAL(replica_get(&feed, 2, 0).seed, conflict ? replica_get(&feed, 2, 0).seed : 0);
  dsm_link_heal(&owner.cluster->space);
  replica_require_equal(&feed, 21);
  CHECK_EQUAL(replica_get(&feed, 2, 9).kind, ITEM_ABSENT);
  if (level != DSM_LEVEL_SEQUENTIAL && !conflict) CHECK_EQUAL(replica_get(&feed, 2, 20).seed, 2500);
  end(&owner);
}

/* A put keeps the additions that it has not seen, and no others. */
static void sums_survive_puts(void) {
  dsm_sim_start(4);
  fixture owner = world();
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_CAUSAL, 0);
  uint64_t sum;
  CHECK_EQUAL(replica_add(&feed, 0, 0, 10, &sum), DSM_OK);
  replica_require_equal(&feed, 1);
  CHECK_EQUAL(replica_add(&feed, 1, 0, 5, &sum), DSM_OK); /* the delete has not seen it */
  CHECK_EQUAL(sum, 15);
  CHECK_EQUAL(replica_delete(&feed, 0, 0), DSM_OK);
  replica_require_equal(&feed, 1);
  CHECK_EQUAL(replica_get(&feed, 2, 0).seed, 5);
  CHECK_EQUAL(replica_delete(&feed, 2, 0), DSM_OK);
  replica_require_equal(&feed, 1);
  CHECK_EQUAL(replica_get(&feed, 0, 0).kind, ITEM_ABSENT);
  CHECK_EQUAL(replica_add(&feed, 0, 0, 1, &sum), DSM_OK); /* the counter restarts */
  CHECK_EQUAL(sum, 1);
  CHECK_EQUAL(replica_add(&feed, 1, 0, 1, &sum), DSM_OK);
  replica_require_equal(&feed, 1);
  CHECK_EQUAL(replica_get(&feed, 2, 0).seed, 2);
  end(&owner);
}

static void tombstones_are_collected(void) {
  dsm_sim_start(5);
  fixture owner = world();
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_CAUSAL, 0);
  uint64_t result;
  dsm_tombstones tombstones = {0};
  uint64_t empty = fixture_used_pages(&owner);
  for (uint64_t i = 0; i < 200; i++)
    CHECK_EQUAL(i % 2 ? replica_put(&feed, 0, i, i, 64, &result)
                      : replica_add(&feed, 1, i, 1, &result),
                DSM_OK);
  for (uint64_t i = 0; i < 200; i++) {
    replica_follow(&feed);
    CHECK_EQUAL(replica_delete(&feed, i % 3, i), DSM_OK);
  }
  CHECK_EQUAL(dsm_tombstones_step(&owner.call, &feed.group, &tombstones, true), DSM_OK);
  CHECK_EQUAL(dsm_tombstones_step(&owner.call, &feed.group, &tombstones, true), DSM_OK);
  CHECK(fixture_used_pages(&owner) > empty); /* not all replicas have applied everything */
  replica_require_equal(&feed, 200);
  CHECK_EQUAL(dsm_tombstones_step(&owner.call, &feed.group, &tombstones, true), DSM_OK);
  CHECK_EQUAL(fixture_used_pages(&owner), empty);
  end(&owner);
}

/* An answer never precedes its question in a causal region. In an eventual one it may. */
static void answers_wait(dsm_level level, bool wait) {
  dsm_sim_start(6);
  fixture owner = world();
  replica_fixture feed = replica_open(&owner, level, 0);
  uint64_t result;
  CHECK_EQUAL(dsm_link_set(&owner.call, 0, 2, &cut), DSM_OK);
  CHECK_EQUAL(replica_put(&feed, 0, 0, 1, 64, &result), DSM_OK);
  replica_follow(&feed);
  CHECK_EQUAL(replica_get(&feed, 1, 0).seed, 1);
  CHECK_EQUAL(replica_put(&feed, 1, 1, 2, 64, &result), DSM_OK);
  replica_follow(&feed);
  CHECK_EQUAL(replica_get(&feed, 2, 0).kind, ITEM_ABSENT);
  CHECK_EQUAL(replica_get(&feed, 2, 1).kind, wait ? ITEM_ABSENT : ITEM_VALUE);
  dsm_link_heal(&owner.cluster->space);
  replica_require_equal(&feed, 2);
  CHECK_EQUAL(replica_get(&feed, 2, 1).seed, 2);
  end(&owner);
}

/* A request that was withdrawn is never moved; one that was moved is not withdrawn. */
static void requests_are_withdrawn(void) {
  dsm_sim_start(7);
  fixture owner = world();
  replica_fixture feed = replica_open_consensus(&owner);
  fixture home = owner;
  fixture_key key;
  uint64_t result;
  dsm_call brief = dsm_call_make(&owner.cluster->space, 0);
  home.region = feed.group.replicas[1].copy;
  fixture_key_make(&home, &key, 0);
  dsm_op record = {.operation = DSM_OP_ADD, .argument = 1, .key = key.key};
  CHECK_EQUAL(dsm_request(&owner.call, &feed.group, 1, &record), DSM_OK);
  CHECK_EQUAL(dsm_request_wait(&brief, &feed.group, &record), DSM_RETRY);
  CHECK_EQUAL(dsm_request_withdraw(&owner.call, &feed.group, &record), DSM_OK);
  CHECK_EQUAL(dsm_request_wait(&brief, &feed.group, &record), DSM_UNREACHABLE);
  replica_require_equal(&feed, 1);
  CHECK_EQUAL(replica_get(&feed, 0, 0).kind, ITEM_ABSENT);
  record = (dsm_op){.operation = DSM_OP_ADD, .argument = 1, .key = key.key};
  CHECK_EQUAL(dsm_request(&owner.call, &feed.group, 1, &record), DSM_OK);
  replica_require_equal(&feed, 1);
  CHECK_EQUAL(dsm_request_withdraw(&owner.call, &feed.group, &record), DSM_RETRY);
  CHECK_EQUAL(dsm_submit_done(&owner.call, &feed.group, 1, &record, &result), DSM_OK);
  CHECK_EQUAL(result, 1);
  end(&owner);
}

/* Replica 1 resynchronizes from replica 0, which has copied the position of replica 2 but none of
 * its objects yet. */
static void a_source_is_resynchronizing(void) {
  dsm_sim_start(1);
  fixture owner = world();
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  uint64_t stamp;
  CHECK_EQUAL(replica_put(&feed, 2, 0, 7, 64, &stamp), DSM_OK);
  dsm_replica_lose(owner.call.space, &feed.group, 1, 2);
  dsm_store_release_u32(&feed.group.replicas[1].state->closed, 1u << 0);
  dsm_store_release_u32(&feed.group.replicas[0].state->closed, 1u << 2);
  dsm_replica_move(owner.call.space, &feed.group, 0, 2, stamp, 1);
  CHECK_EQUAL(replica_put(&feed, 1, 1, 8, 64, &stamp), DSM_OK);
  CHECK_EQUAL(replica_get(&feed, 1, 0).seed, 7);
  end(&owner);
}

/* Replicas 0 and 1 have lost the log of replica 2, which is cut off. Only replica 0 has received
 * its write. */
static void a_source_has_lost_a_log_too(void) {
  dsm_sim_start(1);
  fixture owner = world();
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_CAUSAL, 0);
  uint64_t stamp;
  CHECK_EQUAL(dsm_link_set(&owner.call, 2, 1, &cut), DSM_OK);
  CHECK_EQUAL(replica_put(&feed, 2, 0, 7, 64, &stamp), DSM_OK);
  replica_follow(&feed);
  CHECK_EQUAL(dsm_link_set(&owner.call, 2, 0, &cut), DSM_OK);
  dsm_replica_lose(owner.call.space, &feed.group, 0, 2);
  dsm_replica_lose(owner.call.space, &feed.group, 1, 2);
  dsm_replica_lose(owner.call.space, &feed.group, 1, 0);
  replica_follow(&feed);
  CHECK_EQUAL(replica_put(&feed, 0, 1, 8, 64, &stamp), DSM_OK);
  replica_follow(&feed);
  CHECK_EQUAL(replica_get(&feed, 1, 1).seed, 8);
  end(&owner);
}

/* The logs wrap without waiting for a slow or dead writer. A writer that returns gets its
 * outcome. */
static void outcomes_wait_for_their_writers(bool uses_consensus) {
  dsm_sim_start(1);
  fixture owner = world();
  replica_fixture feed = uses_consensus ? replica_open_consensus(&owner)
                                        : replica_open(&owner, DSM_LEVEL_SEQUENTIAL, 0);
  dsm_op late = {.operation = DSM_OP_ADD, .argument = 5, .key = {"n", 1, DSM_KEY_BYTES, 0, 0}};
  uint64_t result, added = 0;
  CHECK_EQUAL(dsm_link_set(&owner.call, 0, 2, &cut), DSM_OK);
  CHECK_EQUAL(dsm_submit(&owner.call, &feed.group, 2, &late, &result), DSM_RETRY);
  uint64_t first = late.stamp;
  dsm_link_heal(owner.call.space);
  for (unsigned i = 0; i < 3 * DSM_OPLOG_SLOTS; i++) {
    added += replica_add(&feed, 2, 1, 1, &result) == DSM_OK;
    replica_follow(&feed);
  }
  CHECK_EQUAL(added, 3 * DSM_OPLOG_SLOTS);
  dsm_sim_clock_advance(UINT64_C(3600000000000));
  CHECK_EQUAL(dsm_submit_done(&owner.call, &feed.group, 2, &late, &result), DSM_OK);
  CHECK_EQUAL(result, 5);
  CHECK_EQUAL(dsm_payload_bytes(&owner.call, &feed.group, first), 0);
  CHECK_EQUAL(dsm_payload_bytes(&owner.call, &feed.group, late.stamp), 0);
  end(&owner);
}

/* The writer was killed before it applied the record. If a replica has the value, nothing is
 * lost. */
static void a_payload_is_lost(dsm_level level, bool applied) {
  dsm_sim_start(1);
  fixture owner = world();
  replica_fixture feed = replica_open(&owner, level, 0);
  uint64_t result, value[100];
  fixture_key key;
  fixture_key_make(&owner, &key, 0);
  pattern_fill(value, sizeof value, 7);
  dsm_part part = {value, sizeof value};
  dsm_op put = {
      .operation = DSM_OP_PUT, .key = key.key, .parts = &part, .value = {&part, 1, 7, part.length}};
  CHECK_EQUAL(dsm_oplog_append(&owner.call, &feed.group, 0, 0, &put), DSM_OK);
  if (applied)
    CHECK_EQUAL(dsm_replica_follow(&owner.call, &feed.group, 1, &DSM_FOLLOW_ALL), DSM_OK);
  CHECK_EQUAL(dsm_payload_drop(&owner.call, &feed.group, put.payload), DSM_OK);
  fixture_require(!replica_follow(&feed), "copies go on without the payload");
  for (unsigned replica = 0; replica < 3; replica++)
    if (applied)
      CHECK_EQUAL(replica_get(&feed, replica, 0).seed, 7);
    else
      CHECK_EQUAL(replica_add(&feed, replica, 0, 1, &result), DSM_NO_REPLICAS);
  CHECK_EQUAL(replica_put(&feed, 2, 0, 8, 64, &result), DSM_OK);
  replica_require_equal(&feed, 1);
  end(&owner);
}

int main(void) {
  outcomes_wait_for_their_writers(false);
  outcomes_wait_for_their_writers(true);
  a_source_is_resynchronizing();
  a_source_has_lost_a_log_too();
  timestamps_only_rise();
  changes_arrive(DSM_LEVEL_STRONG); /* consensus */
  requests_are_withdrawn();
  for (dsm_level level = DSM_LEVEL_SEQUENTIAL; level <= DSM_LEVEL_EVENTUAL; level++) {
    changes_arrive(level);
    partitions_heal(level, 0);
    a_payload_is_lost(level, true);
    a_payload_is_lost(level, false);
  }
  partitions_heal(DSM_LEVEL_EVENTUAL, 1);
  conditions_are_evaluated_in_order();
  sums_survive_puts();
  tombstones_are_collected();
  answers_wait(DSM_LEVEL_CAUSAL, true);
  answers_wait(DSM_LEVEL_EVENTUAL, false);
  return check_result("test_sim_replica");
}
