/* A replica that has no memory for its next log record must not hold up the work that frees memory:
 * the collection of tombstones, and its own repair. */
#include "os_sim.h"
#include "../../csrc/replica/anti_entropy.h"
#include "../../csrc/replica/follow.h"
#include "../../csrc/replica/link.h"
#include "../../csrc/replica/tombstones.h"
#include "check_main.h"
#include "replica_fixture.h"

#define STARVED 2u /* the replica that runs out of memory */
#define SHORT_KEYS 15000u
#define BACKLOG_FIRST 20000u /* the first key of the records that it cannot apply */
#define BACKLOG_KEYS 5u
#define BACKLOG_BYTES 100000u /* more than a backlog may take from the reserve */
#define KEYS (BACKLOG_FIRST + BACKLOG_KEYS)

static fixture begin(void) {
  fixture_shape shape = {"ctest-replica-full", 3, 1, 16, 4u << 20};
  dsm_sim_start(1);
  return fixture_create(&shape);
}

static void end(fixture *owner) {
  fixture_close(owner, true);
  dsm_sim_stop();
}

static void put_keys(replica_fixture *feed, unsigned replica, uint64_t first, uint64_t count,
                     uint64_t bytes) {
  uint64_t version;
  for (uint64_t key = first; key < first + count; key++)
    fixture_require(replica_put(feed, replica, key, key, bytes, &version) == DSM_OK, "put");
}

static void delete_keys(replica_fixture *feed, unsigned replica, uint64_t first, uint64_t count) {
  for (uint64_t key = first; key < first + count; key++)
    fixture_require(replica_delete(feed, replica, key) == DSM_OK, "delete");
}

static void cut_off(replica_fixture *feed, unsigned from) {
  CHECK_EQUAL(dsm_link_set(&feed->by->call, from, STARVED, &(dsm_link){.cut = true}), DSM_OK);
}

static dsm_status follow(replica_fixture *feed, unsigned replica) {
  return dsm_replica_follow(&feed->by->call, &feed->group, replica, &DSM_FOLLOW_ALL);
}

/* Lets another region take all memory, and heals the links. */
static void starve(replica_fixture *feed) {
  for (unsigned replica = 0; replica < 3; replica++) CHECK_EQUAL(follow(feed, replica), DSM_OK);
  for (uint64_t key = 0, refused = 0; refused < 200; key++) /* until every stripe refuses */
    refused = fixture_put(feed->by, key, key, 1000) == DSM_STORE_FULL ? refused + 1 : 0;
  dsm_link_heal(feed->by->call.space);
  CHECK_EQUAL(follow(feed, STARVED), DSM_STORE_FULL);
}

/* Does the background work. The repair lacks memory until the tombstones are collected. */
static void collect(replica_fixture *feed) {
  dsm_tombstones tombstones = {0};
  for (int step = 0; step < 5; step++) {
    CHECK_EQUAL(dsm_tombstones_step(&feed->by->call, &feed->group, &tombstones, true), DSM_OK);
    follow(feed, STARVED);
    dsm_reconcile_resync(&feed->by->call, &feed->group, STARVED, true);
  }
}

static void require_only_the_backlog(replica_fixture *feed) {
  replica_require_equal(feed, KEYS);
  for (uint64_t key = 0; key < KEYS; key++)
    fixture_require((replica_get(feed, STARVED, key).kind == ITEM_VALUE) == (key >= BACKLOG_FIRST),
                    "exactly the keys that were not deleted exist");
}

static void log_backlog_after_tombstones(replica_fixture *feed) {
  put_keys(feed, 0, 0, SHORT_KEYS, 16);
  delete_keys(feed, 0, 0, SHORT_KEYS);
  replica_follow(feed);
  cut_off(feed, 0);
  put_keys(feed, 0, BACKLOG_FIRST, BACKLOG_KEYS, BACKLOG_BYTES);
}

static void tombstones_before_its_backlog_are_collected(dsm_level level) {
  fixture owner = begin();
  replica_fixture feed = replica_open(&owner, level, 0);
  log_backlog_after_tombstones(&feed);
  starve(&feed);
  collect(&feed);
  require_only_the_backlog(&feed);
  end(&owner);
}

