/* Kills at every instruction of the calls on a queue with priorities and delays.
 *
 * A child is single-stepped through one operation. Each distinct state of the segments is laid into
 * a second cluster as the child's death would leave it, and a survivor verifies it there: the call
 * happened or did not, all other items leave in order, the counts are exact and all memory returns.
 */
#define _GNU_SOURCE
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "../../csrc/sync/sync_queue_ranked.h"
#include "../../csrc/sync/sync_valid.h"
#include "trace.h"

#define STRIPES 2u
#define ITEM_BYTES 24u
#define BLOCKS_MAX 16u
#define HOUR_NS 3600000000000ll
#define SUBJECT 1u /* the item that the victim puts or takes. The others have even numbers */
#define REQUIRE(condition)                                                                         \
  do {                                                                                             \
    if (!(condition)) return #condition;                                                           \
  } while (0)

typedef enum operation { PUT, PUT_REFERENCE, GET, POSTPONE, RECOVER } operation;

typedef struct scenario {
  const char *name;
  operation operation;
  bool acknowledges;
  uint32_t others; /* ranked items that wait. Every third is delayed, which the first one is too */
  uint32_t priority; /* of the subject. That of every other item is its number */
} scenario;

static const scenario scenarios[] = {
    {"first ranked put", PUT, false, 0, 1},
    {"put into a new block", PUT, true, DSM__NODES_PER_BLOCK, 1},
    {"put of a reference", PUT_REFERENCE, false, 6, 7},
    {"get that frees a block", GET, false, DSM__NODES_PER_BLOCK, 1},
    {"get of the last item", GET, false, 0, 1},
    {"take behind a delayed item", GET, true, 11, 3},
    {"delayed nack of a plain item", POSTPONE, true, 0, 0},
    {"delayed nack", POSTPONE, true, 5, 3},
    {"recovery from a take", RECOVER, true, 11, 3},
};

static char victim_name[DSM_CLUSTER_NAME_BYTES], copy_name[DSM_CLUSTER_NAME_BYTES];
static dsm_sync queue; /* the owner's */

static dsm_status open_queue(dsm_call *call, const scenario *plan, dsm_sync *out) {
  dsm_sync_request request = {DSM_SYNC_QUEUE, "jobs", 4, {0, plan->acknowledges}, 0};
  return dsm_sync_open(call, &request, out);
}

static dsm_status put(dsm_call *call, const dsm_sync *sync, uint32_t number, uint32_t priority,
                      int64_t delay_ns) {
  uint8_t bytes[ITEM_BYTES];
  dsm_sync_rank rank = {{priority, 0}, delay_ns};
  bool more;
  memset(bytes, (int)number, sizeof bytes);
  return dsm_sync_queue_put_ranked(call, sync, 6, bytes, sizeof bytes, priority ? &rank : NULL,
                                   &more);
}

static dsm_status operate(dsm_call *call, const void *context) {
  const scenario *plan = context;
  static dsm_sync_item item;
  uint8_t bytes[ITEM_BYTES];
  dsm_sync_rank rank = {{plan->priority, 0}, 0};
  dsm_sync sync;
  DSM_TRY(dsm_sync_at(call, queue.index, &sync));
  switch (plan->operation) {
  case PUT:
    return put(call, &sync, SUBJECT, plan->priority, 0);
  case PUT_REFERENCE:
    DSM_TRY(dsm_sync_queue_reserve(call, &sync, memset(bytes, SUBJECT, sizeof bytes), sizeof bytes,
                                   &item));
    return dsm_sync_queue_put_reserved(call, &sync, &item, &rank);
  case POSTPONE:
    DSM_TRY(dsm_sync_queue_get(call, &sync, &item));
    return dsm_sync_queue_postpone(call, &sync, item.claim, item.receipt, HOUR_NS);
  default:
    return dsm_sync_queue_get(call, &sync, &item);
  }
}

static void fill(dsm_call *call, const scenario *plan) {
  dsm_status status = open_queue(call, plan, &queue);
  if (status == DSM_OK && plan->operation >= GET)
    status = put(call, &queue, SUBJECT, plan->priority, 0);
  for (uint32_t i = 0; i < plan->others && status == DSM_OK; i++)
    status = put(call, &queue, 2 * i + 2, 2 * i + 2, i % 3 ? 0 : HOUR_NS);
  if (status != DSM_OK) give_up("cannot fill the queue: %s", call->fault.what);
}

/* What a survivor finds. */
typedef struct census {
  uint32_t others, subjects, deliveries;
  bool is_delayed; /* the subject */
} census;

