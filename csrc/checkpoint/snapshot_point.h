/* The snapshot point of a checkpoint, which is set without stopping writers.
 *
 * The snapshot point is one store to control->snapshot. Every change reads that word once, after it
 * has taken all its locks. A change that reads 0 precedes the snapshot, and one that reads a number
 * follows it. The first later change to a stripe records the stripe's generation. Before a change
 * replaces an object that is not newer than that generation, it saves a copy, or pins the run of a
 * large value. Until the stripe is scanned (checkpoint/scan.h), its snapshot consists of the saved
 * objects and the current objects that are not newer than that generation.
 *
 *   I  if one change returns before another starts, it also reads the word first. The changes
 *      before the snapshot are thus closed under happens-before, and a checkpoint is an observable
 *      state
 *   I  an object is saved before the change is armed. A killed writer may leave an extra saved
 *      object but never omits one, and duplicates are harmless
 *   I  the save area belongs to one checkpoint number. It is reused only after every stripe has
 *      been locked since that checkpoint ended, so no writer can still be storing into it
 *   I  pins count only while control->snapshot is not 0, so a dead checkpoint does not retain
 *      memory for long
 *   I  a writer that cannot save invalidates the checkpoint and continues. A checkpoint never makes
 *      a writer wait or fail
 *
 * Small objects are copied, because retaining their extents would add a word, a release and a
 * repair to every path that frees memory. A copy costs less than the put itself.
 */
#ifndef DSM_CHECKPOINT_SNAPSHOT_POINT_H
#define DSM_CHECKPOINT_SNAPSHOT_POINT_H

#include "../stripe/preimage.h"
#include "../sync/sync_image.h"

/* All operations may be killed anywhere. dsm_snapshot_reap then cleans up.
 *
 *   operation           caller                    blocks
 *   dsm_snapshot_begin  the checkpointer          each stripe's lock, in turn
 *   dsm_snapshot_open   the checkpointer          the registry lock
 *   dsm_snapshot_end    the checkpointer          like begin, unless clean
 *   dsm_preimage_save   a change, with its locks  no
 *   dsm_snapshot_reap   any process               like begin, once per death
 */

/* Makes the caller the checkpointer. Returns DSM_LOCK_TIMEOUT with the current checkpointer in the
 * fault, DSM_STORE_FULL, or DSM_CORRUPT if a stripe is quarantined. */
dsm_status dsm_snapshot_begin(dsm_call *call, uint64_t *number);
/* Like dsm_snapshot_begin, for a snapshot of one region. Writers save no other region's objects. */
dsm_status dsm_snapshot_begin_region(dsm_call *call, uint16_t region, uint64_t *number);
/* Sets the snapshot point. Returns DSM_RETRY if the array directory has changed since `arrays_sum`
 * was computed. Waits for the registry lock, which protects that directory, and can fail with
 * DSM_LOCK_TIMEOUT. */
dsm_status dsm_snapshot_open(dsm_call *call, uint64_t number, uint64_t arrays_sum);
/* Makes the checkpoint include large queue items and detached tasks. Call it before opening. */
void dsm_snapshot_include_everything(const dsm_space *space);
/* Like dsm_snapshot_open, and captures the image as of the same point, in a pause of at most
 * `pause_ms` (sync/sync_pause.h). After DSM_LOCK_TIMEOUT, restart and call it again. */
dsm_status dsm_snapshot_open_with(dsm_call *call, uint64_t number, uint64_t arrays_sum,
                                  dsm_sync_image *image, uint32_t pause_ms);
/* Discards the snapshot point and issues a new number. The caller remains the checkpointer. */
dsm_status dsm_snapshot_restart(dsm_call *call, uint64_t *number);
/* Releases all resources. `clean` means that every stripe was scanned or the snapshot was never
 * opened. Otherwise, if a stripe cannot be locked in time, the next begin frees the saved
 * objects. */
void dsm_snapshot_end(dsm_call *call, bool clean);
/* Ends the checkpoint of a dead process, if there is one. */
void dsm_snapshot_reap(dsm_call *call);

/* True if a pre-image could not be saved, or if the snapshot no longer has this number. */
bool dsm_snapshot_invalid(const dsm_space *space, uint64_t number);

#endif
