/* Threads of one participant share each kind of handle, mainly for ThreadSanitizer.
 *
 * A free-threaded Python makes these calls at the same time. Each thread repeats all of them, and
 * every count must then equal the number of rounds. Plain variables count under the locks, so the
 * sanitizer also checks that the locks order memory.
 */
#include <pthread.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "../../csrc/cache/write.h"
#include "../../csrc/channel/channel.h"
#include "../../csrc/object/key_lock.h"
#include "../../csrc/sync/sync_event.h"
#include "../../csrc/sync/sync_lock.h"
#include "../../csrc/sync/sync_queue.h"
#include "../../csrc/sync/sync_semaphore.h"
#include "../../csrc/transaction/read_set.h"
#include "../../csrc/transaction/transaction.h"
#include "check_main.h"
#include "replica_fixture.h"

enum { THREADS = 4, WAIT_MS = 5000, CACHE_ENTRIES = 16 };

static fixture owner;
static replica_fixture feed;
static dsm_cache *cache;
static dsm_sync lock, semaphore, queue, counter, channel;
static uint32_t cache_region, lock_region;
static uint64_t rounds, under_lock, under_semaphore, under_key_lock;
static dsm_atomic_u64 received;

static void require_ok(dsm_status status, const char *what) {
  fixture_require(status == DSM_OK, what);
}

static bool must_repeat(dsm_status status, const char *what) {
  bool busy = status == DSM_RETRY || status == DSM_VERSION_CONFLICT || status == DSM_ABORTED;
  if (busy) sched_yield();
  fixture_require(busy || status == DSM_OK, what);
  return busy;
}

static void make_key_in(fixture self, uint32_t region, fixture_key *key, uint64_t number) {
  self.region = region;
  fixture_key_make(&self, key, number);
}

static void use_locks(fixture *self, uint32_t thread) {
  dsm_call *call = &self->call;
  dsm_key_holder_shm none = {0}, holder = {(uint64_t)getpid(), 1, thread};
  fixture_key key;
  uint32_t unused;
  bool died;
  while (must_repeat(dsm_sync_lock_try(call, &lock, thread, &died, &unused), "lock")) continue;
  under_lock++;
  require_ok(dsm_sync_lock_release(call, &lock, thread), "unlock");
  while (must_repeat(dsm_sync_semaphore_try(call, &semaphore, &unused), "take a permit")) continue;
  under_semaphore++;
  require_ok(dsm_sync_semaphore_release(call, &semaphore, 1), "release a permit");
  make_key_in(*self, lock_region, &key, 0);
  while (must_repeat(dsm_key_lock_take(call, &key.key, 2, &none, &holder), "lock a key")) continue;
  under_key_lock++;
  require_ok(dsm_key_lock_release(call, &key.key, 2, &holder), "unlock a key");
}

static void pass_messages(fixture *self) {
  uint64_t one = 1, number;
  dsm_part part = {&one, sizeof one};
  dsm_sync_item taken;
  int64_t sum;
  bool more;
  require_ok(dsm_sync_queue_put(&self->call, &queue, 6, &one, sizeof one, &more), "put an item");
  while (must_repeat(dsm_sync_queue_get(&self->call, &queue, &taken), "get an item")) continue;
  memcpy(&number, taken.bytes, sizeof number);
  dsm_fetch_add_relaxed_u64(&received, number);
  require_ok(dsm_sync_counter_add(&self->call, &counter, 1, &sum), "count");
  require_ok(dsm_channel_put(&self->call, &channel, &(dsm_value){&part, 1, 6, sizeof one}, &number),
             "broadcast");
}

static void commit_two_keys(fixture *self, uint64_t round) {
  dsm_part part = {&round, sizeof round};
  dsm_access accesses[2] = {0}, *list[] = {&accesses[0], &accesses[1]}, *culprit;
  fixture_key keys[2];
  do {
    for (unsigned i = 0; i < 2; i++) {
      dsm_observation found;
      fixture_key_make(self, &keys[i], i);
      dsm_status status = dsm_read_set_lookup(&self->call, &keys[i].key, &found);
      accesses[i] = (dsm_access){.key = keys[i].key,
                                 .value = {&part, 1, 6, sizeof round},
                                 .kind = DSM_ACCESS_PUT,
                                 .replicas = 2,
                                 .expected = status == DSM_OK ? found.version : 0};
    }
  } while (must_repeat(dsm_transaction_commit(&self->call, list, 2, &culprit), "commit"));
}

static void use_cache(fixture *self, uint64_t number) {
  dsm_part parts[1 + DSM_CACHE_EXTRA_PARTS] = {{&number, sizeof number}};
  dsm_cache_request request = {.operation = DSM_CACHE_PUT,
                               .if_version = DSM_ANY_VERSION,
                               .parts = parts,
                               .part_count = 1,
                               .length = sizeof number,
                               .trailer = {.fresh = DSM_CACHE_NEVER,
                                           .expires = DSM_CACHE_NEVER,
                                           .codec = 6,
                                           .flags = DSM_ENTRY_PRESENT}};
  dsm_trailer_shm trailer;
  fixture_key key;
  make_key_in(*self, cache_region, &key, number % (3 * CACHE_ENTRIES));
  require_ok(dsm_cache_write(&self->call, cache, &key.key, &request), "cache a value");
  if (dsm_cache_peek(&self->call, &key.key, &trailer) == DSM_OK)
    dsm_ticket_count_read(self->call.space, cache, trailer.ticket);
}