/* Takes the items that are due, or else all that are left. */
static const char *drain(dsm_call *call, const dsm_sync *sync, const scenario *plan, bool is_early,
                         census *found) {
  static dsm_sync_item item;
  uint32_t previous = 0;
  for (;;) {
    dsm_status status =
        (is_early ? dsm_sync_queue_get_early : dsm_sync_queue_get)(call, sync, &item);
    if (status == DSM_RETRY) return NULL;
    REQUIRE(status == DSM_OK && item.length == ITEM_BYTES);
    REQUIRE(memcmp(item.bytes, item.bytes + 1, ITEM_BYTES - 1) == 0);
    if (item.claim)
      REQUIRE(dsm_sync_queue_acknowledge(call, sync, item.claim, item.receipt) == DSM_OK);
    if (item.is_dropped) continue; /* the victim's reservation */
    uint32_t number = item.bytes[0], priority = number == SUBJECT ? plan->priority : number;
    REQUIRE(priority + 1 > previous);
    previous = priority + 1;
    if (number == SUBJECT) {
      *found = (census){found->others, found->subjects + 1, item.times, is_early};
    } else {
      REQUIRE(item.times == 1 && is_early == ((number / 2 - 1) % 3 == 0));
      found->others++;
    }
  }
}

static uint32_t count_blocks(const dsm_space *space, const dsm_sync *sync) {
  uint32_t count = 0;
  for (uint32_t block = 1; block <= BLOCKS_MAX; block++)
    count += dsm_sync_block_ours(space, sync, block);
  return count;
}

static const char *verify_empty(dsm_call *call, const dsm_sync *sync) {
  uint64_t tree, spares;
  dsm_sync_queue_counts counts;
  REQUIRE(dsm_sync_queue_count(call, sync, &counts) == DSM_OK && !counts.waiting &&
          !counts.claimed);
  REQUIRE(dsm__queue_read_rare(call, sync, DSM__QUEUE_TREE, &tree) == DSM_OK && tree == 0);
  static dsm_sync_item item;
  REQUIRE(put(call, sync, 2, 2, 0) == DSM_OK && dsm_sync_queue_get(call, sync, &item) == DSM_OK);
  if (item.claim)
    REQUIRE(dsm_sync_queue_acknowledge(call, sync, item.claim, item.receipt) == DSM_OK);
  REQUIRE(dsm__queue_read(call, sync, &sync->record->far_words[DSM__QUEUE_SPARES], &spares) ==
          DSM_OK);
  REQUIRE(count_blocks(call->space, sync) == spares + 2); /* one of slots, and one of claims */
  return NULL;
}

static const char *verify(dsm_call *call, const scenario *plan, uint32_t victim, bool *finished) {
  dsm_sync sync;
  dsm_sync_queue_counts counts;
  census found = {0};
  const char *wrong;
  REQUIRE(open_queue(call, plan, &sync) == DSM_OK);
  const dsm_participant_shm *slot = dsm_space_participant(call->space, victim);
  REQUIRE(dsm_sync_reap(call, &sync, victim, dsm_load_relaxed_u32(&slot->incarnation), true) ==
          DSM_OK);
  REQUIRE(dsm_sync_valid(call, &sync) == DSM_OK);
  REQUIRE(dsm_sync_queue_count(call, &sync, &counts) == DSM_OK);
  if ((wrong = drain(call, &sync, plan, false, &found))) return wrong;
  if ((wrong = drain(call, &sync, plan, true, &found))) return wrong;
  REQUIRE(found.others == plan->others && found.subjects <= 1);
  REQUIRE(counts.waiting == found.others + found.subjects);
  bool was_put = found.subjects || plan->operation >= GET;
  REQUIRE(counts.unfinished == found.others + was_put);
  REQUIRE(!found.is_delayed || (plan->operation == POSTPONE && found.deliveries == 2));
  if (plan->operation < GET) {
    *finished = found.subjects;
  } else if (!plan->acknowledges) {
    *finished = !found.subjects;
  } else {
    REQUIRE(found.subjects == 1 && found.deliveries <= 2);
    *finished = plan->operation == POSTPONE ? found.is_delayed : found.deliveries == 2;
  }
  return verify_empty(call, &sync);
}

/* The trace watches only pages that are in memory. */
static void touch(const dsm_space *space) {
  for (uint64_t at = 0; at < space->layout.arena_intents + 2 * DSM_PAGE_BYTES; at += DSM_PAGE_BYTES)
    (void)*(const volatile uint8_t *)(space->control.base + at);
  for (uint32_t block = 1; block <= BLOCKS_MAX; block++)
    for (uint32_t at = 0; dsm_sync_block_ours(space, &queue, block) && at < DSM_SYNC_BLOCK_BYTES;
         at += DSM_PAGE_BYTES)
      (void)*(const volatile uint8_t *)(dsm_sync_block(space, block) + at);
}

