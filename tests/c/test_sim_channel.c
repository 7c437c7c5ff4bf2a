/* Kills a channel's writer, and the process that frees the channel, at every crash point.
 *
 * The numbers must have no gap, and no message may remain once the channel is deleted and closed.
 */
#include "../../csrc/channel/channel.h"
#include "../../csrc/sync/sync_limit.h"
#include "../../csrc/sync/sync_names.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"
#include "os_sim.h"

#define CLUSTER "ctest-channel"
#define MESSAGES 3u
#define RECORDS 2u /* the victim's channel, and its successor */

static dsm_sync open_news(fixture *by) {
  dsm_sync sync;
  dsm_sync_request request = {.kind = DSM_SYNC_CHANNEL,
                              .name = "news",
                              .name_bytes = 4,
                              .settings = {2, 0, by->region, by->replicas}};
  fixture_require(dsm_sync_open(&by->call, &request, &sync) == DSM_OK, "the channel is opened");
  return sync;
}

/* The message holds the number that it must get. */
static void put(fixture *by, const dsm_sync *sync, uint64_t expected) {
  uint64_t number;
  dsm_part part = {&expected, sizeof expected};
  dsm_value value = {&part, 1, DSM_CODEC_INT64, sizeof expected};
  fixture_require(dsm_channel_put(&by->call, sync, &value, &number) == DSM_OK, "a put succeeds");
  fixture_require(number == expected, "the numbers have no gap");
}

/* Returns the content of a stored message, or 0. */
static uint64_t stored(fixture *by, uint64_t record, uint64_t number) {
  dsm_read read;
  uint64_t content = 0;
  dsm_channel_key bytes = {record, number};
  dsm_key key = {&bytes, sizeof bytes, DSM_KEY_BYTES, (uint16_t)by->region, 0};
  key.hash = dsm_key_hash(by->call.space, &bytes, sizeof bytes, key.kind, key.region);
  dsm_status status = dsm_read_begin(&by->call, &key, &read);
  if (status == DSM_OK) status = dsm_read_copy(&by->call, &read, &content);
  fixture_require(status == DSM_OK || status == DSM_NOT_FOUND, "a message is intact or absent");
  return content;
}

static void sweep(fixture *by) {
  uint32_t cursor = 0;
  dsm_channels_sweep(by->call.space, &cursor, UINT32_MAX, UINT32_MAX);
}

static void delete_and_sweep(fixture *by, const dsm_sync *sync) {
  fixture_require(dsm_sync_delete(&by->call, sync) == DSM_OK, "the name is released");
  dsm_sync_close(by->call.space, sync->index);
  sweep(by);
}

static void act(crash_scenario *self, fixture *victim) {
  (void)self;
  uint64_t previous;
  dsm_sync sync = open_news(victim);
  for (uint64_t number = 1; number <= MESSAGES; number++) put(victim, &sync, number);
  fixture_require(dsm_sync_limit_set(&victim->call, &sync, 1, &previous) == DSM_OK, "retuned");
  delete_and_sweep(victim, &sync);
}

static void recover(crash_scenario *self, fixture *survivor) {
  (void)self;
  fixture_retire_dead(survivor);
  sweep(survivor);
}

static void verify_outcome(crash_scenario *self, fixture *by, bool rescued) {
  (void)rescued;
  dsm_channel_span span;
  recover(self, by);
  dsm_sync sync = open_news(by);
  fixture_require(dsm_channel_read_span(&by->call, &sync, &span) == DSM_OK, "the state is valid");
  for (uint64_t number = span.oldest; number <= span.last; number++)
    fixture_require(stored(by, sync.index, number) == number, "a committed message is stored");
  if (*(const bool *)self->context) put(by, &sync, span.last + 1);
  delete_and_sweep(by, &sync);
  for (uint64_t record = 0; record < RECORDS; record++)
    for (uint64_t number = 1; number <= MESSAGES + 1; number++)
      fixture_require(stored(by, record, number) == 0, "no message of a deleted channel remains");
}

/* A further put overwrites an uncommitted message. Without one, the sweep must delete it. */
static void try_kills(bool puts_again) {
  fixture_shape shape = {CLUSTER, 2, 2, 1, 4ull << 20};
  crash_scenario scenario = {.cluster = CLUSTER,
                             .name = "channel",
                             .replicas = 2,
                             .context = &puts_again,
                             .stride = 1,
                             .second_stride = 1,
                             .second_every = 4,
                             .act = act,
                             .recover = recover,
                             .verify_outcome = verify_outcome};
  dsm_sim_start(7);
  crash_scenario_describe(&scenario, fixture_create(&shape));
  dsm_sim_stop();
}

int main(void) {
  try_kills(true);
  try_kills(false);
  CHECK(crash_deaths > 100);
  return check_result("sim_channel");
}
