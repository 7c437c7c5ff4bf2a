/* Kills at every instruction of a cache's evicting put, expiry, write-back put and flush, and
 * of vacating a window that also holds a plain region's objects.
 *
 * A child is single-stepped through one operation. Each distinct state of the segments is laid into
 * a second cluster as the child's death would leave it, and a survivor verifies it there: the bound
 * holds, no dirty entry is lost, the full capacity is usable again, and all memory returns.
 */
#define _GNU_SOURCE
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "../../csrc/cache/reclaim.h"
#include "../../csrc/cache/vacate.h"
#include "../../csrc/cache/write.h"
#include "../../csrc/mem/arena.h"
#include "../../csrc/node/registry.h"
#include "../../csrc/object/check.h"
#include "../../csrc/object/read.h"
#include "../../csrc/object/write.h"
#include "trace.h"

#define STRIPES 2u
#define CAPACITY 4u
#define KEYS 16u
#define VALUE_BYTES 40u
#define WEIGHT (VALUE_BYTES + DSM_CACHE_ENTRY_BYTES)
#define NEW_KEY CAPACITY
#define PLAIN_KEYS 12u /* enough for a table outside the stripe copy */
#define PLAIN_BYTES_MAX 4400u
#define REQUIRE(condition)                                                                         \
  do {                                                                                             \
    if (!(condition)) return #condition;                                                           \
  } while (0)

typedef enum operation {
  EVICTING_PUT,
  EXPIRY,
  DIRTY_PUT,
  DIRTY_OVERWRITE,
  FLUSH,
  RETURNING_PUT,
  PUT_IN_FULL_STORE,
  VACATE,
  COMPACT
} operation;

/* Before each, the cache is full with keys 0 to 3. Key 0 is dirty, and key 1 has been read. */
typedef struct scenario {
  const char *name;
  operation operation;
  dsm_bound_kind kind;
  uint32_t replicas;
} scenario;

static const scenario scenarios[] = {
    {"evicting put, maxsize", EVICTING_PUT, DSM_BOUND_ENTRIES, 1},
    {"expiry", EXPIRY, DSM_BOUND_BYTES, 1},
    {"flush", FLUSH, DSM_BOUND_BYTES, 2},
    {"put of a key that returns", RETURNING_PUT, DSM_BOUND_ENTRIES, 1},
    {"put in a full store", PUT_IN_FULL_STORE, DSM_BOUND_ENTRIES, 1},
    {"vacating a window", VACATE, DSM_BOUND_ENTRIES, 2},
    {"compacting a window", COMPACT, DSM_BOUND_BYTES, 1},
    {"evicting put, max_bytes", EVICTING_PUT, DSM_BOUND_BYTES, 2},
    {"write-back put that evicts", DIRTY_PUT, DSM_BOUND_ENTRIES, 2},
    {"write-back overwrite", DIRTY_OVERWRITE, DSM_BOUND_BYTES, 1},
};
#define QUICK_SCENARIOS 5u

static const uint8_t key_bytes[KEYS] = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
static uint32_t region, plain_region;
static dsm_window window; /* everything that node 0 holds before the operation */
static char victim_name[DSM_CLUSTER_NAME_BYTES], copy_name[DSM_CLUSTER_NAME_BYTES];

static dsm_key key_of(const dsm_space *space, unsigned index) {
  dsm_key key = {&key_bytes[index], 1, DSM_KEY_BYTES, (uint16_t)region, 0};
  key.hash = dsm_key_hash(space, key.bytes, 1, key.kind, key.region);
  return key;
}

static bool has_plain_objects(const scenario *plan) {
  return plan->operation == VACATE || plan->operation == COMPACT;
}

static dsm_key plain_key_of(const dsm_space *space, unsigned index) {
  dsm_key key = {&key_bytes[index], 1, DSM_KEY_BYTES, (uint16_t)plain_region, 0};
  key.hash = dsm_key_hash(space, key.bytes, 1, key.kind, key.region);
  return key;
}

/* One object has its own run, one is in a wide slab, and the others are in narrow ones. */
static unsigned plain_bytes(unsigned index) {
  return index == 0 ? PLAIN_BYTES_MAX : index == 1 ? 300 : 8;
}