/* Really kills a first child in the middle of its change, which the next one has to undo. */
static void leave_change_unfinished(dsm_call *call, const outside *victim, const scenario *plan) {
  dsm_queue_tree tree;
  trace child = {0};
  if (dsm__tree_open(call, &queue, &tree) != DSM_OK) give_up("cannot open the tree");
  trace_start(&child, victim, operate, plan);
  while (dsm__tree_read(&tree, &tree.header->logged) < 8)
    if (!trace_step(&child)) give_up("the change was too short");
  trace_kill(&child);
  trace_close(&child);
}

static unsigned run(const scenario *plan) {
  dsm_options options = {.name = victim_name,
                         .node_count = 1,
                         .replicas = 1,
                         .stripe_count = STRIPES,
                         .node_segment_bytes = 96 * DSM_PAGE_BYTES};
  dsm_cluster *owner, *survivor;
  dsm_fault fault;
  outside victim, copy;
  trace child = {0};
  unsigned states = 0, finished_states = 0, wrong_states = 0;
  if (dsm_cluster_create(&options, &owner, &fault) != DSM_OK) give_up("cannot create a cluster");
  dsm_call call = dsm_call_make(&owner->space, 1000);
  fill(&call, plan);
  uint64_t lock = (uint64_t)((uint8_t *)&queue.record->lock - owner->space.control.base);
  outside_open(&victim, victim_name, 1);
  touch(&owner->space);
  outside_make(&copy, copy_name, &victim);
  if (plan->operation == RECOVER) leave_change_unfinished(&call, &victim, plan);
  trace_start(&child, &victim, operate, plan);
  while (trace_step(&child)) {
    if (!trace_changed(&child)) continue;
    snapshot_lay(&child.shadow, &copy);
    outside_rename(&copy);
    outside_reap_lock(&copy, lock, (uint32_t)child.child);
    if (dsm_cluster_attach(copy_name, -1, &survivor, &fault) != DSM_OK) give_up("cannot attach");
    dsm_call own = dsm_call_make(&survivor->space, 1000);
    bool finished = false;
    const char *wrong = verify(&own, plan, child.participant, &finished);
    if (!wrong && finished_states && !finished) wrong = "a committed change was undone";
    dsm_cluster_unref(survivor);
    states++;
    finished_states += finished;
    if (wrong && wrong_states++ < 3)
      fprintf(stderr, "FAILED: %s, instruction %llu: %s\n", plan->name,
              (unsigned long long)child.steps, wrong);
  }
  bool complete = !trace_unwatched(&child) && trace_finish(&child) == DSM_OK && finished_states &&
                  finished_states < states;
  if (!complete)
    fprintf(stderr, "FAILED: %s: the operation was not observed in full\n", plan->name);
  printf("%-32s %9llu %7u %7u %7u %6u\n", plan->name, (unsigned long long)child.steps, states,
         states - finished_states, finished_states, wrong_states);
  fflush(stdout);
  trace_close(&child);
  outside_unlink(&victim);
  outside_unlink(&copy);
  outside_close(&victim);
  outside_close(&copy);
  dsm_cluster_unref(owner);
  return wrong_states + !complete;
}

static void unlink_all(int number) {
  dsm_cluster_unlink(victim_name);
  dsm_cluster_unlink(copy_name);
  signal(number, SIG_DFL);
  raise(number);
}

int main(void) {
  unsigned wrong = 0;
  const int signals[] = {SIGINT, SIGTERM, SIGHUP, SIGABRT, SIGSEGV, SIGBUS};
  cpu_set_t one; /* tracer and child take turns, which is fastest on one CPU */
  CPU_ZERO(&one);
  CPU_SET((unsigned)sched_getcpu(), &one);
  sched_setaffinity(0, sizeof one, &one);
  snprintf(victim_name, sizeof victim_name, "step-queue-%d-a", (int)getpid());
  snprintf(copy_name, sizeof copy_name, "step-queue-%d-b", (int)getpid());
  for (size_t i = 0; i < sizeof signals / sizeof *signals; i++) signal(signals[i], unlink_all);
  printf("%-32s %9s %7s %7s %7s %6s\n", "scenario", "instr.", "states", "old", "new", "wrong");
  for (size_t i = 0; i < sizeof scenarios / sizeof *scenarios; i++) wrong += run(&scenarios[i]);
  return wrong != 0;
}
