/* Tests a process that runs out of descriptors or memory, in the simulated system. Each system call
 * of each operation fails once, and then fails together with all later calls. A local failure must
 * never affect others: no process is declared dead, no data is lost, and no file is unlinked. */
#include <stdio.h>
#include <string.h>

#include "../../csrc/array/array_directory.h"
#include "../../csrc/node/array_watch.h"
#include "../../csrc/node/node_lifecycle.h"
#include "../../csrc/node/rebuild.h"
#include "../../csrc/node/registry.h"
#include "../../csrc/node/watch.h"
#include "os_sim.h"
#include "../../csrc/repair/repair.h"
#include "check_main.h"
#include "array_repair_scenario.h"
#include "leaks_ignored.h"
#include "../../csrc/object/repair.h"

#define CLUSTER "ctest-own-errors"
#define NODES 3u
#define KEYS 24u

typedef struct scene {
  fixture owner, poor, witness;
  uint32_t owner_pid, poor_pid, witness_pid;
} scene;

typedef struct deed {
  const char *what;
  void (*act)(scene *self);
  void (*prepare)(scene *self); /* an earlier action of another process, or NULL */
  uint32_t created;             /* the number of segments that it adds */
} deed;

static void open_array(scene *self) {
  dsm_array array;
  if (array_repair_scenario_open(&self->poor, &array) == DSM_OK) dsm_array_close(&array);
}

/* The primary's file is gone, and a backup left. */
static void lose_copy(scene *self) {
  char name[DSM_ARRAY_SEGMENT_NAME_BYTES];
  uint32_t entry;
  uint64_t number;
  dsm_sim_process_run(self->witness_pid);
  array_repair_scenario_find(&self->witness, &entry, &number);
  dsm_array_segment_name(name, self->witness.call.space, number, 0);
  fixture_require(dsm_os_segment_unlink(name) == DSM_OK, "a file is lost");
}

static void check_arrays(scene *self) {
  static dsm_array_watch watch;
  dsm_atomic_u32 stop = 0;
  memset(&watch, 0, sizeof watch);
  for (int deep = 1; deep >= 0; deep--)
    dsm_array_watch_poll(&watch, self->poor.cluster, deep, &stop);
}

static void check_segments(scene *self) {
  for (unsigned node = 0; node < NODES; node++) {
    dsm_loss loss = dsm_loss_detect(&self->poor.call, node, true);
    fixture_require(loss == DSM_LOSS_NONE, "no segment is lost");
  }
}

static void reap(void *context, uint32_t participant, uint32_t incarnation, dsm_ending ending,
                 uint64_t noticed_ns) {
  (void)context, (void)participant, (void)incarnation, (void)ending, (void)noticed_ns;
  fixture_require(false, "nobody has ended");
}

static void check_processes(scene *self) {
  dsm_watch watch;
  dsm_space *space = self->poor.call.space;
  bool retired;
  if (dsm_watch_open(&watch, space) == DSM_OK) {
    for (int attempts = 0; attempts < 2; attempts++) dsm_watch_refresh(&watch, space, reap, NULL);
    dsm_watch_wait(&watch, space, 0, reap, NULL);
  }
  dsm_watch_close(&watch);
  for (uint32_t i = 0; i < 4 + DSM_NODES_MAX; i++) {
    dsm_registry_retire(&self->poor.call, i, &retired);
    fixture_require(!retired, "nobody is retired");
  }
}

static void join(scene *self) {
  dsm_cluster *cluster;
  dsm_fault fault;
  (void)self;
  dsm_status status = dsm_cluster_attach(CLUSTER, -1, &cluster, &fault);
  fixture_require(status == DSM_OK || status == DSM_OS, "attach tells its own failure");
  if (status == DSM_OK) dsm_cluster_unref(cluster);
}

/* Creating the same name again must detect the existing cluster or do nothing. */
static void make_again(scene *self) {
  dsm_options options = {.name = CLUSTER,
                         .node_count = 1,
                         .replicas = 1,
                         .stripe_count = 2,
                         .node_segment_bytes = 1ull << 20};
  dsm_cluster *cluster;
  dsm_fault fault;
  (void)self;
  dsm_status status = dsm_cluster_create(&options, &cluster, &fault);
  fixture_require(status == DSM_EXISTS || status == DSM_OS, "the cluster is not taken for dead");
}

/* Another process has added a node before this call. */
static void add_node(scene *self) {
  unsigned node;
  dsm_sim_process_run(self->witness_pid);
  fixture_require(dsm_node_add(&self->witness.call, DSM_NODE_WEIGHT_ONE, &node) == DSM_OK,
                  "a node is added");
}

