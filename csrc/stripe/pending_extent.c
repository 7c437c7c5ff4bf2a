/* Allocates and frees pending extents. */
#include "pending_extent.h"

#include "../base/crash.h"
#include "../mem/decision.h"
#include "table.h"

#define RUN_BIT (1ull << 43)
#define UNIT_BITS 34 /* a segment has at most 2^38 bytes */
#define UNIT_MASK ((1ull << UNIT_BITS) - 1)
_Static_assert((uint64_t)DSM_SLAB_BYTES_MAX / DSM_ALLOC_UNIT_BYTES << UNIT_BITS < RUN_BIT,
               "the length of an extent fits below the flag");

static dsm_locator locator_of(const dsm_space *space, const dsm_atomic_u64 *word) {
  return dsm_space_locator(space, DSM_CONTROL_SEGMENT, word);
}

void dsm_pending_extent_place(const dsm_space *space, dsm_pending_extent_shm *pending,
                              unsigned node, uint32_t stripe) {
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &pending->place, (uint64_t)stripe << 8 | node);
}

/* Reads a pending extent's node and stripe. False if it was never used or is corrupt. */
static bool place_read(const dsm_space *space, const dsm_pending_extent_shm *pending,
                       unsigned *node, uint32_t *stripe) {
  bool ok;
  uint64_t place = dsm_sealed_load(space, DSM_CONTROL_SEGMENT, &pending->place, &ok);
  *node = (unsigned)(place & 255);
  *stripe = (uint32_t)(place >> 8);
  return ok && *node < DSM_NODES_MAX && dsm_space_present(space, *node) &&
         place >> 8 < space->stripe_count;
}

uint32_t dsm_pending_extent_stripe(const dsm_space *space, const dsm_pending_extent_shm *pending) {
  unsigned node;
  uint32_t stripe;
  return place_read(space, pending, &node, &stripe) ? stripe : UINT32_MAX;
}

uint64_t dsm_pending_extent_word(const dsm_space *space, const dsm_pending_extent_shm *pending,
                                 uint64_t offset, const dsm_extent *extent) {
  uint64_t units = (extent->bytes + DSM_ALLOC_UNIT_BYTES - 1) / DSM_ALLOC_UNIT_BYTES;
  uint64_t value = extent->aligned ? RUN_BIT | offset / DSM_ARENA_PAGE_BYTES
                                   : units << UNIT_BITS | offset / DSM_ALLOC_UNIT_BYTES;
  return dsm_seal(value, locator_of(space, &pending->extent));
}

/* Takes the stripe copy's reserved run for an object that is not live yet. */
static uint64_t take_run(dsm_log *log, unsigned node, uint32_t stripe) {
  uint64_t offset = dsm_stripe_take_run(log, node, stripe);
  if (log->status != DSM_OK) return 0;
  dsm_store_release_u64(&dsm_object_at(log->call->space, node, offset)->version, 0);
  return offset;
}

dsm_status dsm_pending_extents_take(dsm_call *call, dsm_pending_extent_shm *pending,
                                    const uint8_t *nodes, uint32_t count, uint32_t stripe,
                                    const dsm_extent *wanted, uint64_t *offsets) {
  uint64_t slabs[DSM_REPLICAS_MAX];
  uint64_t pages = (wanted->bytes + DSM_ARENA_PAGE_BYTES - 1) / DSM_ARENA_PAGE_BYTES;
  for (uint32_t i = 0; i < count; i++)
    DSM_TRY(wanted->aligned
                ? dsm_stripe_reserve_run(call, nodes[i], stripe, DSM_RUN_VALUE, pages)
                : dsm_stripe_reserve_extent(call, nodes[i], stripe, wanted->bytes, &slabs[i]));
  dsm_log log = dsm_stripe_log(call, stripe);
  for (uint32_t i = 0; i < count && log.status == DSM_OK; i++) {
    log.first = log.count;
    offsets[i] = wanted->aligned ? take_run(&log, nodes[i], stripe)
                                 : dsm_slab_take(&log, nodes[i], stripe, wanted->bytes, slabs[i]);
    dsm_log_once(&log, DSM_CONTROL_SEGMENT, &pending[i].extent,
                 dsm_pending_extent_word(call->space, &pending[i], offsets[i], wanted));
    dsm_slab_finish(&log, nodes[i], stripe);
  }
  return dsm_log_commit(&log);
}

static void free_run(dsm_log *log, unsigned node, uint32_t stripe, uint64_t page) {
  dsm_run run;
  log->status = dsm_run_read(log->call, node, page, &run);
  if (log->status == DSM_OK && (run.kind != DSM_RUN_VALUE || run.stripe != stripe))
    dsm_log_corrupt(log, "a transaction's pending run does not belong to the stripe", node + 1,
                    run.kind, run.stripe);
  if (log->status == DSM_OK) dsm_slab_retire(log, node, stripe, page);
}

