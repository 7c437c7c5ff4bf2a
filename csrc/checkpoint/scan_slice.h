/* One slice of a scan: records of one stripe in one frame. Internal to scan.c. */
#ifndef DSM_CHECKPOINT_SCAN_SLICE_H
#define DSM_CHECKPOINT_SCAN_SLICE_H

#include "scan.h"

typedef struct dsm_slice {
  uint8_t *payload; /* in the frames' buffer */
  uint64_t used;
  uint32_t objects;
} dsm_slice;

/* Room for the marks of one slice. DSM_OS. */
dsm_status dsm_scan_reserve_marks(dsm_call *call, dsm_checkpoint_scan *scan);
/* DSM_USAGE if the buffer has no room for a slice: DSM_CHECKPOINT_SCAN_BUFFER_MIN was not kept. */
dsm_status dsm_slice_open(dsm_frames *frames, dsm_slice *out);
/* Copies objects from scan->slot on, until the slice is full, a large value was met (scan->large)
 * or the slots are done (scan->scanned). The stripe's lock is held. */
dsm_status dsm_slice_fill(dsm_call *call, dsm_checkpoint_scan *scan, const dsm_route *route,
                          dsm_slice *slice);
/* The same for the objects that changes saved, from scan->saved on. */
dsm_status dsm_slice_preimage(dsm_call *call, dsm_checkpoint_scan *scan, dsm_slice *slice);
/* Compares the large value that was begun with its filled in checksum; turns to a backup's if it
 * differs. DSM_CORRUPT, DSM_LOCK_TIMEOUT. */
dsm_status dsm_slice_value_verify(dsm_call *call, dsm_checkpoint_scan *scan);
/* Seals the frame, if it has any record. */
void dsm_slice_seal(dsm_frames *frames, dsm_checkpoint_scan *scan, const dsm_slice *slice);

/* Writes a record and its key, padded. */
void dsm_scan_put_head(uint8_t *target, const dsm_record *record, const uint8_t *key);

#endif
