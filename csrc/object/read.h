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
 */
#ifndef DSM_OBJECT_READ_H
#define DSM_OBJECT_READ_H

#include "read_lookup.h"

/* DSM_OK, DSM_NOT_FOUND (validated like a hit), DSM_CORRUPT if the route is damaged, or
 * DSM_NO_REPLICAS if no replica of the object validates. */
dsm_status dsm_read_begin(dsm_call *call, const dsm_key *key, dsm_read *out);

/* After DSM_CORRUPT from one of the functions below: as dsm_read_begin, without what was found. The
 * same replica is offered once more if it was repaired meanwhile. */
dsm_status dsm_read_again(dsm_call *call, const dsm_key *key, dsm_read *read);

/* As dsm_read_begin, for who wants the version and no value: it is verified. */
dsm_status dsm_read_version(dsm_call *call, const dsm_key *key, uint64_t *version);

/* Copies header.value_bytes bytes. DSM_RETRY: begin again. DSM_CORRUPT: checksum differs. */
dsm_status dsm_read_copy(dsm_call *call, const dsm_read *read, void *target);

/* Pins the value's run, so that it stays as it is until dsm_read_unpin. DSM_RETRY: begin again.
 * DSM_TOO_MANY: the pin table is full; DSM_USAGE: the value lies in a slab and is copied instead.
 */
dsm_status dsm_read_pin(dsm_call *call, dsm_read *read);
void dsm_read_unpin(dsm_space *space, dsm_read *read);

/* Compares the filled in checksum of a pinned value; DSM_OK while it is not filled in. */
dsm_status dsm_read_verify(dsm_call *call, const dsm_read *read);

#endif