static void put_plain_objects(dsm_call *call, const scenario *plan) {
  dsm_region_settings settings = {.replicas = plan->replicas, .allow_pickle = 1}, actual;
  static uint8_t bytes[PLAIN_BYTES_MAX];
  if (dsm_region_open(call, "plain", 5, &settings, true, &plain_region, &actual) != DSM_OK)
    give_up("cannot create the region");
  for (unsigned i = 0; i < PLAIN_KEYS; i++) {
    dsm_key key = plain_key_of(call->space, i);
    dsm_part part = {memset(bytes, 'a' + (int)i, sizeof bytes), plain_bytes(i)};
    dsm_value value = {&part, 1, DSM_CODEC_BYTES, part.length};
    uint64_t version;
    if (dsm_put(call, &key, &value, (dsm_condition){plan->replicas, DSM_ANY_VERSION}, &version) !=
        DSM_OK)
      give_up("cannot fill the region");
  }
  uint64_t page = call->space->layout.data_page;
  dsm_window all = {0, page, call->space->layout.page_count, NULL};
  dsm_run run;
  for (window = all; dsm_window_next_run(call->space, &all, &page, &run);)
    window.end = page += run.pages;
}

static const char *verify_and_delete_plain_objects(dsm_call *call, const scenario *plan) {
  static uint8_t bytes[PLAIN_BYTES_MAX];
  for (unsigned i = 0; i < PLAIN_KEYS; i++) {
    dsm_key key = plain_key_of(call->space, i);
    dsm_read read;
    uint64_t version;
    REQUIRE(dsm_read_begin(call, &key, &read) == DSM_OK &&
            read.header.value_bytes == plain_bytes(i));
    REQUIRE(dsm_read_copy(call, &read, bytes) == DSM_OK);
    REQUIRE(bytes[0] == 'a' + i && !memcmp(bytes, bytes + 1, plain_bytes(i) - 1));
    REQUIRE(dsm_delete(call, &key, (dsm_condition){plan->replicas, DSM_ANY_VERSION}, &version) ==
            DSM_OK);
  }
  return NULL;
}

static dsm_status change(dsm_call *call, dsm_cache *cache, unsigned index, dsm_cache_operation what,
                         uint8_t filling, uint8_t flags, int64_t expires) {
  uint8_t value[VALUE_BYTES];
  memset(value, filling, sizeof value);
  dsm_part parts[1 + DSM_CACHE_EXTRA_PARTS] = {{value, sizeof value}};
  dsm_key key = key_of(call->space, index);
  dsm_cache_request request = {
      .operation = what,
      .if_version = DSM_ANY_VERSION,
      .parts = parts,
      .part_count = 1,
      .length = sizeof value,
      .trailer = {expires, expires, 0, DSM_CODEC_BYTES, DSM_ENTRY_PRESENT | flags, 0}};
  return dsm_cache_write(call, cache, &key, &request);
}

static dsm_status put(dsm_call *call, dsm_cache *cache, unsigned index, uint8_t filling,
                      uint8_t flags) {
  return change(call, cache, index, DSM_CACHE_PUT, filling, flags, DSM_CACHE_NEVER);
}

static void sweep(dsm_call *call, dsm_cache *cache) {
  dsm_cache_sweep_restart(call->space, cache);
  while (dsm_cache_sweep(call->space, cache, 64)) {
  }
}

/* Marks every dirty entry as saved. *saved gets a bit for each key that was found dirty. */
static dsm_status flush(dsm_call *call, dsm_cache *cache, uint32_t *saved) {
  static uint8_t buffer[DSM_KEY_BYTES_MAX];
  uint32_t tickets[KEYS], count;
  *saved = 0;
  DSM_TRY(dsm_tickets_list_dirty(call, cache, 0, true, tickets, KEYS, &count));
  for (uint32_t i = 0; i < count; i++) {
    dsm_key key;
    dsm_status status = dsm_cache_dirty_key(call, cache, tickets[i], buffer, &key);
    if (status == DSM_NOT_FOUND) continue;
    DSM_TRY(status);
    *saved |= 1u << buffer[0];
    DSM_TRY(change(call, cache, buffer[0], DSM_CACHE_MARK_SAVED, 0, 0, 0));
  }
  return dsm_cache_trim(call, cache);
}