static void tombstones_after_its_backlog_are_collected(dsm_level level) {
  fixture owner = begin();
  replica_fixture feed = replica_open(&owner, level, 0);
  put_keys(&feed, 0, 0, SHORT_KEYS, 16);
  replica_follow(&feed);
  cut_off(&feed, 0);
  put_keys(&feed, 0, BACKLOG_FIRST, BACKLOG_KEYS, BACKLOG_BYTES);
  starve(&feed);
  delete_keys(&feed, 1, 0, SHORT_KEYS);
  CHECK_EQUAL(follow(&feed, 0), DSM_OK);
  collect(&feed);
  require_only_the_backlog(&feed);
  end(&owner);
}

/* The delete comes through another log, and overtakes the put. */
static void a_put_in_the_backlog_does_not_revive_a_deleted_key(void) {
  fixture owner = begin();
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  log_backlog_after_tombstones(&feed);
  put_keys(&feed, 0, SHORT_KEYS, 1, 16);
  CHECK_EQUAL(follow(&feed, 1), DSM_OK);
  delete_keys(&feed, 1, SHORT_KEYS, 1);
  starve(&feed);
  collect(&feed);
  require_only_the_backlog(&feed);
  end(&owner);
}

/* The replica has lost its position in one log, and cannot apply the other. */
static void a_lost_log_is_rejoined_so_that_tombstones_are_collected(void) {
  fixture owner = begin();
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  cut_off(&feed, 0);
  cut_off(&feed, 1);
  put_keys(&feed, 0, 0, SHORT_KEYS, 16);
  delete_keys(&feed, 0, 0, SHORT_KEYS);
  put_keys(&feed, 1, BACKLOG_FIRST, BACKLOG_KEYS, BACKLOG_BYTES);
  starve(&feed);
  CHECK_EQUAL(dsm_reconcile_resync(&owner.call, &feed.group, STARVED, true), DSM_STORE_FULL);
  collect(&feed);
  require_only_the_backlog(&feed);
  end(&owner);
}

/* Only the repair can free the values whose deletes the replica has missed. */
static void a_repair_frees_values_before_the_backlog_is_applied(void) {
  fixture owner = begin();
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  put_keys(&feed, 0, 0, 20, BACKLOG_BYTES);
  put_keys(&feed, 0, 20, DSM_OPLOG_SLOTS, 16);
  replica_follow(&feed);
  cut_off(&feed, 0);
  cut_off(&feed, 1);
  delete_keys(&feed, 0, 0, 20 + DSM_OPLOG_SLOTS); /* more than the log holds */
  put_keys(&feed, 1, BACKLOG_FIRST, BACKLOG_KEYS, BACKLOG_BYTES);
  starve(&feed);
  dsm_reconcile_resync(&owner.call, &feed.group, STARVED, true); /* may run out of memory first */
  require_only_the_backlog(&feed);
  end(&owner);
}

/* Each tombstone needs a slot beside the value that it replaces. */
static void a_repair_deletes_values_on_the_last_page(void) {
  fixture owner = begin();
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  put_keys(&feed, 0, 0, 2000, 1000);
  replica_follow(&feed);
  cut_off(&feed, 0);
  cut_off(&feed, 1);
  delete_keys(&feed, 0, 0, 2000);
  put_keys(&feed, 1, BACKLOG_FIRST, BACKLOG_KEYS, BACKLOG_BYTES);
  starve(&feed);
  CHECK_EQUAL(dsm_reconcile_resync(&owner.call, &feed.group, STARVED, true), DSM_STORE_FULL);
  uint64_t left = 0;
  for (uint64_t key = 0; key < 2000; key++)
    left += replica_get(&feed, STARVED, key).kind != ITEM_ABSENT;
  CHECK_EQUAL(left, 0);
  end(&owner);
}

int main(void) {
  tombstones_before_its_backlog_are_collected(DSM_LEVEL_EVENTUAL);
  tombstones_before_its_backlog_are_collected(DSM_LEVEL_CAUSAL);
  tombstones_before_its_backlog_are_collected(DSM_LEVEL_SEQUENTIAL);
  tombstones_after_its_backlog_are_collected(DSM_LEVEL_EVENTUAL);
  tombstones_after_its_backlog_are_collected(DSM_LEVEL_CAUSAL);
  a_put_in_the_backlog_does_not_revive_a_deleted_key();
  a_lost_log_is_rejoined_so_that_tombstones_are_collected();
  a_repair_frees_values_before_the_backlog_is_applied();
  a_repair_deletes_values_on_the_last_page();
  return check_result("test_sim_replica_full");
}
