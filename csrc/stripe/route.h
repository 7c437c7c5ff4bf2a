/* Reading and changing the route of a stripe, and remembering where a move may have left something.
 *
 * A route changes by one store, under its stripe's lock, once everything that it will name is
 * there. Node headers hold copies, so that the control segment is no single point (I-7); a kill
 * between the store and the copies is made good by the next taker of the lock.
 *
 * The route in the control segment is the one that counts. Where it does not verify, the copy that
 * most nodes agree on takes its place, by one compare-and-swap with the damaged word: whoever
 * publishes a new route meanwhile wins, and a route that verifies is never replaced, whatever it
 * names. Any process may do so at any time, with or without the stripe's lock.
 *
 * Leftovers: a bit per node whose copy of this stripe may hold more than the route says,
 * or something without being named at all. A bit is set before a move first touches such a copy and
 * taken back once the copy is exact; so whoever resumes knows where to look. Bit 63 is the parity
 * of the others: a damaged word means every node, which costs a look and loses nothing.
 *
 *   I  only the holder of the stripe's lock changes a bit of a node that is up or drains: one that
 *      outlives a replaced segment is taken back by the next move. A node that has left has none
 */
#ifndef DSM_STRIPE_ROUTE_H
#define DSM_STRIPE_ROUTE_H

#include "../mem/nodes.h"

/* Reads the route; follows the nodes and restores it if need be. DSM_CORRUPT if no copy verifies.
 */
dsm_status dsm_route_read(dsm_call *call, uint32_t stripe, dsm_route *out);
/* True if the route verifies now, and this process has its nodes. */
bool dsm_route_restore(const dsm_space *space, uint32_t stripe);
/* Publishes the route, with the lock held, then its copies. */
void dsm_route_publish(const dsm_space *space, uint32_t stripe, const uint8_t *nodes,
                       uint32_t count);
/* Writes the copies of the word into the headers of all nodes that we have. */
void dsm_route_copy(const dsm_space *space, uint32_t stripe, uint64_t word);
/* After dsm_route_unseal has failed, why: DSM_CORRUPT for a damaged word and for a node that is not
 * there; DSM_OK if all are there by now but those in `lost`, a bit per node. */
dsm_status dsm_route_refuse(dsm_call *call, uint32_t stripe, uint64_t word, uint64_t lost,
                            dsm_route *route);

uint64_t dsm_leftovers_read(const dsm_space *space, uint32_t stripe);
void dsm_leftovers_add(const dsm_space *space, uint32_t stripe, uint64_t nodes);
void dsm_leftovers_remove(const dsm_space *space, uint32_t stripe, uint64_t nodes);

#endif
