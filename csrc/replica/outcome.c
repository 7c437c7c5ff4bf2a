/* Storing and finding outcomes, and moving them out of slots that are reused. */
#include "outcome.h"

#include "../mem/lock.h"
#include "payload.h"
#include "prepared.h"

static dsm_outcome words_of(const dsm_op_shm *slot) {
  uint64_t outcome_word = dsm_load_acquire_u64(&slot->outcome);
  return (dsm_outcome){outcome_word, dsm_load_acquire_u64(&slot->result)};
}

static dsm_status unknown(dsm_call *call, const dsm_op *record) {
  return dsm_fail(call, DSM_BEHIND, "the outcome of the change is not available", -1, -1,
                  record->home, 0);
}

dsm_status dsm_outcome_find(dsm_call *call, const dsm_group *group, const dsm_op *record,
                            dsm_outcome *out) {
  const dsm_op_shm *slot = dsm_oplog_slot(group, record->log, record->position);
  *out = words_of(slot);
  if (DSM_LIKELY(dsm_load_acquire_u64(&slot->awaited) == record->stamp)) return DSM_OK;
  dsm_op aside = {.payload = record->stamp};
  dsm_payload held;
  dsm_status status = dsm_payload_get(call, group, &aside, &held);
  if (status != DSM_OK) return status == DSM_NOT_FOUND ? unknown(call, record) : status;
  memcpy(out, aside.sums, sizeof *out);
  dsm_payload_release(call, &held);
  return DSM_OK;
}

/* Binds the outcome to its record with a checksum. A process that was stopped could otherwise store
 * an outcome into a slot that has been reused. */
static uint64_t seal_outcome(uint64_t stamp, dsm_status outcome, uint64_t result) {
  uint64_t words[] = {stamp, result, (uint64_t)outcome};
  return (dsm_hash64(words, sizeof words, 0) & ~255ull) | ((uint64_t)outcome + 1);
}

dsm_status dsm_outcome_get(dsm_call *call, const dsm_group *group, const dsm_op *record,
                           dsm_status *outcome, uint64_t *result) {
  dsm_outcome found;
  DSM_TRY(dsm_outcome_find(call, group, record, &found));
  *result = found.result;
  *outcome = (dsm_status)((found.outcome & 255) - 1);
  return found.outcome == seal_outcome(record->stamp, *outcome, *result) ? DSM_OK
                                                                         : unknown(call, record);
}

void dsm_outcome_set(const dsm_group *group, const dsm_op *record, dsm_status outcome,
                     uint64_t result) {
  dsm_op_shm *slot = dsm_oplog_slot(group, record->log, record->position);
  if (dsm_load_relaxed_u64(&slot->awaited) != record->stamp) return;
  dsm_store_release_u64(&slot->result, result);
  dsm_store_release_u64(&slot->outcome, seal_outcome(record->stamp, outcome, result));
}

static void end_awaited(dsm_space *space, const dsm_group *group, dsm_op_shm *slot,
                        uint64_t stamp) {
  uint64_t expected = stamp;
  if (DSM_LIKELY(dsm_cas_acq_rel_u64(&slot->awaited, &expected, 0))) return;
  dsm_call waiting_call = dsm_call_make(space, DSM_LOCK_SLICE_MS);
  dsm_payload_drop(&waiting_call, group, stamp);
}

void dsm_outcome_forget(dsm_space *space, const dsm_group *group, const dsm_op *record) {
  if (record->stamp && dsm_op_is_awaited(group, record))
    end_awaited(space, group, dsm_oplog_slot(group, record->log, record->position), record->stamp);
}

/* Whether the writer of the record that is about to be replaced could still fetch its outcome. */
static bool writer_is_alive(const dsm_space *space, const dsm_group *group, unsigned log,
                            uint64_t tail) {
  dsm_op record;
  return dsm_oplog_read(group, log, tail - DSM_OPLOG_SLOTS, &record) != DSM_OK ||
         dsm_op_writer_is_alive(space, &record);
}

dsm_status dsm_slot_vacate(dsm_call *call, const dsm_group *group, unsigned log, uint64_t tail) {
  dsm_op_shm *slot = dsm_oplog_slot(group, log, tail);
  uint64_t stamp = dsm_load_acquire_u64(&slot->awaited);
  /* Otherwise the record was never applied. */
  if (DSM_UNLIKELY(stamp) && dsm_load_relaxed_u64(&slot->outcome) &&
      writer_is_alive(call->space, group, log, tail)) {
    dsm_outcome words = words_of(slot);
    dsm_op aside = {.payload = stamp, .key.bytes = ""};
    memcpy(aside.sums, &words, sizeof words);
    dsm_status status = dsm_payload_put_in_reserve(call, group, &aside);
    /* Deletions must continue, because they free space. */
    if (status != DSM_STORE_FULL) DSM_TRY(status);
    end_awaited(call->space, group, slot, stamp);
  }
  uint64_t left = dsm_load_relaxed_u64(&slot->payload);
  if (DSM_LIKELY(!left)) return DSM_OK;
  DSM_TRY(dsm_payload_drop(call, group, left));
  dsm_oplog_announce(group, log, tail, 0);
  return DSM_OK;
}
