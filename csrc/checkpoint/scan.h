/* Scans all stripes into the frames of a checkpoint.
 *
 * The caller repeats dsm_checkpoint_scan_fill until it reports completion, and writes out the
 * private buffer between calls, with no lock held. A stripe is scanned in slices. Each slice holds
 * the stripe's lock and is bounded in slots and bytes, so a writer waits for at most one slice.
 * Slots do not move within a table, so the slices fit together. If the table is replaced between
 * two slices, the stripe is rescanned, and any duplicate records are identical. A large value is
 * pinned and written without the lock. The slice that reaches the last slot marks the stripe as
 * scanned before it unlocks. The pre-images that writers saved are written after that.
 *
 * An incremental scan skips stripes whose generation is unchanged since the previous checkpoint.
 * For the others it writes the newer objects, and a mark for every object so that deletions can be
 * inferred. With a history, it writes the marks of the objects that are gone instead. If an object
 * fails validation at the primary, a backup's is used. If no replica validates, the scan fails with
 * DSM_CORRUPT.
 *
 * The scan of one region reads only the objects whose slots have that region's tag. If a stripe has
 * fewer such slots than the region's summary counts, the scan verifies all of its objects instead.
 *
 * One thread at a time. Waits at most call->wait_ms for a stripe's lock. May be killed anywhere.
 */
#ifndef DSM_CHECKPOINT_SCAN_H
#define DSM_CHECKPOINT_SCAN_H

#include "snapshot_point.h"
#include "frame.h"
#include "history.h"

#define DSM_CHECKPOINT_SCAN_SLOTS 256u /* slots visited per slice */
/* Bytes copied per slice; the last object may exceed it. */
#define DSM_CHECKPOINT_SCAN_BYTES (128u << 10)
#define DSM_CHECKPOINT_SCAN_BUFFER_MIN (512u << 10) /* buffer space that one slice needs */

/* A large value that is being written: its location and the progress. */
typedef struct dsm_scan_value {
  bool active;
  uint32_t pin; /* the scan's pin, or DSM_PIN_NONE if the snapshot pins the value */
  unsigned node;
  uint64_t slot;                  /* the value's slot, if the scan holds the pin */
  const dsm_atomic_u64 *checksum; /* the value's checksum word; NULL if it has none */
  dsm_record record;
  uint64_t done;
  const uint8_t *value; /* in a pinned run */
  uint8_t key[DSM_KEY_BYTES_MAX];
} dsm_scan_value;

typedef struct dsm_checkpoint_scan {
  uint64_t number; /* the snapshot's number */
  uint32_t stripe;
  bool incremental, within;    /* within: the scan of a stripe is in progress */
  const uint64_t *gens_before; /* generations of the previous checkpoint, if incremental */
  uint64_t *gens;              /* out: each stripe's generation at the snapshot point */
  /* This stripe's generation at the snapshot; versions up to `after` are already saved. */
  uint64_t gen, after;
  uint64_t table_word;
  uint32_t slot;
  bool scanned;   /* the stripe's slots are done */
  uint64_t saved; /* the next saved object; 0: none left */
  dsm_mark *marks;
  uint64_t mark_count, mark_capacity, marks_done;
  uint32_t mark_kind;     /* the frames in which the marks are being written; 0: not chosen yet */
  dsm_history *histories; /* NULL, or one per stripe; the caller sets it after init */
  uint64_t *counts;       /* with histories: each stripe's objects in the base, and then now */
  dsm_base base;          /* with histories: the files that can restart them; may be empty */
  dsm_file_extent *index; /* out: NULL, or with histories, space for one entry per stripe */
  uint64_t index_count;
  uint64_t extent_start; /* the offset at which this stripe's extent starts */
  uint64_t added_left;   /* marks that remain to be checked for the list of added objects */
  uint64_t objects, value_bytes, stripes; /* written so far */
  bool hidden[DSM_REGIONS_MAX];           /* regions that are not saved */
  bool has_one_region;
  uint16_t region;
  const dsm_key *prefix; /* NULL, or the kind and the first bytes of the wanted keys */
  uint32_t tag;          /* 0, or the region tag of the only slots to read in this stripe */
  dsm_scan_value large;
} dsm_checkpoint_scan;

/* `gens` must have an entry for every stripe. `gens_before` is NULL for a full scan. */
void dsm_checkpoint_scan_init(const dsm_space *space, dsm_checkpoint_scan *scan, uint64_t number,
                              const uint64_t *gens_before, uint64_t *gens);
/* Prepares the scan of a snapshot from dsm_snapshot_begin_region. It borrows `prefix`. Filling then
 * also fails with DSM_NO_REPLICAS if a stripe has lost unknown keys. */
void dsm_checkpoint_scan_init_region(const dsm_space *space, dsm_checkpoint_scan *scan,
                                     uint64_t number, uint16_t region, const dsm_key *prefix,
                                     uint64_t *gens);
/* Adds frames while the buffer has space, and sets *done after the last stripe. On
 * DSM_LOCK_TIMEOUT, call again. Also fails with DSM_CORRUPT, DSM_OS (no memory) or DSM_TOO_MANY (no
 * free pin). */
dsm_status dsm_checkpoint_scan_fill(dsm_call *call, dsm_checkpoint_scan *scan, dsm_frames *frames,
                                    bool *done);
/* Releases the resources of an unfinished scan. */
void dsm_checkpoint_scan_drop(dsm_space *space, dsm_checkpoint_scan *scan);

#endif
