/* The operations of the replicated region scenario, and their expected results. */
#include "replica_scenario.h"

#include "../../csrc/base/crash.h"
#include "../../csrc/replica/tombstones.h"
#include "../../csrc/replica/apply.h"

#define REPLICAS 3u

enum { COUNTER, SMALL, LARGE, GONE, SPENT, KEYS };

const replica_kind replica_kinds[] = {
    {"sequential", DSM_LEVEL_SEQUENTIAL, 0, false}, {"causal", DSM_LEVEL_CAUSAL, 0, false},
    {"eventual", DSM_LEVEL_EVENTUAL, 0, false},     {"siblings", DSM_LEVEL_EVENTUAL, 1, false},
    {"consensus", DSM_LEVEL_SEQUENTIAL, 0, true},
};

static void collect(replica_fixture *feed) {
  dsm_tombstones tombstones = {0};
  for (int step = 0; step < 2; step++)
    fixture_require(dsm_tombstones_step(&feed->by->call, &feed->group, &tombstones, true) == DSM_OK,
                    "deletions are collected");
}

/* Loses the object at the only replica with its latest put, as a lost segment would. No kills
 * here. */
static void lose_object(const replica_fixture *feed, unsigned replica, uint64_t number) {
  void (*hook)(const char *) = dsm_crash_hook;
  fixture copy = *feed->by;
  copy.region = feed->group.replicas[replica].copy;
  dsm_crash_hook = NULL;
  fixture_require(fixture_delete(&copy, number) == DSM_OK, "an object is lost");
  dsm_fetch_add_relaxed_u64(&feed->group.replicas[replica].state->losses, 1);
  dsm_crash_hook = hook;
}

static bool add_and_delete(replica_fixture *feed, unsigned replica) {
  uint64_t sum;
  return replica_add(feed, replica, SPENT, 1, &sum) == DSM_OK &&
         replica_delete(feed, replica, SPENT) == DSM_OK;
}

replica_fixture replica_scenario_open(fixture *by, const replica_kind *kind) {
  return kind->uses_consensus ? replica_open_consensus(by)
                              : replica_open(by, kind->level, kind->conflict);
}

void replica_scenario_work(const replica_kind *kind, replica_tally *self, fixture *by,
                           unsigned from) {
  replica_fixture feed = replica_scenario_open(by, kind);
  uint64_t result;
  for (unsigned i = 0; i < REPLICAS; i++) {
    unsigned replica = (from + i) % REPLICAS;
    if (!kind->conflict) {
      self->started++;
      fixture_require(replica_add(&feed, replica, COUNTER, 1, &result) == DSM_OK, "add");
      self->added++;
    }
    self->pending = self->large + 1;
    fixture_require(replica_put(&feed, replica, LARGE, self->pending, 9000, &result) == DSM_OK,
                    "put large");
    self->large = self->pending;
    if (i == REPLICAS - 1) lose_object(&feed, replica, LARGE);
    fixture_require(replica_put(&feed, replica, SMALL, 7, 64, &result) == DSM_OK, "put small");
    fixture_require(replica_put(&feed, replica, GONE, 7, 64, &result) == DSM_OK, "put");
    fixture_require(kind->conflict || add_and_delete(&feed, replica), "a counter comes and goes");
    fixture_require(replica_delete(&feed, replica, GONE) == DSM_OK, "delete");
    if (i == 0) dsm_replica_lose(by->call.space, &feed.group, (replica + 1) % REPLICAS, 0);
    for (int round = 0; replica_follow(&feed); round++)
      fixture_require(round < 10, "all copies catch up");
  }
  collect(&feed);
}

void replica_scenario_verify(const replica_kind *kind, const replica_tally *self, fixture *by) {
  fixture_retire_dead(by);
  replica_fixture feed = replica_scenario_open(by, kind);
  replica_require_equal(&feed, KEYS);
  if (!kind->conflict) {
    uint64_t sum, before = replica_get(&feed, 0, SPENT).seed;
    for (unsigned replica = 0; replica < REPLICAS; replica++)
      fixture_require(replica_add(&feed, replica, SPENT, 1, &sum) == DSM_OK, "add again");
    replica_require_equal(&feed, KEYS);
    fixture_require(replica_get(&feed, 0, SPENT).seed == before + REPLICAS,
                    "a deleted counter begins anew, in whichever copies it still lies");
    sum = replica_get(&feed, 0, COUNTER).seed;
    fixture_require(self->added <= sum && sum <= self->started, "each addition counts once");
    uint64_t large = replica_get(&feed, 1, LARGE).seed;
    fixture_require(large == self->large || large == self->pending, "the latest put is there");
    for (unsigned replica = 0; sum && replica < REPLICAS; replica++)
      fixture_require(dsm_group_ordered(&feed.group) ||
                          dsm_load_relaxed_u32(&feed.group.replicas[replica].state->counted),
                      "a put at any replica would replace the additions");
  }
  for (uint64_t key = 0; key < KEYS; key++) {
    dsm_status status = replica_delete(&feed, 0, key);
    fixture_require(status == DSM_OK || status == DSM_NOT_FOUND, "delete at the end");
  }
  replica_require_equal(&feed, KEYS);
  collect(&feed);
  fixture_check_clean(by);
}
