/* Reads an object without a lock, a system call or a wait for any writer, dead or alive (I-5).
 *
 * dsm_read_begin follows route → copy → slot → object at the primary, and returns a header that was
 * valid at one instant. The value is then copied and validated (dsm_read_copy), or pinned and used
 * in place (dsm_read_pin). Validation uses only type-stable memory: the route, the copy's
 * generation, and the epoch of the node table through which both were found. A writer increments
 * the generation between unlinking an extent and reusing it. A reader retries only if a change
 * completed meanwhile, the stripe moved, or a node joined or left.
 *
 * Corruption at the primary is repaired immediately if the stripe is unlocked (repair.h). Otherwise
 * the read uses a backup. A valid backup has what the primary had (I-3), and every reader of the
 * key meets the same corruption. A miss is trusted only if a backup confirms it or, with a single
 * copy, the probed slots do.
 *
 *   operation              caller      blocks  if killed
 *   dsm_read_begin, again  any thread  no      leaves nothing; during a repair, see repair.h
 *   dsm_read_copy          any thread  no      leaves nothing
 *   dsm_read_pin           any thread  no      leaves a pin until the participant is retired
 *
 * A version per object or slot would be in memory that can be reused during the read. One
 * generation covers the table, the slot and the value, and also validates a miss. In return, a
 * change of one key restarts the reads of its whole stripe. That would be frequent for long copies,
 * so those are pinned instead.
 */
#ifndef DSM_OBJECT_READ_H
#define DSM_OBJECT_READ_H

#include "read_lookup.h"

/* Returns DSM_OK, DSM_NOT_FOUND (validated like a hit), DSM_CORRUPT if the route is corrupt, or
 * DSM_NO_REPLICAS if the object has no valid replica. */
dsm_status dsm_read_begin(dsm_call *call, const dsm_key *key, dsm_read *out);

/* Call this after DSM_CORRUPT from a function below. It works like dsm_read_begin, but skips the
 * replica that failed. That replica is tried once more if it was repaired meanwhile. */
dsm_status dsm_read_again(dsm_call *call, const dsm_key *key, dsm_read *read);

/* Like dsm_read_begin, but returns only the verified version. */
dsm_status dsm_read_version(dsm_call *call, const dsm_key *key, uint64_t *version);

/* Copies header.value_bytes bytes. Returns DSM_RETRY if the read must restart, or DSM_CORRUPT on a
 * checksum mismatch. */
dsm_status dsm_read_copy(dsm_call *call, const dsm_read *read, void *target);

/* Pins the value's run, which then stays unchanged until dsm_read_unpin. Returns DSM_RETRY if the
 * read must restart, DSM_TOO_MANY if the pin table is full, or DSM_USAGE if the value is in a slab
 * and must be copied instead. */
dsm_status dsm_read_pin(dsm_call *call, dsm_read *read);
void dsm_read_unpin(dsm_space *space, dsm_read *read);

/* Verifies the deferred checksum of a pinned value. Returns DSM_OK if it is not computed yet. */
dsm_status dsm_read_verify(dsm_call *call, const dsm_read *read);

#endif
