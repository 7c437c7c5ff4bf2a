/* The names, settings and sizes of regions. */
#include "registry.h"

#include <stdio.h>
#include <string.h>

#include "../base/crash.h"
#include "../mem/nodes.h"
#include "../mem/region_record.h"
#include "../mem/backing.h"
#include "../repair/repair.h"
#include "../object/repair.h"
#include "../stripe/summary.h"

/* Index of the region of that name from *region on, or `count` if there is none. */
static dsm_status find(dsm_call *call, const char *name, uint32_t name_bytes, uint64_t count,
                       uint32_t *region) {
  for (; *region < count; ++*region) {
    const dsm_region_shm *record = dsm_region_record(call->space, *region);
    if (!record)
      return dsm_fail(call, DSM_CORRUPT, "the region's record and all its copies are corrupt", -1,
                      -1, *region, 0);
    if (record->name_bytes == name_bytes && memcmp(record->name, name, name_bytes) == 0)
      return DSM_OK;
  }
  return DSM_OK;
}

static dsm_status populate_region(dsm_call *call, uint32_t region) {
  dsm_space *space = call->space;
  uint64_t bytes = (uint64_t)space->stripe_count * 8;
  dsm_status status = dsm_backing_acquire(call, &space->control,
                                          space->layout.region_counts + region * bytes, bytes);
  if (status == DSM_OK) status = dsm_region_record_populate(call, region);
  return dsm_fail_if_full(call, status, "no space for the region's counters", -1, bytes);
}

static void clear_counters(const dsm_space *space, uint32_t region) {
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++)
    dsm_sealed_store(space, DSM_CONTROL_SEGMENT, dsm_space_region_count(space, region, stripe), 0);
}

/* The first transaction of a replicated region creates the region of decisions. It may only delete,
 * in a full store, so the region after `last` is backed in advance until then. The kernel
 * reports pages as backed only after they have been written. */
static dsm_status populate_decisions(dsm_call *call, uint32_t last) {
  uint16_t found;
  if (!dsm_arena_reserve_pages(call->space) || last + 1 >= call->space->layout.region_max ||
      dsm_region_is_hidden_as(call->space, last, DSM_REGION_DECISIONS) ||
      dsm_region_find_hidden(call, DSM_REGION_DECISIONS, &found) == DSM_OK)
    return DSM_OK;
  DSM_TRY(populate_region(call, last + 1));
  clear_counters(call->space, last + 1);
  *dsm_space_region(call->space, last + 1) = (dsm_region_shm){0};
  dsm_region_record_copy(call->space, last + 1);
  return DSM_OK;
}

/* Initializes an unpublished record and its counters. */
static dsm_status fill(dsm_call *call, uint32_t region, const char *name, uint32_t name_bytes,
                       const dsm_region_settings *settings) {
  dsm_space *space = call->space;
  if (region >= space->layout.region_max)
    return dsm_fail(call, DSM_TOO_MANY, "regions per cluster", -1, -1, space->layout.region_max, 0);
  DSM_TRY(populate_region(call, region));
  clear_counters(space, region);
  DSM_CRASH_POINT("region.counted");
  dsm_region_shm *record = dsm_space_region(space, region);
  *record = (dsm_region_shm){.replicas = settings->replicas,
                             .allow_pickle = settings->allow_pickle,
                             .name_bytes = name_bytes,
                             .level = settings->level,
                             .replica_count = settings->replica_count,
                             .conflict = settings->conflict,
                             .protocol = settings->protocol,
                             .learners = settings->learners,
                             .chooser_bytes = settings->chooser_bytes};
  memcpy(record->name, name, name_bytes);
  memcpy(record->replica_nodes, settings->replica_nodes, sizeof record->replica_nodes);
  memcpy(record->chooser, settings->chooser, sizeof record->chooser);
  record->check = dsm_region_checksum(record);
  dsm_region_record_copy(space, region);
  DSM_CRASH_POINT("region.filled");
  return DSM_OK;
}

/* A replicated region is followed by its hidden regions (replica/group.h): one for long records,
 * and one per replica. One store creates them all. */
