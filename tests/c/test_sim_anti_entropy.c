/* Anti-entropy in the simulated system: its arithmetic, its cost, wrong digests, and replicas that
 * stay open while they are resynchronized. */
#include "os_sim.h"
#include "../../csrc/replica/anti_entropy.h"
#include "../../csrc/replica/digest.h"
#include "../../csrc/replica/follow.h"
#include "../../csrc/replica/link.h"
#include "../../csrc/replica/residue.h"
#include "../../csrc/replica/tombstones.h"
#include "check_main.h"
#include "divergence_scenario.h"

static fixture begin(uint32_t stripes) {
  fixture_shape shape = {"ctest-anti-entropy", 3, 1, stripes, 32u << 20};
  dsm_sim_start(stripes);
  return fixture_create(&shape);
}

static void end(fixture *owner) {
  fixture_close(owner, true);
  dsm_sim_stop();
}

static void put_keys(replica_fixture *feed, unsigned replica, uint64_t count, uint64_t seed) {
  uint64_t version;
  for (uint64_t key = 0; key < count; key++)
    fixture_require(replica_put(feed, replica, key, seed, 16, &version) == DSM_OK, "put");
}

static void diverge(replica_fixture *feed, uint64_t count, uint64_t seed) {
  CHECK_EQUAL(dsm_reconcile_drop_updates(&feed->by->call, &feed->group, 2, count), DSM_OK);
  put_keys(feed, 0, count, seed);
  replica_follow(feed);
}

static void residues_match_wide_arithmetic(void) {
  const uint64_t edges[] = {1, 2, DSM_RESIDUE_GAP, DSM_RESIDUE_PRIME - 2, DSM_RESIDUE_PRIME - 1};
  uint64_t random = 1;
  for (unsigned i = 0; i < 5000; i++) {
    uint64_t left = i < 25 ? edges[i % 5] : 1 + random_below(&random, DSM_RESIDUE_PRIME - 1);
    uint64_t right = i < 25 ? edges[i / 5] : random_below(&random, DSM_RESIDUE_PRIME);
    CHECK(dsm_residue_multiply(left, right) == (unsigned __int128)left * right % DSM_RESIDUE_PRIME);
    CHECK(dsm_residue_subtract(dsm_residue_add(left, right), right) == left);
    CHECK(dsm_residue_multiply(left, dsm_residue_invert(left)) == 1);
  }
}

/* Only differing keys are read. Each is compared once for every pull that still sees it differ. */
static void cost_follows_the_difference(uint32_t stripes, uint64_t keys, uint64_t differing) {
  fixture owner = begin(stripes);
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  put_keys(&feed, 0, keys, 1);
  replica_follow(&feed);
  diverge(&feed, differing, 2);
  CHECK_EQUAL(replica_get(&feed, 2, 0).seed, 1);
  round_result round = divergence_round(&feed, false);
  CHECK_EQUAL(round.repaired, differing);
  CHECK(differing > 8000 || round.compared <= 3 * differing);
  replica_require_equal(&feed, keys);
  CHECK_EQUAL(replica_get(&feed, 2, differing - 1).seed, 2);
  divergence_require_exact_digests(&feed);
  end(&owner);
}

static void corrupt_digests_hide_nothing(void) {
  fixture owner = begin(4);
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  dsm_digest_shm *near = feed.group.replicas[0].digest, *far = feed.group.replicas[2].digest;
  uint64_t bytes = dsm_digest_cell_bytes(3), random = 7;
  for (uint64_t trial = 1; trial <= 12; trial++) {
    diverge(&feed, 50, trial);
    if (trial % 3 == 0)
      far->cells[random_below(&random, bytes / 8)] ^= 1ull << random_below(&random, 64);
    else if (trial % 3 == 1)
      memcpy(far->cells, near->cells, bytes);
    else
      for (unsigned replica = 0; replica < 3; replica++)
        memset(feed.group.replicas[replica].digest->cells, 0, bytes);
    CHECK_EQUAL(divergence_round(&feed, false).repaired, 50);
    divergence_require_exact_digests(&feed);
  }
  /* A digest that is consistent in itself is only exposed by the audit. */
  diverge(&feed, 50, 99);
  memcpy(far->blocks, near->blocks, sizeof far->blocks);
  memcpy(far->cells, near->cells, bytes);
  CHECK_EQUAL(divergence_round(&feed, false).repaired, 0);
  for (unsigned i = 0; i < 3 * 4; i++)
    CHECK_EQUAL(dsm_digest_audit_step(&owner.call, &feed.group), DSM_OK);
  CHECK(dsm_digest_complete(&feed.group.replicas[0]));
  CHECK_EQUAL(divergence_round(&feed, false).repaired, 50);
  end(&owner);
}