static void add_at_replica(fixture *self) {
  dsm_part parts[3];
  fixture_key key;
  uint64_t sum;
  make_key_in(*self, feed.group.replicas[0].copy, &key, 0);
  dsm_op record = {.key = key.key, .operation = DSM_OP_ADD, .argument = 1, .parts = parts};
  record.value.parts = parts;
  dsm_status status = dsm_submit(&self->call, &feed.group, 0, &record, &sum);
  while (status == DSM_RETRY || status == DSM_BEHIND || status == DSM_LOCK_TIMEOUT)
    status = record.stamp ? dsm_submit_done(&self->call, &feed.group, 0, &record, &sum)
                          : dsm_submit(&self->call, &feed.group, 0, &record, &sum);
  require_ok(status, "add at a replica");
}

static void *use_all(void *argument) {
  uint32_t thread = (uint32_t)(uintptr_t)argument;
  fixture self = owner;
  self.call = dsm_call_make(owner.call.space, WAIT_MS);
  for (uint64_t round = 0; round < rounds; round++) {
    dsm_cluster_enter(self.cluster);
    use_locks(&self, thread);
    pass_messages(&self);
    commit_two_keys(&self, round);
    use_cache(&self, round * thread);
    add_at_replica(&self);
    dsm_cluster_exit(self.cluster);
  }
  return NULL;
}

static uint32_t open_region(const char *name) {
  dsm_region_settings settings = {.replicas = 2, .allow_pickle = 1}, actual;
  uint32_t region, bytes = (uint32_t)strlen(name);
  require_ok(dsm_region_open(&owner.call, name, bytes, &settings, true, &region, &actual), name);
  return region;
}

static dsm_sync open_object(dsm_sync_request request) {
  dsm_sync opened;
  request.name = "shared";
  request.name_bytes = (uint32_t)strlen(request.name);
  require_ok(dsm_sync_open(&owner.call, &request, &opened), "open an object");
  return opened;
}

static void open_handles(void) {
  lock = open_object((dsm_sync_request){.kind = DSM_SYNC_LOCK});
  queue = open_object((dsm_sync_request){.kind = DSM_SYNC_QUEUE});
  counter = open_object((dsm_sync_request){.kind = DSM_SYNC_COUNTER});
  semaphore = open_object((dsm_sync_request){
      .kind = DSM_SYNC_SEMAPHORE, .settings = {1}, .heap_bytes = DSM_SYNC_SEMAPHORE_HEAP_BYTES});
  channel = open_object(
      (dsm_sync_request){.kind = DSM_SYNC_CHANNEL, .settings = {8, 0, open_region("messages"), 2}});
  lock_region = open_region("key locks");
  require_ok(dsm_key_locks_open(&owner.call), "open the key locks");
  cache_region = open_region("cache");
  cache = calloc(1, sizeof *cache);
  require_ok(dsm_cache_open(&owner.call, cache_region, 2, 0, cache), "open the cache");
  dsm_bound bound = {.kind = DSM_BOUND_ENTRIES, .limit = CACHE_ENTRIES};
  require_ok(dsm_cache_set_bound(&owner.call, cache, bound), "bound the cache");
  feed = replica_open(&owner, DSM_LEVEL_SEQUENTIAL, 0);
}

int main(void) {
  char name[32];
  pthread_t threads[THREADS];
  dsm_channel_span span;
  rounds = rounds_all() ? 20000 : 400;
  snprintf(name, sizeof name, "ctest-handles-%d", (int)getpid());
  owner = fixture_create(&(fixture_shape){name, 3, 2, 16, 16u << 20});
  open_handles();
  for (uintptr_t i = 0; i < THREADS; i++)
    pthread_create(&threads[i], NULL, use_all, (void *)(i + 1));
  for (unsigned i = 0; i < THREADS; i++) pthread_join(threads[i], NULL);
  uint64_t total = THREADS * rounds;
  CHECK_EQUAL(under_lock, total);
  CHECK_EQUAL(under_semaphore, total);
  CHECK_EQUAL(under_key_lock, total);
  CHECK_EQUAL(dsm_load_relaxed_u64(&received), total);
  CHECK_EQUAL(dsm_sync_counter_read(&counter), total);
  CHECK_EQUAL(dsm_channel_read_span(&owner.call, &channel, &span), DSM_OK);
  CHECK_EQUAL(span.last, total);
  CHECK(dsm_cache_weight(owner.call.space, cache) <= CACHE_ENTRIES);
  CHECK_EQUAL(replica_get(&feed, 0, 0).seed, total);
  fixture_check_clean(&owner);
  fixture_close(&owner, true);
  free(cache);
  return check_result("thread_handles");
}
