/* Reclaims the named resources that dead processes held. */
#include "sync_reap.h"

#include "../base/crash.h"
#include "../mem/listeners.h"
#include "../mem/lock.h"
#include "../mem/turn.h"
#include "sync_kind.h"
#include "sync_lock.h"
#include "sync_semaphore.h"

/* Each live process costs system calls, and every waiter pays them. A waiter in a large cluster
 * therefore checks only one group of slots per call. */
#define SMALL_CLUSTER_SLOTS 264u
#define WATCHED_SLOTS 8u

/* A dead process's claim would delay the next waiter. A live claimant posts its claim again. */
static void drop_claim(dsm_call *call, const dsm_sync *sync) {
  dsm_turn_shm *turn = dsm_turn_of_record(sync->record);
  if (!dsm__sync_takes_turns(sync) || !dsm_turn_claimed(turn, 0)) return;
  dsm_call own = *call;
  if (dsm_sync_take(&own, sync) != DSM_OK) return; /* keeps the record from being reused */
  dsm_store_relaxed_u64(&turn->claim, 0);
  dsm_lock_drop(&sync->record->lock);
}

dsm_status dsm_sync_reap(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                         uint32_t incarnation, bool killed) {
  bool changed = false;
  DSM_TRY(dsm_sync_kind_reap(call, sync, participant, incarnation, killed, &changed));
  if (!changed) return DSM_OK;
  DSM_CRASH_POINT("sync.reaped");
  drop_claim(call, sync);
  dsm_sync_wake(sync, 0, DSM_SYNC_EVERYONE);
  dsm_sync_wake(sync, 1, DSM_SYNC_EVERYONE);
  return DSM_OK;
}

dsm_status dsm_sync_reap_all(dsm_call *call, uint32_t participant, uint32_t incarnation,
                             bool killed) {
  uint32_t count;
  dsm_status worst = DSM_OK;
  DSM_TRY(dsm_sync_count(call, &count));
  for (uint32_t index = 0; index < count; index++) {
    dsm_sync sync;
    /* Its users get the error when they access it. */
    if (dsm_sync_at(call, index, &sync) != DSM_OK) continue;
    if (dsm_sync_reap(call, &sync, participant, incarnation, killed) == DSM_LOCK_TIMEOUT)
      worst = DSM_LOCK_TIMEOUT;
    if (killed) drop_claim(call, &sync);
    /* A killed process may have been about to wake others, and any process may have absorbed the
     * wake-up of a thread. Every listener gets its own signal. */
    for (unsigned which = 0; which < 2; which++)
      if (killed || dsm_load_acquire_u32(&sync.record->sleep[which]) & DSM_WAKE_THREADS)
        dsm_sync_wake(&sync, which, DSM_SYNC_EVERYONE);
  }
  return worst;
}

void dsm_sync_announce_exit(dsm_call *call) {
  uint32_t count, self = call->space->participant;
  uint32_t incarnation =
      dsm_load_relaxed_u32(&dsm_space_participant(call->space, self)->incarnation);
  if (dsm_sync_count(call, &count) != DSM_OK) return;
  for (uint32_t index = 0; index < count; index++) {
    dsm_sync sync;
    if (dsm_sync_at(call, index, &sync) != DSM_OK) continue;
    if (sync.kind == DSM_SYNC_BARRIER) dsm_sync_reap(call, &sync, self, incarnation, false);
    if (sync.kind == DSM_SYNC_SEMAPHORE) dsm_sync_semaphore_consume(call, &sync);
  }
}

/* A slot that is worth checking: that of a lock's holder, or else any. */
static uint32_t choose_slot(const dsm_space *space, const dsm_sync *sync, uint32_t high) {
  dsm_sync_holder holder = {0};
  if (sync->kind == DSM_SYNC_LOCK) dsm_sync_lock_holder(space, sync, &holder);
  if (holder.party) return dsm_sync_party_participant(holder.party);
  return high ? (uint32_t)(dsm_os_random_u64() % high) : 0;
}

static uint32_t count_slots(const dsm_space *space) {
  uint32_t high = dsm_load_acquire_u32(&dsm_space_control(space)->participants_high);
  return high < space->layout.slot_max ? high : space->layout.slot_max;
}

static dsm_status reap_slots(dsm_call *call, const dsm_sync *sync, uint32_t first, uint32_t high) {
  const dsm_space *space = call->space;
  for (uint32_t i = first; i < high; i++) {
    const dsm_participant_shm *slot = dsm_space_participant(space, i);
    /* The order matters. The identity is stored before the incarnation, and that before the
     * kind. */
    uint32_t kind = dsm_load_acquire_u32(&slot->kind);
    uint32_t incarnation = dsm_load_acquire_u32(&slot->incarnation);
    dsm_os_process process = dsm_participant_process(slot);
    if (kind == DSM_PARTICIPANT_FREE || kind == DSM_PARTICIPANT_DEAD) continue;
    if (dsm_os_process_alive(&process)) incarnation--;
    DSM_TRY(dsm_sync_reap(call, sync, i, incarnation, true));
  }
  return DSM_OK;
}

dsm_status dsm_sync_watch(dsm_call *call, const dsm_sync *sync) {
  const dsm_space *space = call->space;
  uint32_t first = 0, high = count_slots(space);
  if (high > SMALL_CLUSTER_SLOTS || space->layout.worker_max > DSM_NODES_MAX) {
    first = choose_slot(space, sync, high) / WATCHED_SLOTS * WATCHED_SLOTS;
    if (high > first + WATCHED_SLOTS) high = first + WATCHED_SLOTS;
  }
  return reap_slots(call, sync, first, high);
}

dsm_status dsm_sync_reap_dead(dsm_call *call, const dsm_sync *sync) {
  return reap_slots(call, sync, 0, count_slots(call->space));
}
