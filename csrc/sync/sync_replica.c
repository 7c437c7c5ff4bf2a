/* Initializes a replica's record with no applied records and an empty log. */
#include "sync_replica.h"

#include <string.h>

#include "sync_kind.h"

void dsm__sync_replica_init(const dsm_space *space, const dsm_sync *sync) {
  dsm_replica_state_shm *state = dsm_sync_replica(sync);
  memset(state, 0, sizeof *state + sync->settings[DSM_SYNC_REPLICA_RECORDS] * DSM_OPLOG_SLOT_BYTES);
  dsm_store_relaxed_u64(&state->losses,
                        dsm_load_relaxed_u64(&dsm_space_repair_counts(space)->objects_lost));
  for (unsigned log = 0; log < DSM_GROUP_SIZE_MAX; log++)
    dsm_sync_set(space, &state->applied[log].position, 0);
  dsm_sync_set(space, &state->member.ordered, 0);
  dsm_sync_set(space, &state->member.known, 0);
  dsm_sync_set(space, &sync->record->far_words[DSM_SYNC_REPLICA_TAIL], 0);
}
