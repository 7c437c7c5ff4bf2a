/* Initializes a seat with no applied records and an empty log. */
#include "sync_seat.h"

#include <string.h>

#include "sync_kind.h"

void dsm__sync_seat_init(const dsm_space *space, const dsm_sync *sync) {
  dsm_seat_shm *seat = dsm_sync_seat(sync);
  memset(seat, 0, sizeof *seat + sync->settings[DSM_SYNC_SEAT_RECORDS] * DSM_OPLOG_SLOT_BYTES);
  dsm_store_relaxed_u64(&seat->losses,
                        dsm_load_relaxed_u64(&dsm_space_repair_counts(space)->objects_lost));
  for (unsigned log = 0; log < DSM_SEATS_MAX; log++)
    dsm_sync_set(space, &seat->applied[log].position, 0);
  dsm_sync_set(space, &seat->member.ordered, 0);
  dsm_sync_set(space, &seat->member.known, 0);
  dsm_sync_set(space, &sync->record->far_words[DSM_SYNC_SEAT_TAIL], 0);
}