static dsm_status operate(dsm_call *call, const void *context) {
  const scenario *plan = context;
  dsm_cache cache;
  uint32_t saved;
  DSM_TRY(dsm_cache_open(call, region, plan->replicas, 0, &cache));
  cache.inserts = 1; /* no sweep after the put */
  switch (plan->operation) {
  case VACATE:
    return dsm_vacate(call, &window, DSM_VACATE_EVICT, key_of(call->space, 1).hash);
  case COMPACT:
    return dsm_vacate(call, &window, DSM_VACATE_MOVE_FIRST, 0);
  case PUT_IN_FULL_STORE:
    cache.pressure =
        (dsm_pressure){.credit = UINT32_MAX, .free_pages = UINT32_MAX, .source = cache.page};
    return put(call, &cache, NEW_KEY, 'n', 0);
  case RETURNING_PUT:
  case EVICTING_PUT:
    return put(call, &cache, NEW_KEY, 'n', 0);
  case DIRTY_PUT:
    return put(call, &cache, NEW_KEY, 'n', DSM_ENTRY_DIRTY);
  case DIRTY_OVERWRITE:
    return put(call, &cache, 1, 'n', DSM_ENTRY_DIRTY);
  case EXPIRY:
    sweep(call, &cache);
    return DSM_OK;
  case FLUSH:
    return flush(call, &cache, &saved);
  }
  return DSM_USAGE;
}

/* The keys that a survivor finds, with one bit for each. */
typedef struct census {
  uint32_t present, dirty, changed;
} census;

static const char *take_census(dsm_call *call, dsm_cache *cache, census *out) {
  *out = (census){0};
  for (unsigned i = 0; i < KEYS; i++) {
    uint8_t bytes[256];
    dsm_key key = key_of(call->space, i);
    dsm_read read;
    dsm_entry entry;
    dsm_status status = dsm_read_begin(call, &key, &read);
    if (status == DSM_NOT_FOUND) continue;
    REQUIRE(status == DSM_OK && read.header.value_bytes <= sizeof bytes);
    REQUIRE(dsm_read_copy(call, &read, bytes) == DSM_OK);
    REQUIRE(dsm_entry_parse(read.header.codec, bytes, read.header.value_bytes, &entry));
    REQUIRE(entry.value_bytes == VALUE_BYTES && !memcmp(bytes, bytes + 1, VALUE_BYTES - 1));
    const dsm_ticket_shm *ticket = dsm_ticket(call->space, cache, entry.trailer.ticket);
    REQUIRE(dsm_load_relaxed_u64(&ticket->hash) == key.hash);
    out->present |= 1u << i;
    out->dirty |= (entry.trailer.flags & DSM_ENTRY_DIRTY ? 1u : 0) << i;
    out->changed |= (bytes[0] == 'n' ? 1u : 0) << i;
  }
  REQUIRE((unsigned)__builtin_popcount(out->present) <= CAPACITY);
  return NULL;
}

static const char *verify_empty(dsm_call *call, dsm_cache *cache) {
  uint32_t used;
  dsm_check_report report = {0};
  REQUIRE(dsm_tickets_check(call, cache, &used) == DSM_OK && used == 0);
  REQUIRE(dsm_cache_weight(call->space, cache) == 0);
  REQUIRE(dsm_check(call, false, NULL, NULL, &report) == DSM_OK);
  REQUIRE(report.problems == 0 && report.objects == 0);
  for (uint32_t node = 0; node < call->space->node_count; node++) {
    dsm_arena_usage usage;
    REQUIRE(dsm_arena_usage_read(call, node, &usage) == DSM_OK && usage.limbo_pages == 0);
    REQUIRE(usage.total_pages - usage.free_pages - usage.unbacked_pages <= STRIPES);
  }
  return NULL;
}

