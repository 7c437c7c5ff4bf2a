/* Starts, opens and ends the snapshot of a checkpoint. */
#include "snapshot_point.h"

#include "../array/array_directory.h"
#include "../base/crash.h"
#include "../mem/nodes.h"
#include "../mem/backing.h"
#include "../stripe/stripe.h"
#include "../object/stripe_lock.h"
#include "../sync/sync_pause.h"

static dsm_atomic_u64 *snapshot_word(const dsm_space *space) {
  return &dsm_space_control(space)->snapshot;
}

/* Locks every stripe once, so that no writer is still saving for an earlier checkpoint. */
static dsm_status sweep(dsm_call *call) {
  for (uint32_t stripe = 0; stripe < call->space->stripe_count; stripe++) {
    dsm_route route;
    DSM_TRY(dsm_stripe_take(call, stripe, &route));
    dsm_stripe_drop(call, stripe, &route);
  }
  return DSM_OK;
}

/* Discards all saved objects. No writer may still be storing into the area. */
static void discard(const dsm_space *space) {
  dsm_snapshot_shm *snapshot = dsm_space_snapshot(space);
  uint64_t backed = dsm_load_acquire_u64(&snapshot->backed_bytes);
  if (backed > space->layout.saved_bytes) backed = space->layout.saved_bytes;
  if (backed) dsm_os_segment_discard(&space->control, space->layout.saved, backed);
  DSM_CRASH_POINT("snapshot.discarded");
  dsm_store_release_u64(&snapshot->backed_bytes, 0);
  dsm_store_release_u64(&snapshot->pin_count, 0);
  dsm_store_release_u64(&snapshot->saved_bytes, 0);
}

/* Claims the checkpointer role, if it is free or its holder is dead. */
static dsm_status claim(dsm_call *call) {
  dsm_snapshot_shm *snapshot = dsm_space_snapshot(call->space);
  for (;;) {
    uint64_t owner = dsm_load_acquire_u64(&snapshot->owner);
    dsm_os_process process;
    if (owner != 0 && dsm_array_alive(call->space, owner, &process)) {
      dsm_fail(call, DSM_LOCK_TIMEOUT, "another checkpoint is in progress", -1, -1, owner, 0);
      call->fault.process = process;
      return DSM_LOCK_TIMEOUT;
    }
    if (dsm_cas_acq_rel_u64(&snapshot->owner, &owner, dsm_array_self(call->space))) return DSM_OK;
  }
}

dsm_status dsm_snapshot_restart(dsm_call *call, uint64_t *number) {
  const dsm_space *space = call->space;
  dsm_snapshot_shm *snapshot = dsm_space_snapshot(space);
  if (dsm_load_acquire_u64(snapshot_word(space)) != 0) {
    dsm_store_seq_cst_u64(snapshot_word(space), 0);
    dsm_preimage_release_runs(space);
  }
  DSM_CRASH_POINT("snapshot.claimed");
  if (dsm_load_acquire_u64(&snapshot->saved_bytes) || dsm_load_acquire_u64(&snapshot->pin_count)) {
    DSM_TRY(sweep(call));
    discard(space);
  }
  bool ok;
  *number = dsm_snapshot_word_read(space, &snapshot->number, &ok) + 1;
  if (!ok) return dsm_fail(call, DSM_CORRUPT, "the checkpoint number is corrupt", -1, -1, 0, 0);
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &snapshot->number, *number);
  DSM_CRASH_POINT("snapshot.numbered");
  dsm_preimage_reserve(call);
  return DSM_OK;
}

static dsm_status begin(dsm_call *call, uint32_t scope, uint64_t *number) {
  dsm_nodes_catch_up(call);
  DSM_TRY(dsm_nodes_require_mapped(call));
  DSM_TRY(claim(call));
  dsm_store_relaxed_u32(&dsm_space_saving(call->space)->everything, scope);
  dsm_status status = dsm_snapshot_restart(call, number);
  if (status != DSM_OK) dsm_store_release_u64(&dsm_space_snapshot(call->space)->owner, 0);
  return status;
}

