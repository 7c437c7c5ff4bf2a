/* One slice of a scan: records of one stripe in one frame. Internal to scan.c. */
#ifndef DSM_CHECKPOINT_SCAN_SLICE_H
#define DSM_CHECKPOINT_SCAN_SLICE_H

#include "scan.h"

typedef struct dsm_slice {
  uint8_t *payload; /* in the frames' buffer */
  uint64_t used;
  uint32_t objects;
} dsm_slice;

/* Reserves space for the marks of one slice. Returns DSM_OS if there is no memory. */
dsm_status dsm_scan_reserve_marks(dsm_call *call, dsm_checkpoint_scan *scan);
/* Returns DSM_USAGE if the buffer has less than DSM_CHECKPOINT_SCAN_BUFFER_MIN free. */
dsm_status dsm_slice_open(dsm_frames *frames, dsm_slice *out);
/* Copies objects from scan->slot onward. Stops when the slice is full, at a large value
 * (scan->large), or after the last slot (scan->scanned). The stripe's lock must be held. */
dsm_status dsm_slice_fill(dsm_call *call, dsm_checkpoint_scan *scan, const dsm_route *route,
                          dsm_slice *slice);
/* Like dsm_slice_fill, but copies the pre-images from scan->saved onward. */
dsm_status dsm_slice_preimage(dsm_call *call, dsm_checkpoint_scan *scan, dsm_slice *slice);
/* Verifies the current large value against its deferred checksum, and switches to a backup on a
 * mismatch. Can fail with DSM_CORRUPT or DSM_LOCK_TIMEOUT. */
dsm_status dsm_slice_value_verify(dsm_call *call, dsm_checkpoint_scan *scan);
/* Seals the frame, if it has any record. */
void dsm_slice_seal(dsm_frames *frames, dsm_checkpoint_scan *scan, const dsm_slice *slice);

/* Writes a record and its key, padded. */
void dsm_scan_put_head(uint8_t *target, const dsm_record *record, const uint8_t *key);

#endif