static const char *verify(dsm_call *call, const scenario *plan, bool *finished) {
  dsm_cache cache;
  dsm_check_report report = {0};
  census at_once, found, after;
  uint32_t used, saved;
  const char *wrong;
  REQUIRE(dsm_cache_open(call, region, plan->replicas, 0, &cache) == DSM_OK);
  if ((wrong = take_census(call, &cache, &at_once))) return wrong;
  REQUIRE(dsm_check(call, false, NULL, NULL, &report) == DSM_OK && report.problems == 0);
  if ((wrong = take_census(call, &cache, &found))) return wrong;
  REQUIRE(dsm_tickets_check(call, &cache, &used) == DSM_OK);
  REQUIRE(at_once.present & found.present & 1 && found.present & 2);
  REQUIRE(plan->operation == FLUSH || found.dirty & 1);
  bool writes_back = plan->operation == DIRTY_PUT || plan->operation == DIRTY_OVERWRITE;
  REQUIRE((found.dirty & found.changed) == (writes_back ? found.changed : 0));
  REQUIRE(plan->operation != COMPACT || found.present == 15);
  *finished = plan->operation == FLUSH    ? !found.dirty
              : plan->operation == EXPIRY ? found.present == 3
                                          : found.changed != 0;
  if (has_plain_objects(plan)) {
    uint64_t page = window.first;
    dsm_run run;
    *finished = !dsm_window_next_run(call->space, &window, &page, &run);
    REQUIRE(!*finished || plan->operation != VACATE || found.present == 3);
    if ((wrong = verify_and_delete_plain_objects(call, plan))) return wrong;
  }
  if (plan->operation == PUT_IN_FULL_STORE)
    REQUIRE(dsm_cache_set_bound(call, &cache, (dsm_bound){plan->kind, CAPACITY}) == DSM_OK);
  sweep(call, &cache);
  REQUIRE(flush(call, &cache, &saved) == DSM_OK && saved == found.dirty);
  if ((wrong = take_census(call, &cache, &after))) return wrong;
  REQUIRE(after.present == (plan->operation == EXPIRY ? 3 : found.present) && !after.dirty);
  REQUIRE(dsm_tickets_check(call, &cache, &used) == DSM_OK);
  REQUIRE(used == (unsigned)__builtin_popcount(after.present));
  for (unsigned i = NEW_KEY + 1; i < KEYS; i++) REQUIRE(put(call, &cache, i, 'l', 0) == DSM_OK);
  if ((wrong = take_census(call, &cache, &after))) return wrong;
  REQUIRE((unsigned)__builtin_popcount(after.present) == CAPACITY);
  for (unsigned i = 0; i < KEYS; i++)
    if (after.present >> i & 1)
      REQUIRE(change(call, &cache, i, DSM_CACHE_DELETE, 0, 0, 0) == DSM_OK);
  return verify_empty(call, &cache);
}

static void touch(const outside *segments, unsigned segment, uint64_t start, uint64_t bytes) {
  for (uint64_t at = start; at < start + bytes; at += DSM_PAGE_BYTES)
    (void)*(const volatile uint8_t *)(segments->segment[segment].base + at);
}

/* Fills the cache. Returns the offset of its lock in the control segment. */
static uint64_t fill(dsm_call *call, const scenario *plan) {
  dsm_region_settings settings = {.replicas = plan->replicas, .allow_pickle = 1}, actual;
  dsm_bound bound = {plan->kind, CAPACITY * (plan->kind == DSM_BOUND_BYTES ? WEIGHT : 1)};
  dsm_cache cache;
  if (plan->operation == PUT_IN_FULL_STORE) bound.limit = KEYS;
  if (dsm_region_open(call, "cache", 5, &settings, true, &region, &actual) != DSM_OK ||
      dsm_cache_open(call, region, plan->replicas, DSM_CACHE_YIELDS, &cache) != DSM_OK ||
      dsm_cache_set_bound(call, &cache, bound) != DSM_OK)
    give_up("cannot create the cache");
  for (unsigned i = 0; i < CAPACITY; i++) {
    int64_t expires = plan->operation == EXPIRY && i != 1 ? 1 : DSM_CACHE_NEVER;
    if (change(call, &cache, i, DSM_CACHE_PUT, 'o', i ? 0 : DSM_ENTRY_DIRTY, expires) != DSM_OK)
      give_up("cannot fill the cache");
  }
  if (put(call, &cache, 1, 'o', 0) != DSM_OK) give_up("cannot overwrite");
  if (has_plain_objects(plan)) put_plain_objects(call, plan);
  if (plan->operation == RETURNING_PUT) {
    dsm_store_relaxed_u32(&dsm_cache_record(call->space, &cache)->ghosts, CAPACITY - 1);
    dsm_tickets_remember(call->space, &cache, key_of(call->space, NEW_KEY).hash, true);
  }
  return (uint64_t)((uint8_t *)&dsm_cache_record(call->space, &cache)->lock -
                    call->space->control.base);
}

