/* Claims and releases decision records. */
#include "commit_slot.h"

#include "../base/crash.h"
#include "../mem/decision.h"
#include "../mem/lock.h"
#include "../mem/nodes.h"
#include "../mem/backing.h"
#include "../object/stripe_lock.h"

#define PENDING_STEP 256u /* a page of pending extents */

/* Visits the stripes that the record's dead owner may have armed or allocated extents in. */
static dsm_status visit(dsm_call *call, uint32_t record) {
  dsm_decision_shm *decision = dsm_space_decision(call->space, record);
  const dsm_pending_extent_shm *pending = dsm_space_pending_extents(call->space, record);
  uint64_t count, backed;
  uint32_t visited = UINT32_MAX; /* pending extents are mostly grouped by stripe */
  dsm_nodes_catch_up(call);      /* an extent on an unmapped node has no readable stripe */
  DSM_TRY(dsm_nodes_require_mapped(call));
  DSM_TRY(dsm_decision_word(call, &decision->pending_count, &count));
  DSM_TRY(dsm_decision_word(call, &decision->backed, &backed));
  if (count > backed || backed > DSM_PENDING_EXTENTS_MAX)
    return dsm_fail(call, DSM_CORRUPT, "the count of a transaction's pending extents is corrupt",
                    -1, -1, count, backed);
  for (uint64_t i = 0; i < count; i++) {
    uint32_t stripe = dsm_pending_extent_stripe(call->space, &pending[i]);
    if (stripe == UINT32_MAX || stripe == visited) continue;
    /* Visit empty pending extents too, because the stripe's armed intent may be about to fill
     * one. */
    visited = stripe;
    dsm_route route;
    DSM_TRY(dsm_stripe_take(call, stripe, &route));
    dsm_status status = dsm_pending_extents_release(call, stripe);
    dsm_stripe_drop(call, stripe, &route);
    DSM_TRY(status);
    DSM_CRASH_POINT("slot.visited");
  }
  dsm_sealed_store(call->space, DSM_CONTROL_SEGMENT, &decision->pending_count, 0);
  return DSM_OK;
}

/* Takes the record's lock if it is free, and repairs the record if needed. */
static dsm_status take(dsm_call *call, uint32_t record) {
  dsm_lock_shm *lock = &dsm_space_decision(call->space, record)->lock;
  dsm_call quick = *call;
  bool must_repair;
  quick.wait_ms = 0;
  dsm_status status = dsm_lock_take(&quick, lock, &must_repair);
  if (status == DSM_OK && must_repair) {
    status = visit(&quick, record);
    /* If a stripe cannot be visited now, leave the repair to a later commit. A record whose intents
     * may still be armed must not be reused. */
    if (status == DSM_OK)
      dsm_lock_repaired(lock, DSM_OK);
    else
      dsm_lock_drop(lock);
  }
  if (status != DSM_OK) call->fault = quick.fault;
  return status;
}

static uint64_t rounded_up(uint64_t pending) {
  uint64_t result = PENDING_STEP;
  while (result < pending) result *= 2;
  return result;
}

/* Backs the pending extents and the log. The memory is retained for later commits. */
static dsm_status populate_slot(dsm_call *call, uint32_t record, uint64_t pending) {
  const dsm_space *space = call->space;
  dsm_decision_shm *decision = dsm_space_decision(space, record);
  uint64_t backed, wanted = rounded_up(pending);
  DSM_TRY(dsm_decision_word(call, &decision->backed, &backed));
  if (DSM_LIKELY(pending <= backed)) return DSM_OK;
  uint64_t log_bytes = DSM_PENDING_EXTENT_ENTRIES * sizeof(dsm_intent_entry_shm);
  uint64_t first = (uint64_t)record * DSM_PENDING_EXTENTS_MAX;
  dsm_status status = dsm_backing_acquire(
      call, &space->control, space->layout.pending_extents + first * sizeof(dsm_pending_extent_shm),
      wanted * sizeof(dsm_pending_extent_shm));
  if (status == DSM_OK)
    status = dsm_backing_acquire(
        call, &space->control, space->layout.decision_logs + first * log_bytes, wanted * log_bytes);
  DSM_TRY(
      dsm_fail_if_full(call, status, "no space for the transaction's log", -1, wanted * log_bytes));
  DSM_CRASH_POINT("slot.backed");
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &decision->backed, wanted);
  return DSM_OK;
}

