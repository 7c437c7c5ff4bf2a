/* The table of record kinds. A kind without its own row has no state that a kill could leave
 * incomplete or held by a dead process.
 */
#include "sync_kind.h"

#include "sync_channel.h"

static const struct {
  dsm_sync_init_of *init;
  dsm_sync_repair_of *repair;
  dsm_sync_reap_of *reap;
} rows[DSM_SYNC_CHANNEL + 1] = {
    [DSM_SYNC_LOCK] = {NULL, NULL, dsm__sync_lock_reap},
    [DSM_SYNC_SEMAPHORE] = {dsm__sync_semaphore_init, dsm__sync_semaphore_repair,
                            dsm__sync_semaphore_reap},
    [DSM_SYNC_BARRIER] = {dsm__sync_barrier_init, dsm__sync_barrier_repair, dsm__sync_barrier_reap},
    [DSM_SYNC_EVENT] = {dsm__sync_event_init, NULL, NULL},
    [DSM_SYNC_CONDITION] = {dsm__sync_condition_init, NULL, dsm__sync_condition_reap},
    [DSM_SYNC_QUEUE] = {dsm__sync_queue_init, dsm__sync_queue_repair, dsm__sync_queue_reap},
    [DSM_SYNC_REPLICA] = {dsm__sync_replica_init, NULL, NULL},
    [DSM_SYNC_CHANNEL] = {dsm__sync_channel_init, NULL, NULL},
};

void dsm_sync_kind_init(const dsm_space *space, const dsm_sync *sync) {
  if (rows[sync->kind].init) rows[sync->kind].init(space, sync);
}

dsm_status dsm_sync_kind_repair(dsm_call *call, const dsm_sync *sync) {
  dsm_sync_repair_of *repair = rows[sync->kind].repair;
  return repair ? repair(call, sync) : DSM_OK;
}

dsm_status dsm_sync_kind_reap(dsm_call *call, const dsm_sync *sync, uint32_t participant,
                              uint32_t incarnation, bool killed, bool *changed) {
  dsm_sync_reap_of *reap = rows[sync->kind].reap;
  return reap ? reap(call, sync, participant, incarnation, killed, changed) : DSM_OK;
}
