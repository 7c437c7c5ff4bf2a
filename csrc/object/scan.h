/* Lists the keys of a region one stripe at a time, without stopping writers.
 *
 * A key never changes its stripe, and each stripe's list is a consistent snapshot. The list is
 * validated by the generation, or taken under the lock if writers keep changing the stripe. A key
 * that is present throughout a scan of all stripes therefore appears exactly once.
 */
#ifndef DSM_OBJECT_SCAN_H
#define DSM_OBJECT_SCAN_H

#include "../stripe/table.h"

/* Writes the stripe's keys into the buffer, each as one word (kind << 32 | length) and the key's
 * bytes padded to 8. *used: bytes written. DSM_TOO_MANY: *used says how many are needed. */
dsm_status dsm_scan_stripe(dsm_call *call, uint16_t region, uint32_t stripe, uint8_t *buffer,
                           uint64_t capacity, uint64_t *used);

/* Whether deletions that are remembered (DSM_CODEC_ABSENT) are listed, alone or with the rest. */
typedef enum dsm_scan {
  DSM_SCAN_PRESENT = 1,
  DSM_SCAN_ABSENT = 2,
  DSM_SCAN_ALL = 3,
} dsm_scan;

/* Calls `visit` with each key, whose region and hash are not set, until one says other than DSM_OK.
 * No lock is held meanwhile. */
typedef dsm_status dsm_scan_visit(dsm_call *call, dsm_key *key, void *context);
dsm_status dsm_scan_stripes(dsm_call *call, uint16_t region, dsm_scan which, uint32_t first,
                            uint32_t count, dsm_scan_visit *visit, void *context);
/* Visits at least the keys, tombstones included, whose hashes are from `first` to `last`. The two
 * differ only in low bits, so a few slots of one stripe are read. Of the bits above those that
 * choose the slot, only the stripe's count. */
dsm_status dsm_scan_hashes(dsm_call *call, uint16_t region, uint64_t first, uint64_t last,
                           dsm_scan_visit *visit, void *context);

#endif