dsm_status dsm_commit_slot_reserve(dsm_call *call) {
  return populate_slot(call, 0, 1);
}

/* If there is no memory for another record's log, commits share the records that are backed. */
static dsm_status take_backed(dsm_call *call, uint64_t pending, dsm_commit_slot *out) {
  dsm_fault fault = call->fault;
  dsm_status status = DSM_STORE_FULL;
  for (out->record = 0; out->record < DSM_DECISIONS_MAX; out->record++) {
    uint64_t backed;
    const dsm_decision_shm *decision = dsm_space_decision(call->space, out->record);
    if (dsm_decision_word(call, &decision->backed, &backed) != DSM_OK || backed < pending) continue;
    status = take(call, out->record);
    if (status == DSM_OK) return DSM_OK;
  }
  if (status == DSM_STORE_FULL) call->fault = fault;
  return status;
}

dsm_status dsm_commit_slot_take(dsm_call *call, uint64_t pending, dsm_commit_slot *out) {
  if (pending > DSM_PENDING_EXTENTS_MAX)
    return dsm_fail(call, DSM_TOO_MANY, "object replicas written in one transaction", -1, -1,
                    DSM_PENDING_EXTENTS_MAX, pending);
  dsm_status status = DSM_LOCK_TIMEOUT;
  for (uint32_t i = 0; i < DSM_DECISIONS_MAX; i++) {
    out->record = (call->space->participant + i) % DSM_DECISIONS_MAX;
    status = take(call, out->record);
    if (status == DSM_OK) break;
  }
  DSM_TRY(status);
  DSM_CRASH_POINT("slot.taken");
  status = populate_slot(call, out->record, pending);
  if (status != DSM_OK) dsm_lock_drop(&dsm_space_decision(call->space, out->record)->lock);
  return status == DSM_STORE_FULL ? take_backed(call, pending, out) : status;
}

dsm_status dsm_commit_slot_begin(dsm_call *call, dsm_commit_slot *slot, uint64_t pending) {
  dsm_decision_shm *decision = dsm_space_decision(call->space, slot->record);
  uint64_t started, decided;
  DSM_TRY(dsm_decision_word(call, &decision->number, &started));
  DSM_TRY(dsm_decision_word(call, &decision->decision, &decided));
  slot->number = (started > decided ? started : decided) + 1;
  dsm_sealed_store(call->space, DSM_CONTROL_SEGMENT, &decision->number, slot->number);
  DSM_CRASH_POINT("slot.numbered");
  dsm_sealed_store(call->space, DSM_CONTROL_SEGMENT, &decision->pending_count, pending);
  DSM_CRASH_POINT("slot.opened");
  return DSM_OK;
}

void dsm_commit_slot_end(dsm_call *call, const dsm_commit_slot *slot, bool clean) {
  dsm_decision_shm *decision = dsm_space_decision(call->space, slot->record);
  if (clean)
    dsm_sealed_store(call->space, DSM_CONTROL_SEGMENT, &decision->pending_count, 0);
  else
    dsm_fetch_or_acq_rel_u32(&decision->lock.pending, DSM_PENDING_REPAIR);
  DSM_CRASH_POINT("slot.ended");
  dsm_lock_drop(&decision->lock);
}

dsm_status dsm_commit_slots_repair(dsm_call *call, uint32_t participant) {
  dsm_status first = DSM_OK;
  for (uint32_t i = 0; i < DSM_DECISIONS_MAX; i++) {
    dsm_lock_shm *lock = &dsm_space_decision(call->space, i)->lock;
    if (dsm_load_relaxed_u32(&lock->owner) != participant + 1) continue;
    dsm_status status = take(call, i);
    if (status == DSM_OK) dsm_lock_drop(lock);
    if (status != DSM_OK && first == DSM_OK) first = status;
  }
  return first;
}
