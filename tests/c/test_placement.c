/* Tests placement as nodes join and leave. Shares must be even and match a direct calculation,
 * moves must be few, and every node list must be valid. */
#include <stdlib.h>
#include <string.h>

#include "../../csrc/proto/placement.h"
#include "../../csrc/proto/hash_ring.h"
#include "check_main.h"

#define STRIPES_MAX 4096u
#define NODES DSM_PLACEMENT_NODES_MAX

static dsm_placement_list lists[STRIPES_MAX], before[STRIPES_MAX];
static uint32_t weights[NODES];

static uint64_t random_state = 88172645463325252ull;
static uint64_t next_random(uint64_t bound) {
  random_state ^= random_state << 13;
  random_state ^= random_state >> 7;
  random_state ^= random_state << 17;
  return random_state % bound;
}

static void plan(uint32_t stripes, uint32_t copies, uint32_t virtual_nodes) {
  dsm_placement_rules placement = {stripes, copies, weights, virtual_nodes};
  void *scratch = malloc(dsm_placement_bytes(&placement));
  memcpy(before, lists, sizeof lists);
  CHECK_EQUAL(dsm_placement_plan(&placement, scratch, lists), DSM_OK);
  free(scratch);
}

static bool has(const dsm_placement_list *list, uint32_t copies, uint32_t node) {
  for (uint32_t place = 0; place < copies; place++)
    if (list->nodes[place] == node) return true;
  return false;
}

/* Counts the new replicas: nodes in a list that were not in it before. */
static uint64_t copies_created(uint32_t stripes, uint32_t copies) {
  uint64_t created = 0;
  for (uint32_t stripe = 0; stripe < stripes; stripe++)
    for (uint32_t place = 0; place < copies; place++)
      created += !has(&before[stripe], DSM_PLACEMENT_COPIES_MAX, lists[stripe].nodes[place]);
  return created;
}

static uint32_t usable(void) {
  uint32_t count = 0;
  for (uint32_t node = 0; node < NODES; node++) count += weights[node] != 0;
  return count;
}

static void check_lists(uint32_t stripes, uint32_t copies) {
  uint32_t wanted = copies < usable() ? copies : usable();
  for (uint32_t stripe = 0; stripe < stripes; stripe++)
    for (uint32_t place = 0; place < DSM_PLACEMENT_COPIES_MAX; place++) {
      uint8_t node = lists[stripe].nodes[place];
      if (place >= wanted) {
        CHECK_EQUAL(node, DSM_PLACEMENT_NO_NODE);
        continue;
      }
      CHECK(node < NODES && weights[node] > 0);
      CHECK(!has(&lists[stripe], place, node));
    }
}

static uint64_t load_of(uint32_t stripes, uint32_t node, uint32_t first, uint32_t last) {
  uint64_t load = 0;
  for (uint32_t stripe = 0; stripe < stripes; stripe++)
    for (uint32_t place = first; place < last; place++) load += lists[stripe].nodes[place] == node;
  return load;
}

/* With equal weights every node has its share of every place, give or take a few. */
static void check_even(uint32_t stripes, uint32_t copies, uint32_t slack) {
  uint64_t sum = 0;
  for (uint32_t node = 0; node < NODES; node++) sum += weights[node];
  for (uint32_t node = 0; node < NODES; node++)
    for (uint32_t place = 0; place < copies; place++) {
      uint64_t share = (uint64_t)stripes * weights[node] / sum;
      uint64_t load = load_of(stripes, node, place, place + 1);
      CHECK(load + slack >= share && load <= share + 1 + slack);
    }
}

static void come_and_go(uint32_t stripes, uint32_t copies, uint32_t virtual_nodes) {
  memset(weights, 0, sizeof weights);
  memset(lists, 0xFF, sizeof lists);
  for (uint32_t node = 0; node < 4; node++) weights[node] = 1000;
  plan(stripes, copies, virtual_nodes);
  check_lists(stripes, copies);
  check_even(stripes, copies, 1);
  plan(stripes, copies, virtual_nodes);
  CHECK(memcmp(lists, before, sizeof lists) == 0);
  for (uint32_t round = 0; round < 24; round++) {
    uint32_t node = (uint32_t)next_random(9);
    bool adds = weights[node] == 0;
    if (!adds && usable() <= copies + 1) continue;
    uint64_t leaves = load_of(stripes, node, 0, copies);
    weights[node] = adds ? 1000 : 0;
    plan(stripes, copies, virtual_nodes);
    uint64_t created = copies_created(stripes, copies);
    uint64_t ideal = adds ? (uint64_t)stripes * copies / usable() : leaves;
    CHECK(created * 100 <= ideal * 105 + 400);
    CHECK(!adds || created * 100 + 400 >= ideal * 90);
    check_lists(stripes, copies);
    check_even(stripes, copies, 2);
    plan(stripes, copies, virtual_nodes);
    CHECK(memcmp(lists, before, sizeof lists) == 0);
  }
}