static dsm_status create(dsm_call *call, uint32_t region, const char *name, uint32_t name_bytes,
                         const dsm_region_settings *settings) {
  const dsm_space *space = call->space;
  dsm_region_settings own = {.replicas = settings->replicas, .allow_pickle = 1};
  uint32_t behind = settings->level ? 1u + settings->replica_count : 0;
  for (uint32_t i = behind; i > 0; i--) {
    char hidden[DSM_REGION_NAME_BYTES] = {0}; /* internal region names start with a zero byte */
    int bytes = snprintf(hidden + 1, sizeof hidden - 1, "replica.%u.%u", region, i);
    DSM_TRY(fill(call, region + i, hidden, (uint32_t)bytes + 1, &own));
  }
  DSM_TRY(fill(call, region, name, name_bytes, settings));
  if (settings->level) dsm_arena_start_reserve(call);
  DSM_TRY(populate_decisions(call, region + behind));
  dsm_atomic_u64 *count = &dsm_space_control(space)->region_count;
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, count, region + 1 + behind);
  if (settings->protocol) dsm_registry_wake(space); /* its members need drivers */
  return DSM_OK;
}

static dsm_status open_locked(dsm_call *call, const char *name, uint32_t name_bytes,
                              const dsm_region_settings *settings, bool match, uint32_t *region,
                              dsm_region_settings *actual) {
  uint64_t count;
  DSM_TRY(dsm_region_count(call, &count));
  *region = settings->first <= count ? settings->first : 0;
  DSM_TRY(find(call, name, name_bytes, count, region));
  if (*region == count) {
    dsm_nodes_catch_up(call); /* every node must get a copy of the record */
    *actual = *settings;
    return create(call, *region, name, name_bytes, settings);
  }
  const dsm_region_shm *record = dsm_space_region(call->space, *region);
  *actual = (dsm_region_settings){.replicas = record->replicas,
                                  .allow_pickle = record->allow_pickle,
                                  .level = record->level,
                                  .replica_count = record->replica_count,
                                  .conflict = record->conflict,
                                  .protocol = record->protocol,
                                  .learners = record->learners,
                                  .chooser_bytes = record->chooser_bytes};
  memcpy(actual->replica_nodes, record->replica_nodes, sizeof actual->replica_nodes);
  memcpy(actual->chooser, record->chooser, sizeof actual->chooser);
  if (match && actual->replicas != settings->replicas)
    return dsm_fail(call, DSM_USAGE, "replication_factor", -1, -1, settings->replicas,
                    actual->replicas);
  if (match && actual->allow_pickle != settings->allow_pickle)
    return dsm_fail(call, DSM_USAGE, "allow_pickle", -1, -1, settings->allow_pickle,
                    actual->allow_pickle);
  return DSM_OK;
}

dsm_status dsm_region_open(dsm_call *call, const char *name, uint32_t name_bytes,
                           const dsm_region_settings *settings, bool match, uint32_t *region,
                           dsm_region_settings *actual) {
  if (name_bytes == 0 || name_bytes > DSM_REGION_NAME_BYTES)
    return dsm_fail(call, DSM_USAGE,
                    "the region's name has {left} bytes; use a name of 1 to {right} bytes", -1, -1,
                    name_bytes, DSM_REGION_NAME_BYTES);
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = open_locked(call, name, name_bytes, settings, match, region, actual);
  dsm_registry_drop(call);
  return status;
}

bool dsm_region_name(const dsm_space *space, uint32_t region, char *name, uint32_t *name_bytes) {
  dsm_call call = dsm_call_make((dsm_space *)(uintptr_t)space, 0);
  uint64_t count;
  if (dsm_region_count(&call, &count) != DSM_OK || region >= count) return false;
  const dsm_region_shm *record = dsm_region_record(space, region);
  if (!record) return false;
  memcpy(name, record->name, record->name_bytes);
  *name_bytes = record->name_bytes;
  return true;
}

dsm_status dsm_region_length(dsm_call *call, uint32_t region, uint64_t *length) {
  const dsm_space *space = call->space;
  *length = 0;
  for (uint32_t stripe = 0; stripe < space->stripe_count; stripe++) {
    bool ok;
    const dsm_atomic_u64 *count = dsm_space_region_count(space, region, stripe);
    dsm_locator locator = dsm_space_locator(space, DSM_CONTROL_SEGMENT, count);
    uint64_t word = dsm_load_relaxed_u64(count), summary = dsm_unseal(word, locator, &ok);
    if (DSM_UNLIKELY(!ok)) {
      dsm_call own = dsm_call_make(call->space, DSM_LOCK_SLICE_MS);
      dsm_stripe_repair(&own, stripe);
      word = dsm_load_relaxed_u64(count);
      summary = dsm_unseal(word, locator, &ok);
    }
    if (!ok)
      return dsm_fail(call, DSM_CORRUPT, "the region's object count is corrupt", -1, stripe, word,
                      region);
    *length += dsm_summary_count(summary);
  }
  return DSM_OK;
}
