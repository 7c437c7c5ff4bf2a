/* The snapshot of a checkpoint: one instant, at which no writer stops.
 *
 * The instant is one store to control->snapshot. Every change reads that word once, after all its
 * locks are held. Who finds 0 is before the snapshot, who finds a number is after it and, the first
 * time that a stripe changes, notes the generation that it had; whatever it replaces that is not
 * younger, it saves first: a copy, or a pin on the run of a large value. So until the checkpoint
 * has scanned a stripe (checkpoint/scan.h), what was in it at the snapshot is what is there and not
 * younger than that generation, and what was saved.
 *
 *   I  a change that returned before another began never reads the word later: the changes before
 *      the snapshot are closed under "came before", so a checkpoint is a state that could be read
 *   I  saved before the change is armed: a killed writer leaves a saved object too many, never one
 *      too few; the same object twice is harmless
 *   I  saved memory belongs to one number. It is handed out anew only when every stripe has been
 *      taken after that number's end, so that no writer still stores for it
 *   I  pins count while control->snapshot is not 0: a dead checkpoint holds nothing back for long
 *   I  who cannot save goes on and invalidates the checkpoint: writers never wait for it, nor fail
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