static void weights_count(void) {
  memset(weights, 0, sizeof weights);
  memset(lists, 0xFF, sizeof lists);
  weights[0] = weights[1] = weights[2] = 1000;
  weights[3] = 3000;
  plan(1024, 1, 160);
  check_even(1024, 1, 1);
  CHECK(load_of(1024, 3, 0, 1) >= 511);
  weights[3] = 1000;
  plan(1024, 1, 160);
  uint64_t moves = copies_created(1024, 1);
  CHECK(moves >= 255 && moves <= 258);
  check_even(1024, 1, 1);
  /* No node can have more than one replica of every stripe. */
  weights[3] = 60000;
  plan(1024, 2, 160);
  check_lists(1024, 2);
  CHECK(load_of(1024, 3, 0, 2) >= 1000);
}

/* One list has lost its primary, and another is corrupt. */
static void holes_are_filled(void) {
  memset(weights, 0, sizeof weights);
  for (uint32_t node = 0; node < 5; node++) weights[node] = 1000;
  memset(lists, 0xFF, sizeof lists);
  plan(512, 2, 160);
  lists[7].nodes[0] = lists[7].nodes[1];
  lists[8].nodes[1] = 200;
  lists[9].nodes[0] = DSM_PLACEMENT_NO_NODE;
  plan(512, 2, 160);
  check_lists(512, 2);
  CHECK_EQUAL(copies_created(512, 2) <= 4, 1);
}

/* The naive twin of a first plan with one replica: scan all points for the nearest one clockwise
 * whose node is below its bound. */
static void first_plan_follows_the_ring(uint32_t virtual_nodes) {
  enum { STRIPES = 256, COUNT = 8 };
  uint32_t loads[COUNT] = {0};
  memset(weights, 0, sizeof weights);
  memset(lists, 0xFF, sizeof lists);
  for (uint32_t node = 0; node < COUNT; node++) weights[node] = 1000;
  plan(STRIPES, 1, virtual_nodes);
  for (uint32_t stripe = 0; stripe < STRIPES; stripe++) {
    uint64_t nearest = UINT64_MAX, start = dsm_hash_ring_integer_position(stripe);
    uint32_t expected = 0;
    for (uint32_t node = 0; node < COUNT; node++)
      for (uint64_t i = 0; i < virtual_nodes && loads[node] < STRIPES / COUNT; i++) {
        uint64_t distance = dsm_hash64(&i, sizeof i, dsm_hash_ring_integer_position(node)) - start;
        if (distance > nearest) continue;
        nearest = distance;
        expected = node;
      }
    loads[expected]++;
    CHECK_EQUAL(lists[stripe].nodes[0], expected);
  }
}

static void invalid_rules_are_refused(void) {
  dsm_placement_rules placement = {16, 1, weights, 1};
  memset(weights, 0, sizeof weights);
  weights[1] = 1;
  void *scratch = malloc(dsm_placement_bytes(&placement));
  memset(weights, 0, sizeof weights);
  CHECK_EQUAL(dsm_placement_plan(&placement, scratch, lists), DSM_USAGE);
  weights[1] = 1;
  placement.copies = 0;
  CHECK_EQUAL(dsm_placement_plan(&placement, scratch, lists), DSM_USAGE);
  placement.copies = DSM_PLACEMENT_COPIES_MAX + 1;
  CHECK_EQUAL(dsm_placement_plan(&placement, scratch, lists), DSM_USAGE);
  placement.copies = 3;
  placement.virtual_nodes = 0;
  CHECK_EQUAL(dsm_placement_plan(&placement, scratch, lists), DSM_USAGE);
  placement.virtual_nodes = 1;
  CHECK_EQUAL(dsm_placement_plan(&placement, scratch, lists), DSM_OK);
  check_lists(16, 3); /* one usable node: lists of one */
  free(scratch);
}

int main(void) {
  for (uint32_t copies = 1; copies <= 3; copies++) {
    come_and_go(1024, copies, 160);
    come_and_go(64, copies, 100 + copies);
    come_and_go(4096, copies, 200 + copies);
  }
  first_plan_follows_the_ring(1);
  first_plan_follows_the_ring(160);
  weights_count();
  holes_are_filled();
  invalid_rules_are_refused();
  return check_result("placement");
}
