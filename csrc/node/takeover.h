/* Takeover: what a node's new process verifies in the segment before it reports ready (I-7).
 *
 *   header   restored from the control segment if it is corrupt
 *   arena    the chain of runs, from which lists and counters are rebuilt. The walk holds the
 *            arena's lock, so it runs only if at most DSM_TAKEOVER_PAGES are in use
 *   stripes  each copy's words, table mark and route copy. Corruption is repaired under the
 *            stripe's lock (repair/repair.h)
 *
 * Values are hashed only if corruption is found, so a takeover lasts milliseconds. Work that
 * remains after DSM_TAKEOVER_NS is passed to the integrity worker (integrity_worker.h), which
 * verifies all checksums right afterwards. Meanwhile, readers verify checksums themselves.
 *
 * May be killed anywhere, because each step is a repair that other processes also perform. Waits at
 * most call->wait_ms for a stripe.
 *
 * A kill leaves the memory intact. It is verified all the same, because the process may have died
 * of its destruction, and corruption in unread data would go unnoticed.
 */
#ifndef DSM_NODE_TAKEOVER_H
#define DSM_NODE_TAKEOVER_H

#include "../mem/space.h"

#define DSM_TAKEOVER_NS 200000000u
#define DSM_TAKEOVER_PAGES (1u << 20)

/* Returns the number of invalid parts that were repaired. */
uint32_t dsm_takeover(dsm_call *call, unsigned node);

#endif
