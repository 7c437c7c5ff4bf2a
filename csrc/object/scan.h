/* Lists the keys of a region one stripe at a time, without stopping writers.
 *
 * A key never changes its stripe, and each stripe's list is a consistent snapshot. The list is
 * validated by the generation, or taken under the lock if writers keep changing the stripe. A key
 * that is present throughout a scan of all stripes therefore appears exactly once.
 */
#ifndef DSM_OBJECT_SCAN_H
#define DSM_OBJECT_SCAN_H

#include "../stripe/table.h"

/* Writes the stripe's keys into the buffer and sets *used to the bytes written. Each key is one
 * word (kind << 32 | length), followed by its bytes padded to 8. On DSM_TOO_MANY, *used is the
 * required capacity. */
dsm_status dsm_scan_stripe(dsm_call *call, uint16_t region, uint32_t stripe, uint8_t *buffer,
                           uint64_t capacity, uint64_t *used);

/* Selects live keys, tombstones (DSM_CODEC_ABSENT), or both. */
typedef enum dsm_scan {
  DSM_SCAN_PRESENT = 1,
  DSM_SCAN_ABSENT = 2,
  DSM_SCAN_ALL = 3,
} dsm_scan;

/* Calls `visit` for each key until it returns a status other than DSM_OK. No lock is held during
 * the calls. The key's region and hash are not set. */
typedef dsm_status dsm_scan_visit(dsm_call *call, dsm_key *key, void *context);
dsm_status dsm_scan_stripes(dsm_call *call, uint16_t region, dsm_scan which, uint32_t first,
                            uint32_t count, dsm_scan_visit *visit, void *context);
/* Visits at least the keys, including tombstones, with hashes from `first` to `last`. The two
 * differ only in low bits, so only a few slots of one stripe are read. Above the bits that select
 * the slot, only the stripe bits are significant. */
dsm_status dsm_scan_hashes(dsm_call *call, uint16_t region, uint64_t first, uint64_t last,
                           dsm_scan_visit *visit, void *context);

#endif
