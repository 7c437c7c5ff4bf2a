/* Measures the channels that have no bound, and shrinks the largest. */
#include "quota.h"

#include "../base/sizes.h"
#include "../os/os_budget.h"

#define QUOTA_SHARE 4u
#define QUOTA_LIFETIME_NS 1000000000ull
#define STEP_BYTES (32 * DSM_KIB) /* the least credit */
#define CREDIT_SHARE 128u         /* of the unused quota */
#define CREDIT_BYTES_MAX (16 * STEP_BYTES)
#define ROUND_SHARE 8u /* the most that a round takes from the largest channel */
#define ROUNDS_MAX 256u
#define WAIT_MS 2u /* for a lock. The put has succeeded, and a later one repeats the work */
#define DOUBLINGS_MAX 20u

/* Bytes of all replicas. Only channels with more than one message can shrink. */
typedef struct usage {
  uint64_t total, shrinkable, largest;
} usage;

static uint64_t read_word(const dsm_space *space, const dsm_sync_shm *record, unsigned word) {
  bool ok;
  return dsm_sync_get(space, &record->words[word], &ok);
}

static uint64_t replicas_of(const dsm_sync_shm *record) {
  return dsm_max(1, dsm_min(record->settings[DSM_SYNC_CHANNEL_REPLICAS], DSM_REPLICAS_MAX));
}

/* The record is not verified, so this is a hint. It is 0 unless the quota applies. */
static uint64_t shared_bytes(const dsm_space *space, const dsm_sync_shm *record) {
  if (record->kind != DSM_SYNC_CHANNEL ||
      read_word(space, record, DSM_SYNC_CHANNEL_MAX_BYTES) != DSM_SYNC_CHANNEL_SHARED)
    return 0;
  return dsm__channel_bytes(space, record) * replicas_of(record);
}

static bool can_shrink(const dsm_space *space, const dsm_sync_shm *record) {
  return read_word(space, record, DSM_SYNC_CHANNEL_DROPPED) + 1 <
         read_word(space, record, DSM_SYNC_CHANNEL_LAST);
}

static uint32_t count_records(dsm_space *space) {
  uint32_t count;
  dsm_call call = dsm_call_make(space, 0);
  return dsm_sync_count(&call, &count) == DSM_OK ? count : 0;
}

static usage measure_usage(dsm_space *space) {
  usage sum = {0, 0, 0};
  for (uint32_t index = 0, count = count_records(space); index < count; index++) {
    const dsm_sync_shm *record = dsm_space_sync(space, index);
    uint64_t bytes = shared_bytes(space, record);
    sum.total += bytes;
    if (!bytes || !can_shrink(space, record)) continue;
    sum.shrinkable += bytes;
    sum.largest = dsm_max(sum.largest, bytes);
  }
  return sum;
}

/* Shrinks one replica to `bytes`, and returns whether any message was dropped. */
static bool shrink(dsm_space *space, const dsm_sync *sync, uint64_t bytes) {
  uint64_t dropped = read_word(space, sync->record, DSM_SYNC_CHANNEL_DROPPED);
  uint64_t last = read_word(space, sync->record, DSM_SYNC_CHANNEL_LAST);
  for (;;) { /* other writers cannot prolong it */
    dsm_call call = dsm_call_make(space, WAIT_MS);
    dsm_status status = dsm_channel_trim(&call, sync, 0, bytes);
    uint64_t now = read_word(space, sync->record, DSM_SYNC_CHANNEL_DROPPED);
    if (status != DSM_RETRY || now >= last) return now != dropped;
  }
}

/* Shrinks the channels above `level` to that size, until they have lost `excess` bytes. */
static bool level_channels(dsm_space *space, uint64_t level, uint64_t excess) {
  bool has_dropped = false;
  for (uint32_t index = 0, count = count_records(space); index < count && excess; index++) {
    dsm_sync sync;
    dsm_call call = dsm_call_make(space, 0);
    const dsm_sync_shm *record = dsm_space_sync(space, index);
    uint64_t before = shared_bytes(space, record);
    if (before <= level || !can_shrink(space, record)) continue;
    if (dsm_sync_at(&call, index, &sync) != DSM_OK || sync.kind != DSM_SYNC_CHANNEL) continue;
    has_dropped |= shrink(space, &sync, level / replicas_of(record));
    excess -= dsm_min(excess, before - dsm_min(before, shared_bytes(space, record)));
  }
  return has_dropped;
}

