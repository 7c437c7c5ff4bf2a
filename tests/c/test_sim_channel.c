/* Kills a channel's writer, and the process that frees the channel, at every crash point.
 *
 * The numbers must have no gap, and no message or block may remain once the channel is deleted and
 * closed. The victim's puts lead from single messages into the tail, or from there into a pack.
 */
#include <string.h>

#include "../../csrc/channel/channel.h"
#include "../../csrc/sync/sync_block.h"
#include "../../csrc/sync/sync_limit.h"
#include "../../csrc/sync/sync_names.h"
#include "check_main.h"
#include "crash_scenario.h"
#include "leaks_ignored.h"
#include "os_sim.h"

#define CLUSTER "ctest-channel"
#define MESSAGES 3u
#define RECORDS 2u       /* the victim's channel, and its successor */
#define LARGE_BYTES 300u /* too many for a pack */

typedef struct plan {
  uint64_t history, max_bytes;
  uint64_t earlier; /* messages before the victim's */
  bool puts_again;
} plan;

static dsm_sync open_news(fixture *by, const plan *with) {
  dsm_sync sync;
  dsm_sync_request request = {
      .kind = DSM_SYNC_CHANNEL,
      .name = "news",
      .name_bytes = 4,
      .settings = {with->history, 0, by->region, by->replicas, with->max_bytes}};
  fixture_require(dsm_sync_open(&by->call, &request, &sync) == DSM_OK, "the channel is opened");
  return sync;
}

/* The message holds the number that it must get. */
static void put(fixture *by, const dsm_sync *sync, uint64_t expected, bool is_large) {
  uint64_t number, words[LARGE_BYTES / 8] = {expected, is_large};
  dsm_part part = {words, is_large ? sizeof words : 2 * sizeof *words};
  dsm_value value = {&part, 1, DSM_CODEC_INT64, part.length};
  fixture_require(dsm_channel_put(&by->call, sync, &value, &number) == DSM_OK, "a put succeeds");
  fixture_require(number == expected, "the numbers have no gap");
}

/* Copies an object, and returns its length or 0. */
static uint64_t copy_object(fixture *by, uint64_t record, uint64_t number, uint8_t *out) {
  dsm_read read;
  dsm_channel_key bytes = {record, number};
  dsm_key key = {&bytes, sizeof bytes, DSM_KEY_BYTES, (uint16_t)by->region, 0};
  key.hash = dsm_key_hash(by->call.space, &bytes, sizeof bytes, key.kind, key.region);
  dsm_status status = dsm_read_begin(&by->call, &key, &read);
  if (status == DSM_OK) status = dsm_read_copy(&by->call, &read, out);
  fixture_require(status == DSM_OK || status == DSM_NOT_FOUND, "an object is intact or absent");
  return status == DSM_OK ? read.header.value_bytes : 0;
}

/* Reads a message as the bindings do, and returns its length. */
static uint64_t require_stored(fixture *by, const dsm_sync *sync, uint64_t number) {
  uint8_t bytes[DSM_PACK_BYTES_MAX];
  dsm_part part;
  uint64_t pack = dsm_pack_of(number), length = dsm_tail_copy(by->call.space, sync, pack, bytes);
  if (!length) length = copy_object(by, sync->index, DSM_PACK_FLAG | pack, bytes);
  if (!dsm_pack_find(bytes, length, number, &part))
    part = (dsm_part){bytes, copy_object(by, sync->index, number, bytes)};
  fixture_require(part.length && memcmp(part.bytes, &number, sizeof number) == 0,
                  "a committed message is stored");
  return part.length;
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
  const plan *with = self->context;
  uint64_t previous;
  dsm_sync sync = open_news(victim, with);
  for (uint64_t number = 1; number <= MESSAGES; number++)
    put(victim, &sync, with->earlier + number, false);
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
  const plan *with = self->context;
  dsm_channel_span span;
  uint8_t bytes[DSM_PACK_BYTES_MAX];
  uint64_t blocks[RECORDS] = {0};
  recover(self, by);
  dsm_sync sync = open_news(by, with);
  fixture_require(dsm_channel_read_span(&by->call, &sync, &span) == DSM_OK, "the state is valid");
  bool may_be_dropped = with->max_bytes && span.oldest < span.last; /* just before the kill */
  for (uint64_t number = span.oldest + may_be_dropped; number <= span.last; number++)
    require_stored(by, &sync, number);
  if (with->puts_again) {
    put(by, &sync, span.last + 1, true);
    fixture_require(require_stored(by, &sync, span.last + 1) > DSM_PACK_MESSAGE_BYTES_MAX,
                    "an uncommitted message is not read in place of its successor");
    put(by, &sync, span.last + 2, false);
    require_stored(by, &sync, span.last + 2);
  }
  delete_and_sweep(by, &sync);
  for (uint64_t record = 0; record < RECORDS; record++)
    for (uint64_t number = 1; number <= with->earlier + MESSAGES + 2; number++) {
      if (number > MESSAGES && number + DSM_PACK_MESSAGES < with->earlier) continue; /* trimmed */
      fixture_require(!copy_object(by, record, number, bytes) &&
                          !copy_object(by, record, DSM_PACK_FLAG | dsm_pack_of(number), bytes),
                      "no message of a deleted channel remains");
    }
  fixture_require(!dsm_sync_blocks_measure(by->call.space, blocks, RECORDS), "no block remains");
}

/* A further put deletes an uncommitted message. Without one, the sweep must delete it. */
static void try_kills(plan with, unsigned second_every) {
  fixture_shape shape = {CLUSTER, 2, 2, 1, 4ull << 20};
  crash_scenario scenario = {.cluster = CLUSTER,
                             .name = "channel",
                             .replicas = 2,
                             .context = &with,
                             .stride = 1,
                             .second_stride = 1,
                             .second_every = second_every,
                             .act = act,
                             .recover = recover,
                             .verify_outcome = verify_outcome};
  dsm_sim_start(7);
  fixture owner = fixture_create(&shape);
  if (with.earlier) { /* only the newest of them stays, which shortens the victim's sweep */
    dsm_sync sync = open_news(&owner, &with);
    for (uint64_t number = 1; number <= with.earlier; number++) put(&owner, &sync, number, false);
    dsm_status status = DSM_RETRY;
    while (status == DSM_RETRY)
      status = dsm_channel_trim(&owner.call, &sync, with.earlier - 1, UINT64_MAX);
    fixture_require(status == DSM_OK, "the channel is trimmed");
    dsm_sync_close(owner.call.space, sync.index);
  }
  crash_scenario_describe(&scenario, owner);
  dsm_sim_stop();
}

int main(void) {
  for (int puts_again = 0; puts_again < 2; puts_again++) {
    try_kills((plan){2, 0, 0, puts_again}, 4);
    try_kills((plan){1000, 0, DSM_PACK_RETAINED_MIN - 2, puts_again}, 32);
    try_kills((plan){1000, 0, DSM_PACK_RETAINED_MIN + DSM_PACK_MESSAGES - 2, puts_again}, 32);
  }
  try_kills((plan){1000, 100, 1, true}, 32);
  CHECK(crash_deaths > 100);
  return check_result("sim_channel");
}