static void writes_continue_during_a_rebuild(void) {
  fixture owner = begin(16);
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  dsm_digest_discard(&feed.group.replicas[0]);
  for (uint64_t step = 1; !dsm_digest_complete(&feed.group.replicas[0]); step++) {
    put_keys(&feed, 0, 20 * step, step);
    CHECK_EQUAL(dsm_digest_rebuild_step(&owner.call, &feed.group, 0), DSM_OK);
  }
  replica_follow(&feed);
  divergence_require_exact_digests(&feed);
  end(&owner);
}

static void a_tombstone_waits_for_a_replica_that_missed_it(uint8_t conflict, bool counter) {
  fixture owner = begin(4);
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, conflict);
  uint64_t result, empty = fixture_used_pages(&owner);
  dsm_tombstones tombstones = {0};
  CHECK_EQUAL(counter ? replica_add(&feed, 0, 0, 1, &result)
                      : replica_put(&feed, 0, 0, 1, 64, &result),
              DSM_OK);
  CHECK_EQUAL(dsm_reconcile_drop_updates(&owner.call, &feed.group, 2, 1), DSM_OK);
  CHECK_EQUAL(replica_delete(&feed, 0, 0), DSM_OK);
  replica_follow(&feed);
  for (int step = 0; step < 4; step++)
    dsm_tombstones_step(&owner.call, &feed.group, &tombstones, true);
  CHECK(replica_get(&feed, 2, 0).kind != ITEM_ABSENT);
  CHECK_EQUAL(divergence_round(&feed, false).repaired, 1);
  for (unsigned replica = 0; replica < 3; replica++)
    CHECK_EQUAL(replica_get(&feed, replica, 0).kind, ITEM_ABSENT);
  for (int step = 0; step < 2; step++)
    dsm_tombstones_step(&owner.call, &feed.group, &tombstones, true);
  CHECK_EQUAL(fixture_used_pages(&owner), empty);
  end(&owner);
}

static bool always(void *context, const dsm_present *object) {
  (void)context, (void)object;
  return true;
}

/* A round that meets a sweep halfway does not undo its work, even if another collector has just
 * found that a replica missed a delete. */
static void swept_tombstones_are_not_copied_back(uint64_t missed) {
  fixture owner = begin(4), home = owner;
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  dsm_tombstones other = {0};
  fixture_key key;
  put_keys(&feed, 0, 2, 1);
  CHECK_EQUAL(dsm_reconcile_drop_updates(&owner.call, &feed.group, 2, missed), DSM_OK);
  CHECK_EQUAL(replica_delete(&feed, 0, 1), DSM_OK);
  CHECK_EQUAL(dsm_tombstones_step(&owner.call, &feed.group, &other, true), DSM_OK);
  CHECK_EQUAL(replica_delete(&feed, 0, 0), DSM_OK);
  replica_follow(&feed);
  dsm_store_release_u64(&feed.group.rounds->swept, dsm_replica_applied(&feed.group.replicas[0], 0));
  home.region = feed.group.replicas[0].copy;
  fixture_key_make(&home, &key, 0);
  CHECK_EQUAL(dsm_digest_delete_if(&owner.call, &feed.group, 0, &key.key, always, NULL), DSM_OK);
  CHECK_EQUAL(dsm_tombstones_step(&owner.call, &feed.group, &other, true), DSM_OK);
  round_result round = divergence_round(&feed, false);
  CHECK(round.compared > 0);
  CHECK_EQUAL(round.repaired, missed);
  end(&owner);
}

