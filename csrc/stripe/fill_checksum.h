/* Filling in the checksums of values over one page.
 *
 * A put of a large value leaves its hash word 0 and marks the stripe; the node's background worker
 * that holds the value hashes it later, pinned and without a lock, and stores the word. Until then
 * (normally within one service slice and the time to read the value) damage to the value's bytes is
 * not noticed by get; header and key are always covered. check() fills in whatever it meets.
 */
#ifndef DSM_STRIPE_FILL_CHECKSUM_H
#define DSM_STRIPE_FILL_CHECKSUM_H

#include "table.h"

/* Whether anything is marked at one node. */
bool dsm_fill_checksum_due(const dsm_space *space, unsigned node);
/* Fills in what is marked at one node. Never waits for a lock: what is busy stays marked. */
void dsm_fill_checksum_node(dsm_call *call, unsigned node);
/* Fills in the values of one stripe at one node, whose lock is held. */
dsm_status dsm_fill_checksum_locked(dsm_call *call, unsigned node, uint32_t stripe);

#endif
