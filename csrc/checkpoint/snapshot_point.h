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
 */
#ifndef DSM_CHECKPOINT_SNAPSHOT_POINT_H
#define DSM_CHECKPOINT_SNAPSHOT_POINT_H

#include "../stripe/preimage.h"

/* operation           by                        blocks                       may be killed
 * dsm_snapshot_begin  who takes a checkpoint    each stripe's lock, in turn  anywhere: see end
 * dsm_snapshot_open   the same                  no                           anywhere
 * dsm_snapshot_end    the same                  if not clean: as begin       anywhere
 * dsm_preimage_save   a change, with its locks  no                           anywhere
 * dsm_snapshot_reap   anyone, after a death     as begin, once a death       anywhere
 */

/* Becomes the one who takes a checkpoint. DSM_LOCK_TIMEOUT with the process that takes one now,
 * DSM_STORE_FULL, DSM_CORRUPT if a stripe is quarantined. */
dsm_status dsm_snapshot_begin(dsm_call *call, uint64_t *number);
/* The instant, if the names of arrays mean what they did when the sum was taken; else DSM_RETRY.
 * Blocks for the registry lock, under which they change: DSM_LOCK_TIMEOUT. */
dsm_status dsm_snapshot_open(dsm_call *call, uint64_t number, uint64_t arrays_sum);
/* Lets go of everything. `clean`: every stripe has been scanned, or the snapshot was never opened.
 * If it is not, and a stripe's lock is not had within the wait, saved memory stays for the next
 * begin. */
void dsm_snapshot_end(dsm_call *call, bool clean);
/* Ends the checkpoint of a dead process, if there is one. */
void dsm_snapshot_reap(dsm_call *call);

/* True if something was not kept, or the snapshot is no longer ours. */
bool dsm_snapshot_invalid(const dsm_space *space, uint64_t number);

#endif