/* A process that cannot map the node continues with its mappings, and declares nothing lost. */
static void follow(scene *self) {
  for (uint32_t stripe = 0; stripe < self->poor.call.space->stripe_count; stripe++) {
    dsm_status status = dsm_stripe_repair(&self->poor.call, stripe);
    fixture_require(status == DSM_OK || status == DSM_OS, "a stripe is whole, or not judged");
  }
  for (unsigned key = 0; key < KEYS; key++)
    fixture_require(fixture_get(&self->poor, key).kind == ITEM_VALUE, "old nodes can be read");
}

static const deed deeds[] = {
    {"opens an array", open_array, NULL, 0},
    {"looks at arrays", check_arrays, NULL, 0},
    {"looks at segments", check_segments, NULL, 0},
    {"looks at processes", check_processes, NULL, 0},
    {"joins", join, NULL, 0},
    {"makes a cluster of that name", make_again, NULL, 0},
    {"follows", follow, add_node, 1},
    {"repairs an array", open_array, lose_copy, 0},
};

static void verify_outcome(scene *self, uint32_t segments) {
  dsm_sim_fail_after(UINT64_MAX, 0);
  dsm_sim_process_run(self->witness_pid);
  dsm_nodes_catch_up(&self->witness.call);
  fixture_require(array_repair_scenario_shown(&self->witness) == SCENARIO_BEFORE,
                  "the array is there");
  fixture_require(dsm_sim_named_segments() == segments, "every segment has its name");
  fixture_require(dsm_load_relaxed_u64(&dsm_space_arrays(self->witness.call.space)->lost) == 0,
                  "no array is counted as lost");
  for (unsigned key = 0; key < KEYS; key++)
    fixture_require(fixture_get(&self->witness, key).seed == 100 + key, "the key is there");
  fixture_check_clean(&self->witness);
  /* The process that lacked resources must then work normally. */
  dsm_sim_process_run(self->poor_pid);
  fixture_require(array_repair_scenario_shown(&self->poor) == SCENARIO_BEFORE, "it sees the array");
  fixture_require(fixture_put(&self->poor, 1, 101, 64) == DSM_OK, "it puts");
}

static fixture attach_new(uint32_t *pid) {
  *pid = dsm_sim_process_new();
  dsm_sim_process_run(*pid);
  return fixture_attach(CLUSTER);
}

int main(void) {
  scene self;
  dsm_sim_start(5);
  fixture_shape shape = {CLUSTER, NODES, 2, 4, 1ull << 20};
  self.owner_pid = dsm_sim_process_pid();
  self.owner = fixture_create(&shape);
  CHECK_EQUAL(array_repair_scenario_make(&self.owner, 2, true), DSM_OK);
  for (unsigned key = 0; key < KEYS; key++)
    CHECK_EQUAL(fixture_put(&self.owner, key, 100 + key, 64), DSM_OK);
  self.poor = attach_new(&self.poor_pid);
  self.witness = attach_new(&self.witness_pid);
  uint32_t segments = dsm_sim_named_segments(), trials = 0;
  dsm_sim_snapshot *snapshot = dsm_sim_snapshot_take();
  scene before = self;
  dsm_space spaces[2] = {*self.poor.call.space, *self.witness.call.space};
  for (unsigned i = 0; i < sizeof deeds / sizeof *deeds; i++) {
    uint64_t calls = 0; /* the first time none fails, and they are counted */
    for (uint64_t at = 0; at <= calls; at++)
      for (int always = 0; always < 2; always++, trials++) {
        dsm_sim_snapshot_restore(snapshot);
        self = before;
        *self.poor.call.space = spaces[0];
        *self.witness.call.space = spaces[1];
        if (deeds[i].prepare) deeds[i].prepare(&self);
        dsm_sim_process_run(self.poor_pid);
        snprintf(fixture_scenario, sizeof fixture_scenario, "who %s, call %u%s", deeds[i].what,
                 (unsigned)at, always ? " and all after it" : "");
        uint64_t first = dsm_sim_calls();
        if (at > 0) dsm_sim_fail_after(at - 1, always ? UINT64_MAX : 1);
        deeds[i].act(&self);
        if (at == 0) calls = dsm_sim_calls() - first;
        verify_outcome(&self, segments + deeds[i].created);
      }
    printf("who %s makes %u calls\n", deeds[i].what, (unsigned)calls);
  }
  CHECK(trials > 60);
  printf("%u trials\n", trials);
  dsm_sim_snapshot_free(snapshot);
  dsm_sim_stop();
  return check_result("sim_own_errors");
}