/* Drops messages until the usage is at most `limit`, and returns whether any was dropped. It
 * measures again after each round, because other processes drop for the same excess. */
static bool shrink_largest(dsm_space *space, usage *now, uint64_t limit) {
  bool has_dropped = false;
  for (unsigned round = 0; round < ROUNDS_MAX && now->total > limit && now->largest; round++) {
    uint64_t excess = now->total - limit;
    uint64_t level = now->largest - dsm_min(excess, now->largest / ROUND_SHARE + 1);
    /* If the largest channel is locked, the others must shrink in its place. */
    if (!level_channels(space, level, excess) && !level_channels(space, level / 2, excess)) break;
    has_dropped = true;
    *now = measure_usage(space);
  }
  return has_dropped;
}

static uint64_t read_quota(const dsm_space *space, dsm_channel_quota *quota) {
  uint64_t now = dsm_os_monotonic_ns();
  if (now >= dsm_load_acquire_u64(&quota->expires_ns)) {
    uint64_t nodes = (uint64_t)__builtin_popcountll(dsm_load_relaxed_u64(&space->nodes_present));
    uint64_t store = dsm_min(dsm_os_capacity_bytes(), dsm_os_budget_read().ceiling);
    store = dsm_min(store, dsm_max(nodes, 1) * space->layout.node_bytes);
    dsm_store_relaxed_u64(&quota->bytes, store / QUOTA_SHARE);
    dsm_store_release_u64(&quota->expires_ns, now + QUOTA_LIFETIME_NS);
  }
  return dsm_load_relaxed_u64(&quota->bytes);
}

bool dsm_channel_quota_spend(const dsm_space *space, const dsm_sync *sync, dsm_channel_quota *quota,
                             uint64_t length) {
  if (read_word(space, sync->record, DSM_SYNC_CHANNEL_MAX_BYTES) != DSM_SYNC_CHANNEL_SHARED)
    return false;
  uint64_t credit = dsm_load_relaxed_u64(&quota->credit);
  uint64_t cost = length + DSM_CHANNEL_OVERHEAD_BYTES;
  dsm_store_relaxed_u64(&quota->credit, credit - dsm_min(credit, cost));
  return credit < cost;
}

void dsm_channel_quota_enforce(dsm_space *space, dsm_channel_quota *quota) {
  uint64_t limit = read_quota(space, quota);
  usage now = measure_usage(space);
  shrink_largest(space, &now, limit);
  uint64_t unused = limit - dsm_min(limit, now.total);
  dsm_store_relaxed_u64(&quota->credit,
                        dsm_min(STEP_BYTES + unused / CREDIT_SHARE, CREDIT_BYTES_MAX));
}

bool dsm_channel_make_space(dsm_space *space, const dsm_sync *sync, uint64_t length,
                            unsigned attempt) {
  uint64_t bound = read_word(space, sync->record, DSM_SYNC_CHANNEL_MAX_BYTES);
  if (bound == DSM_SYNC_CHANNEL_UNMANAGED || attempt > DOUBLINGS_MAX) return false;
  /* The freed memory may be on another node, or in pieces that are too small. */
  uint64_t needed = dsm_max(length, STEP_BYTES), wanted = needed << attempt;
  if (bound != DSM_SYNC_CHANNEL_SHARED) {
    uint64_t bytes = dsm__channel_bytes(space, sync->record);
    return bytes > needed && shrink(space, sync, bytes - dsm_min(bytes, wanted));
  }
  uint64_t replicas = replicas_of(sync->record);
  usage now = measure_usage(space);
  return now.shrinkable > needed * replicas &&
         shrink_largest(space, &now, now.total - dsm_min(now.total, wanted * replicas));
}