static unsigned run(const scenario *plan) {
  dsm_options options = {.name = victim_name,
                         .node_count = plan->replicas,
                         .replicas = plan->replicas,
                         .stripe_count = STRIPES,
                         .node_segment_bytes = 96 * DSM_PAGE_BYTES};
  dsm_cluster *owner, *survivor;
  dsm_fault fault;
  outside victim, copy;
  trace child = {0};
  unsigned states = 0, finished_states = 0, wrong_states = 0;
  if (dsm_cluster_create(&options, &owner, &fault) != DSM_OK) give_up("cannot create a cluster");
  dsm_call call = dsm_call_make(&owner->space, 1000);
  const dsm_layout *layout = &owner->space.layout;
  uint64_t lock = fill(&call, plan);
  outside_open(&victim, victim_name, plan->replicas);
  touch(&victim, 0, 0, layout->arena_intents + 2 * DSM_PAGE_BYTES);
  if (has_plain_objects(plan)) /* the trace watches only pages that are in memory */
    touch(&victim, 1, window.first * DSM_ARENA_PAGE_BYTES,
          2 * (window.end - window.first) * DSM_ARENA_PAGE_BYTES + 4 * DSM_PAGE_BYTES);
  outside_make(&copy, copy_name, &victim);
  trace_start(&child, &victim, operate, plan);
  while (trace_step(&child)) {
    if (!trace_changed(&child)) continue;
    snapshot_lay(&child.shadow, &copy);
    outside_rename(&copy);
    outside_reap(&copy, (uint32_t)child.child, layout, STRIPES);
    outside_reap_lock(&copy, lock, (uint32_t)child.child);
    if (dsm_cluster_attach(copy_name, -1, &survivor, &fault) != DSM_OK) give_up("cannot attach");
    dsm_call own = dsm_call_make(&survivor->space, 1000);
    bool finished = false;
    const char *wrong = verify(&own, plan, &finished);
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
  printf("%-28s R=%u %9llu %7u %7u %7u %6u\n", plan->name, plan->replicas,
         (unsigned long long)child.steps, states, states - finished_states, finished_states,
         wrong_states);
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

int main(int argc, char **argv) {
  bool quick = argc > 1 && strcmp(argv[1], "--quick") == 0;
  unsigned wrong = 0, count = quick ? QUICK_SCENARIOS : sizeof scenarios / sizeof *scenarios;
  const int signals[] = {SIGINT, SIGTERM, SIGHUP, SIGABRT, SIGSEGV, SIGBUS};
  cpu_set_t one; /* tracer and child take turns, which is fastest on one CPU */
  CPU_ZERO(&one);
  CPU_SET((unsigned)sched_getcpu(), &one);
  sched_setaffinity(0, sizeof one, &one);
  snprintf(victim_name, sizeof victim_name, "step-cache-%d-a", (int)getpid());
  snprintf(copy_name, sizeof copy_name, "step-cache-%d-b", (int)getpid());
  for (size_t i = 0; i < sizeof signals / sizeof *signals; i++) signal(signals[i], unlink_all);
  printf("%-32s %9s %7s %7s %7s %6s\n", "scenario", "instr.", "states", "old", "new", "wrong");
  for (unsigned i = 0; i < count; i++) wrong += run(&scenarios[i]);
  return wrong != 0;
}