static void list_give(dsm_log *log, dsm_pending_extent_shm *pending, unsigned node,
                      uint32_t stripe) {
  uint64_t raw = dsm_load_acquire_u64(&pending->extent);
  if (raw == 0 || log->status != DSM_OK) return;
  bool ok;
  uint64_t value = dsm_unseal(raw, locator_of(log->call->space, &pending->extent), &ok);
  if (!ok) {
    dsm_log_corrupt(log, "a transaction's pending extent is corrupt", node + 1, raw, 0);
    return;
  }
  log->first = log->count;
  if (value & RUN_BIT)
    free_run(log, node, stripe, value & ~RUN_BIT);
  else
    dsm_slab_free(log, node, stripe, (value & UNIT_MASK) * DSM_ALLOC_UNIT_BYTES,
                  (value >> UNIT_BITS) * DSM_ALLOC_UNIT_BYTES);
  dsm_log_once(log, DSM_CONTROL_SEGMENT, &pending->extent, 0);
  dsm_slab_finish(log, node, stripe);
}

dsm_status dsm_pending_extents_free(dsm_call *call, dsm_pending_extent_shm *pending,
                                    const uint8_t *nodes, uint32_t count, uint32_t stripe) {
  dsm_log log = dsm_stripe_log(call, stripe);
  for (uint32_t i = 0; i < count; i++) list_give(&log, &pending[i], nodes[i], stripe);
  if (log.count == 0) return log.status;
  DSM_TRY(dsm_log_commit(&log));
  DSM_CRASH_POINT("pending.given");
  /* Each extent retires at most one run, and a stripe copy can hold only a few, so release them
   * now. */
  bool is_pending =
      dsm_load_relaxed_u32(&dsm_space_lock(call->space, stripe)->pending) & DSM_PENDING_RELEASE;
  for (uint32_t i = 0; i < count && is_pending; i++)
    DSM_TRY(dsm_stripe_release_reserved(call, stripe, nodes[i]));
  return DSM_OK;
}

/* The number of a record's pending extents that may be in use. Returns 0 if its words are corrupt.
 * Their extents then leak until a check finds them. */
static uint64_t pending_of(dsm_call *call, uint32_t record) {
  const dsm_decision_shm *decision = dsm_space_decision(call->space, record);
  dsm_call quiet = *call;
  uint64_t count, backed;
  if (dsm_decision_word(&quiet, &decision->pending_count, &count) != DSM_OK ||
      dsm_decision_word(&quiet, &decision->backed, &backed) != DSM_OK ||
      backed > DSM_PENDING_EXTENTS_MAX)
    return 0;
  return count < backed ? count : backed;
}

dsm_status dsm_pending_extents_release(dsm_call *call, uint32_t stripe) {
  for (uint32_t record = 0; record < DSM_DECISIONS_MAX; record++) {
    dsm_pending_extent_shm *pending = dsm_space_pending_extents(call->space, record);
    uint64_t count = pending_of(call, record);
    for (uint64_t i = 0; i < count; i++) {
      unsigned node;
      uint32_t held;
      /* Read the extent word first. The place is set before a pending extent is filled and stays
       * until it is empty, and only the holder of that stripe's lock fills or empties it. */
      if (dsm_load_acquire_u64(&pending[i].extent) == 0) continue;
      if (!place_read(call->space, &pending[i], &node, &held) || held != stripe) continue;
      uint8_t nodes[] = {(uint8_t)node};
      DSM_TRY(dsm_pending_extents_free(call, &pending[i], nodes, 1, stripe));
    }
  }
  return DSM_OK;
}

dsm_status dsm_stripe_tidy(dsm_call *call, uint32_t stripe, unsigned node) {
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  dsm_log log = dsm_stripe_log(call, stripe);
  uint64_t used = dsm_log_read_sealed(&log, node + 1, &copy->used);
  uint64_t table = dsm_log_read_sealed(&log, node + 1, &copy->table);
  if (log.status != DSM_OK || used >= DSM_LIVE_ONE || table == 0) return log.status;
  dsm_log_set_sealed(&log, node + 1, &copy->table, 0);
  dsm_log_set_sealed(&log, node + 1, &copy->used, 0);
  dsm_log_set_sealed(&log, node + 1, &copy->gen,
                     dsm_log_get_sealed(&log, node + 1, &copy->gen) + 1);
  dsm_table_drop(&log, node, stripe);
  dsm_slab_finish(&log, node, stripe);
  dsm_slab_free_spare(&log, node, stripe);
  DSM_TRY(dsm_log_commit(&log));
  return dsm_stripe_release_reserved(call, stripe, node);
}

void dsm_pending_extents_forget(dsm_call *call, uint32_t stripe, unsigned node) {
  for (uint32_t record = 0; record < DSM_DECISIONS_MAX; record++) {
    dsm_pending_extent_shm *pending = dsm_space_pending_extents(call->space, record);
    uint64_t count = pending_of(call, record);
    for (uint64_t i = 0; i < count; i++) {
      unsigned held_node;
      uint32_t held;
      if (dsm_load_acquire_u64(&pending[i].extent) == 0 ||
          !place_read(call->space, &pending[i], &held_node, &held) || held != stripe ||
          held_node != node)
        continue;
      dsm_store_release_u64(&pending[i].extent, 0);
    }
  }
}
