/* The writes of the scenario, and their expected results. */
#include "divergence_scenario.h"

#include <stdlib.h>

#include "../../csrc/replica/anti_entropy.h"
#include "../../csrc/replica/follow.h"
#include "../../csrc/replica/link.h"
#include "../../csrc/replica/tombstones.h"

#define FAR 2u
#define WRITES (DSM_OPLOG_SLOTS + 50)

enum { UNTOUCHED, DROPPED, DROPPED_DELETE, COUNTER, SPENT, BUSY, LARGE, GONE, FROM_FAR, KEYS };

static void put(replica_fixture *feed, unsigned replica, uint64_t key, uint64_t seed,
                uint64_t bytes) {
  uint64_t version;
  fixture_require(replica_put(feed, replica, key, seed, bytes, &version) == DSM_OK, "put");
}

static void add(replica_fixture *feed, unsigned replica, uint64_t key) {
  uint64_t sum;
  if (feed->group.conflict) return put(feed, replica, key, 1, 64);
  fixture_require(replica_add(feed, replica, key, 1, &sum) == DSM_OK, "add");
}

static void remove_key(replica_fixture *feed, uint64_t key) {
  fixture_require(replica_delete(feed, 0, key) == DSM_OK, "delete");
}

static void collect(replica_fixture *feed) {
  dsm_tombstones tombstones = {0};
  for (int step = 0; step < 2; step++)
    fixture_require(dsm_tombstones_step(&feed->by->call, &feed->group, &tombstones, true) == DSM_OK,
                    "tombstones are collected");
}

round_result divergence_round(replica_fixture *feed, bool recompute) {
  dsm_reconcile_run run;
  dsm_reconcile_totals before = dsm_reconcile_read_totals(&feed->group);
  for (dsm_reconcile_start_round(&run, recompute); run.phase != DSM_RECONCILE_DONE;)
    fixture_require(dsm_reconcile_step(&feed->by->call, &feed->group, &run) == DSM_OK, "a step");
  dsm_reconcile_totals after = dsm_reconcile_read_totals(&feed->group);
  return (round_result){after.keys_compared - before.keys_compared,
                        after.keys_repaired - before.keys_repaired};
}

void divergence_require_exact_digests(replica_fixture *feed) {
  const dsm_group *group = &feed->group;
  uint64_t bytes = dsm_digest_cell_bytes(group->replica_count);
  uint8_t *saved = malloc(group->replica_count * bytes);
  for (unsigned replica = 0; replica < group->replica_count; replica++)
    memcpy(saved + replica * bytes, group->replicas[replica].digest->cells, bytes);
  fixture_require(divergence_round(feed, true).repaired == 0, "no difference was hidden");
  for (unsigned replica = 0; replica < group->replica_count; replica++)
    fixture_require(
        memcmp(saved + replica * bytes, group->replicas[replica].digest->cells, bytes) == 0,
        "a digest describes its objects");
  free(saved);
}

void divergence_create(const replica_kind *kind, fixture *by) {
  static const dsm_link cut = {.cut = true};
  replica_fixture feed = replica_scenario_open(by, kind);
  put(&feed, 0, UNTOUCHED, 1, 64);
  put(&feed, 0, DROPPED_DELETE, 1, 64);
  put(&feed, 0, GONE, 1, 64);
  add(&feed, 0, SPENT);
  replica_require_equal(&feed, KEYS);
  fixture_require(dsm_reconcile_drop_updates(&by->call, &feed.group, 1, 4) == DSM_OK, "drop");
  put(&feed, 0, DROPPED, 2, 64);
  remove_key(&feed, DROPPED_DELETE);
  remove_key(&feed, SPENT);
  add(&feed, 0, COUNTER);
  replica_follow(&feed);
  collect(&feed);
  for (unsigned node = 0; node < FAR; node++)
    fixture_require(dsm_link_set(&by->call, node, FAR, &cut) == DSM_OK &&
                        dsm_link_set(&by->call, FAR, node, &cut) == DSM_OK,
                    "cut");
  unsigned far = kind->level == DSM_LEVEL_SEQUENTIAL ? 0 : FAR;
  remove_key(&feed, GONE);
  put(&feed, 0, LARGE, 3, 9000);
  for (unsigned i = 1; i <= WRITES; i++) {
    put(&feed, 0, BUSY, i, 64);
    put(&feed, far, FROM_FAR, i, 64);
    if (i % 100 == 0) add(&feed, i % 200 ? far : 1, COUNTER);
  }
  replica_follow(&feed);
  dsm_link_heal(by->call.space);
}

void divergence_repair(const replica_kind *kind, fixture *by) {
  replica_fixture feed = replica_scenario_open(by, kind);
  for (int round = 0; replica_follow(&feed); round++)
    fixture_require(round < 10, "all replicas catch up");
  divergence_round(&feed, false);
  collect(&feed);
}

/* A replica that is open, and whose clock covers the busy writer, has that writer's keys. */
static void check_clocks(replica_fixture *feed) {
  const dsm_group *group = &feed->group;
  if (!dsm_replica_is_usable(feed->by->call.space, &group->replicas[FAR]) ||
      dsm_replica_applied(&group->replicas[FAR], 0) < dsm_replica_applied(&group->replicas[0], 0))
    return;
  for (uint64_t key = BUSY; key <= GONE; key++)
    fixture_require(item_equal(replica_get(feed, FAR, key), replica_get(feed, 0, key)),
                    "a vector clock claims nothing that the replica lacks");
}

void divergence_check(const replica_kind *kind, fixture *by) {
  fixture_retire_dead(by);
  replica_fixture feed = replica_scenario_open(by, kind);
  check_clocks(&feed);
  divergence_repair(kind, by);
  replica_require_equal(&feed, KEYS);
  for (uint64_t key = 0; key < KEYS; key++)
    fixture_require((replica_get(&feed, 1, key).kind == ITEM_ABSENT) ==
                        (key == DROPPED_DELETE || key == SPENT || key == GONE),
                    "deleted keys stay deleted, and no other key is lost");
  if (!kind->conflict) {
    fixture_require(replica_get(&feed, FAR, BUSY).seed == WRITES, "the last put wins");
    fixture_require(replica_get(&feed, 0, FROM_FAR).seed == WRITES, "on both sides");
    fixture_require(replica_get(&feed, FAR, COUNTER).seed == 1 + WRITES / 100,
                    "each addition counts once");
  }
  fixture_require(divergence_round(&feed, false).compared == 0, "equal replicas compare no key");
  divergence_require_exact_digests(&feed);
  fixture_check_clean(by);
}