/* The middle replica has missed both the put and the delete, and must pass the delete on. */
static void a_needed_tombstone_spreads_around_a_cut_link(void) {
  static const dsm_link cut = {.cut = true};
  fixture owner = begin(4);
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  dsm_tombstones tombstones = {0};
  CHECK_EQUAL(dsm_reconcile_drop_updates(&owner.call, &feed.group, 1, 2), DSM_OK);
  put_keys(&feed, 0, 1, 1);
  CHECK_EQUAL(dsm_reconcile_drop_updates(&owner.call, &feed.group, 2, 1), DSM_OK);
  CHECK_EQUAL(replica_delete(&feed, 0, 0), DSM_OK);
  replica_follow(&feed);
  for (int step = 0; step < 2; step++)
    dsm_tombstones_step(&owner.call, &feed.group, &tombstones, true);
  CHECK_EQUAL(dsm_link_set(&owner.call, 0, 2, &cut), DSM_OK);
  CHECK_EQUAL(dsm_link_set(&owner.call, 2, 0, &cut), DSM_OK);
  divergence_round(&feed, false);
  for (unsigned replica = 0; replica < 3; replica++)
    CHECK_EQUAL(replica_get(&feed, replica, 0).kind, ITEM_ABSENT);
  end(&owner);
}

static void an_eventual_replica_stays_open(void) {
  static const dsm_link cut = {.cut = true};
  fixture owner = begin(4);
  replica_fixture feed = replica_open(&owner, DSM_LEVEL_EVENTUAL, 0);
  const dsm_replica *far = &feed.group.replicas[2];
  uint64_t stamp, steps = 0;
  dsm_reconcile_run run;
  for (unsigned node = 0; node < 2; node++)
    CHECK_EQUAL(dsm_link_set(&owner.call, node, 2, &cut), DSM_OK);
  put_keys(&feed, 0, 2000, 1);
  CHECK(!dsm_reconcile_start_resync(&owner.call, &feed.group, 2, true, &run));
  dsm_link_heal(owner.call.space);
  CHECK(dsm_reconcile_start_resync(&owner.call, &feed.group, 2, true, &run));
  for (; run.phase != DSM_RECONCILE_DONE; steps++) {
    CHECK(dsm_replica_is_usable(owner.call.space, far));
    CHECK_EQUAL(dsm_replica_applied(far, 0), 0);
    CHECK_EQUAL(replica_put(&feed, 2, 2000 + steps, 1, 16, &stamp), DSM_OK);
    CHECK_EQUAL(replica_put(&feed, 0, 3000 + steps, 1, 16, &stamp), DSM_OK);
    CHECK_EQUAL(dsm_replica_follow(&owner.call, &feed.group, 2, &DSM_FOLLOW_ALL), DSM_OK);
    CHECK_EQUAL(dsm_reconcile_step(&owner.call, &feed.group, &run), DSM_OK);
  }
  CHECK(steps > 10);
  CHECK_EQUAL(dsm_replica_applied(far, 0), stamp);
  replica_require_equal(&feed, 3000 + steps);
  end(&owner);
}

int main(void) {
  residues_match_wide_arithmetic();
  cost_follows_the_difference(1, 3000, 10);
  cost_follows_the_difference(64, 20000, 7000);
  cost_follows_the_difference(64, 20000, 15000);
  cost_follows_the_difference(8192, 1000, 300);
  corrupt_digests_hide_nothing();
  writes_continue_during_a_rebuild();
  a_tombstone_waits_for_a_replica_that_missed_it(0, false);
  a_tombstone_waits_for_a_replica_that_missed_it(0, true);
  a_tombstone_waits_for_a_replica_that_missed_it(1, false);
  swept_tombstones_are_not_copied_back(0);
  swept_tombstones_are_not_copied_back(1);
  a_needed_tombstone_spreads_around_a_cut_link();
  an_eventual_replica_stays_open();
  return check_result("test_sim_anti_entropy");
}