dsm_status dsm_snapshot_begin(dsm_call *call, uint64_t *number) {
  return begin(call, DSM_SCOPE_SAVED_REGIONS, number);
}

dsm_status dsm_snapshot_begin_region(dsm_call *call, uint16_t region, uint64_t *number) {
  return begin(call, DSM_SCOPE_ONE_REGION + region, number);
}

void dsm_snapshot_include_everything(const dsm_space *space) {
  dsm_store_seq_cst_u32(&dsm_space_saving(space)->everything, DSM_SCOPE_EVERYTHING);
}

/* The registry lock is held. */
static dsm_status set_point(const dsm_space *space, uint64_t number, uint64_t arrays_sum) {
  bool same = dsm_array_directory_sum(space) == arrays_sum;
  DSM_CRASH_POINT("snapshot.opening");
  if (same)
    dsm_store_seq_cst_u64(
        snapshot_word(space),
        dsm_seal(number, dsm_space_locator(space, DSM_CONTROL_SEGMENT, snapshot_word(space))));
  DSM_CRASH_POINT("snapshot.open");
  return same ? DSM_OK : DSM_RETRY;
}

dsm_status dsm_snapshot_open(dsm_call *call, uint64_t number, uint64_t arrays_sum) {
  DSM_TRY(dsm_registry_take(call));
  dsm_status status = set_point(call->space, number, arrays_sum);
  dsm_registry_drop(call);
  return status;
}

dsm_status dsm_snapshot_open_with(dsm_call *call, uint64_t number, uint64_t arrays_sum,
                                  dsm_sync_image *image, uint32_t pause_ms) {
  DSM_TRY(dsm_registry_take(call)); /* no record is named or deleted meanwhile */
  uint32_t deadline = dsm_sync_pause(call->space, pause_ms);
  dsm_status status = set_point(call->space, number, arrays_sum);
  dsm_fence_seq_cst();
  if (status == DSM_OK) status = dsm_sync_image_capture(call, image);
  if (!dsm_sync_resume(call->space, deadline) && status == DSM_OK)
    status = dsm_fail(call, DSM_LOCK_TIMEOUT, "the pause of counters and queues expired", -1, -1,
                      pause_ms, 0);
  dsm_registry_drop(call);
  return status;
}

void dsm_snapshot_end(dsm_call *call, bool clean) {
  const dsm_space *space = call->space;
  dsm_store_seq_cst_u64(snapshot_word(space), 0);
  DSM_CRASH_POINT("snapshot.closed");
  dsm_nodes_catch_up(call);
  dsm_preimage_release_runs(space);
  /* Without the sweep, a writer may still be saving. If it times out, the next checkpoint
   * discards. */
  dsm_call quiet = *call;
  if (clean || sweep(&quiet) == DSM_OK) discard(space);
  DSM_CRASH_POINT("snapshot.ended");
  dsm_store_release_u64(&dsm_space_snapshot(space)->owner, 0);
}

void dsm_snapshot_reap(dsm_call *call) {
  const dsm_space *space = call->space;
  dsm_snapshot_shm *snapshot = dsm_space_snapshot(space);
  dsm_os_process process;
  uint64_t owner = dsm_load_acquire_u64(&snapshot->owner);
  if (owner == 0 || dsm_array_alive(space, owner, &process) ||
      !dsm_cas_acq_rel_u64(&snapshot->owner, &owner, dsm_array_self(space)))
    return;
  DSM_CRASH_POINT("snapshot.reaped");
  dsm_snapshot_end(call, false);
}

bool dsm_snapshot_invalid(const dsm_space *space, uint64_t number) {
  const dsm_snapshot_shm *snapshot = dsm_space_snapshot(space);
  bool ok_invalid, ok_word;
  uint64_t invalid = dsm_snapshot_word_read(space, &snapshot->invalid, &ok_invalid);
  uint64_t running = dsm_snapshot_word_read(space, snapshot_word(space), &ok_word);
  return !ok_invalid || !ok_word || invalid == number || running != number ||
         dsm_load_acquire_u64(&snapshot->owner) != dsm_array_self(space);
}
