/* The corruptions, repairs and postconditions of the repair scenario. */
#include "repair_scenario.h"

#include <stdio.h>
#include <string.h>

#include "../../csrc/node/takeover.h"
#include "../../csrc/node/rebuild.h"
#include "../../csrc/object/check.h"
#include "../../csrc/repair/repair.h"
#include "../../csrc/stripe/stripe.h"
#include "balance_scenario.h"
#include "../../csrc/object/repair.h"

#define KEYS 24u

static uint64_t bytes_of(uint64_t key) {
  return key % 12 == 11 ? 5000 : key % 6 == 5 ? 3000 : 20 + key * 13 % 300;
}

static dsm_atomic_u64 *words_of(const fixture *by, uint32_t stripe) {
  return (dsm_atomic_u64 *)(void *)dsm_space_stripe_copy(by->call.space, 0, stripe);
}

static void flip_tables(fixture *by) {
  for (uint32_t stripe = 0; stripe < REPAIR_STRIPES; stripe++)
    dsm_store_relaxed_u64(words_of(by, stripe), dsm_load_relaxed_u64(words_of(by, stripe)) ^ 512);
}

static void zero_stripe_copies(fixture *by) {
  for (uint32_t stripe = 0; stripe < REPAIR_STRIPES; stripe++)
    memset(words_of(by, stripe), 0, sizeof(dsm_stripe_copy_shm));
}

/* Flips a bit in every third object and every fourth slot. */
static void flip_objects(fixture *by) {
  for (uint64_t number = 0; number < KEYS; number++) {
    fixture_key key;
    dsm_found found;
    fixture_key_make(by, &key, number);
    uint32_t stripe = dsm_key_stripe(by->call.space, key.key.hash);
    if (dsm_table_find(&by->call, 0, stripe, &key.key, &found) != DSM_OK || !found.offset) continue;
    uint8_t *object = (uint8_t *)dsm_object_at(by->call.space, 0, found.offset);
    if (number % 3 == 0) object[found.header.value_offset + 3] ^= 4;
    if (number % 4 == 1) dsm_store_relaxed_u64(found.slot, found.slot_word ^ 1ull << 50);
  }
}

static void zero_all(fixture *by) {
  memset(by->call.space->nodes[0].base, 0,
         by->call.space->layout.stripe_copies + REPAIR_STRIPES * sizeof(dsm_stripe_copy_shm));
  memset(by->call.space->nodes[0].base + by->call.space->layout.pages, 0,
         64 * sizeof(dsm_page_shm) + by->call.space->layout.data_page * sizeof(dsm_page_shm));
}

static void unlink_it(fixture *by) {
  char name[DSM_SEGMENT_NAME_BYTES];
  dsm_segment_name(name, dsm_space_control(by->call.space)->config.name, 0);
  dsm_os_segment_unlink(name);
}

/* Corrupts each part that a takeover verifies: header, arena, stripe copy and route copy. */
static void flip_parts(fixture *by) {
  const dsm_space *space = by->call.space;
  dsm_node_shm *header = dsm_space_node(space, 0);
  header->config_check ^= 32;
  dsm_atomic_u64 *words[] = {&header->arena.free_pages, &header->arena.unbacked,
                             dsm_space_node_route(space, 0, 1), words_of(by, 1)};
  for (unsigned i = 0; i < sizeof words / sizeof *words; i++)
    dsm_store_relaxed_u64(words[i], dsm_load_relaxed_u64(words[i]) ^ 1024);
}

const repair_scenario repair_scenarios[] = {
    {"table words", flip_tables, REPAIR_IN_PLACE, 3, 1},
    {"stripe_copies", zero_stripe_copies, REPAIR_IN_PLACE, 3, 1},
    {"objects and slots", flip_objects, REPAIR_IN_PLACE, 3, 2},
    {"parts", flip_parts, REPAIR_TAKEOVER, 3, 1},
    {"everything", zero_all, REPAIR_REPLACE, 3, 2},
    {"unlinked", unlink_it, REPAIR_REPLACE, 3, 1},
    {"an only node, unlinked", unlink_it, REPAIR_REPLACE, 1, 1},
};
const unsigned repair_scenario_count = sizeof repair_scenarios / sizeof *repair_scenarios;

fixture repair_scenario_begin(const repair_scenario *self, const char *cluster, uint32_t replicas) {
  fixture_shape shape = {cluster, self->nodes, replicas, REPAIR_STRIPES, 1u << 20};
  fixture owner = fixture_create(&shape);
  for (uint64_t number = 0; number < KEYS; number++)
    fixture_require(fixture_put(&owner, number, number + 7, bytes_of(number)) == DSM_OK, "put");
  return owner;
}

/* Replaces the segments as the coordinator does. Then removes any temporary node and rebalances. */
static void replace(fixture *by) {
  dsm_call *call = &by->call;
  bool intact = true;
  dsm_nodes_catch_up(call);
  for (unsigned node = 0; node < call->space->node_count; node++) {
    dsm_loss loss = dsm_loss_detect(call, node, true);
    if (loss == DSM_LOSS_NONE) continue;
    dsm_status status = dsm_rebuild(call, node, loss);
    if (status == DSM_OK) continue;
    intact = false;
    fprintf(stderr, "%s: rebuilding: %s, %s\n", fixture_scenario, dsm_status_name(status),
            call->fault.what);
  }
  if (intact) dsm_rebuild_remove_temporaries(call);
  balance_scenario_complete(by, false);
}

void repair_scenario_repair(const repair_scenario *self, fixture *by) {
  if (self->way == REPAIR_REPLACE) replace(by);
  if (self->way == REPAIR_TAKEOVER) dsm_takeover(&by->call, 0);
  for (uint32_t stripe = 0; self->way == REPAIR_IN_PLACE && stripe < REPAIR_STRIPES; stripe++)
    dsm_stripe_repair(&by->call, stripe);
}

static void require_keys(fixture *by, const char *what) {
  for (uint64_t number = 0; number < KEYS; number++) {
    item wanted = {ITEM_VALUE, bytes_of(number), number + 7};
    fixture_require(item_equal(fixture_get_despite(by, number), wanted), what);
  }
}

static uint32_t nodes_up(fixture *by) {
  uint32_t up = 0;
  for (unsigned node = 0; node < DSM_NODES_MAX; node++) {
    dsm_node_entry entry;
    fixture_require(dsm_nodes_read(&by->call, node, &entry) == DSM_OK, "the table holds");
    fixture_require(entry.state == DSM_NODE_UP || entry.state == DSM_NODE_FREE, "at rest");
    up += entry.state == DSM_NODE_UP;
  }
  return up;
}

void repair_scenario_verify(const repair_scenario *self, fixture *by) {
  require_keys(by, "reads are right at once");
  /* Reaping the dead raises an epoch that was about to be raised, as service threads do at once. */
  fixture_retire_dead(by);
  repair_scenario_repair(self, by);
  dsm_check_report report;
  fixture_require(dsm_check(&by->call, true, NULL, NULL, &report) == DSM_OK, "check runs");
  require_keys(by, "nothing is lost");
  fixture_require(nodes_up(by) == self->nodes, "there are as many nodes as before");
  for (uint64_t number = 0; number < KEYS; number++) {
    dsm_status status = fixture_put(by, number, number, 100);
    if (status != DSM_OK) fprintf(stderr, "%s, %s\n", dsm_status_name(status), by->call.fault.what);
    fixture_require(status == DSM_OK, "puts go on");
  }
  fixture_check_clean(by);
}
