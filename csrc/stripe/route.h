/* Reads and changes a stripe's route, and tracks the nodes where a move may have left data.
 *
 * A route changes by one store under its stripe's lock, after all the data that it will name is in
 * place. Node headers hold copies, so the control segment is not a single point of failure (I-7).
 * If a kill separates the store from the update of the copies, the next lock holder updates them.
 *
 * The route in the control segment is authoritative. If it is corrupt, the copy that most nodes
 * agree on replaces it, by a compare-and-swap against the corrupt word. A concurrently published
 * route therefore wins, and a valid route is never replaced, whatever it names. Any process may do
 * this at any time, with or without the stripe's lock.
 *
 * The leftovers word has a bit for each node whose copy of the stripe may hold more than the route
 * assigns to it, including nodes that the route does not name. A move sets the bit before it first
 * touches such a copy, and clears it once the copy is exact, so a resumed move knows where to
 * check. Bit 63 is the parity of the others. A corrupt word stands for all nodes, which costs a
 * check and loses nothing.
 *
 *   I  only the holder of the stripe's lock changes the bit of a node that is up or draining. The
 *      next move clears a bit that outlives a replaced segment. A node that has left has no bits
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
