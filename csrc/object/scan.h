/* Lists the keys of a region one stripe at a time, without stopping writers.
 *
 * A key never changes its stripe, and each stripe's list is a consistent snapshot. The list is
 * validated by the generation, or taken under the lock if writers keep changing the stripe. A key
 * that is present throughout a scan of all stripes therefore appears exactly once.
 *
 * The cost follows the region's own size. A scan reads only the slots that the region's summary
 * marks (stripe/summary.h), and only the objects whose slots have the region's tag. If it finds
 * fewer keys than the summary counts, it reads and verifies the whole table instead.
 */
#ifndef DSM_OBJECT_SCAN_H
#define DSM_OBJECT_SCAN_H

#include "../stripe/table.h"

static inline bool dsm_key_has_prefix(const dsm_key *key, const dsm_key *prefix) {
  return dsm_key_same_kind(key->kind, prefix->kind) && key->length >= prefix->length &&
         dsm_copy_compare(key->bytes, prefix->bytes, prefix->length) == 0;
}

/* Writes the stripe's keys into the buffer and sets *used to the bytes written. Each key is one
 * word (kind << 32 | length), followed by its bytes padded to 8. On DSM_TOO_MANY, *used is the
 * required capacity. */
dsm_status dsm_scan_stripe(dsm_call *call, uint16_t region, uint32_t stripe, uint8_t *buffer,
                           uint64_t capacity, uint64_t *used);

/* The position of a listing that covers several stripes per call. */
typedef struct dsm_scan_cursor {
  uint16_t region;
  const dsm_key *prefix; /* NULL, or the kind and the first bytes of the wanted keys */
  uint32_t stripe, end;  /* the stripes that are left */
} dsm_scan_cursor;

/* Precedes the keys of each stripe in the output of dsm_scan_next. */
typedef struct dsm_scan_heading {
  uint64_t zero; /* the first word of a key is never 0 */
  uint64_t stripe;
  uint64_t summary; /* the region's summary before the stripe was listed */
} dsm_scan_heading;

/* False if the region has gained or lost keys in the stripe since it was listed. This is a hint
 * that lets a slow consumer list the stripe again. It can miss changes that cancel out. */
bool dsm_scan_is_recent(const dsm_space *space, uint16_t region, const dsm_scan_heading *heading);

/* Like dsm_scan_stripe, for the cursor's next stripes. Stops when it has read `objects` objects, or
 * when the next stripe does not fit or fails. It fails only if it has no key to return. The buffer
 * must have space for more than a heading. */
dsm_status dsm_scan_next(dsm_call *call, dsm_scan_cursor *cursor, uint64_t objects, uint8_t *buffer,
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
