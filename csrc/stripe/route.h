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

/* Reads the route. Updates the mappings and restores the route if needed. Returns DSM_CORRUPT if no
 * copy is valid. */
dsm_status dsm_route_read(dsm_call *call, uint32_t stripe, dsm_route *out);
/* Tries to restore the route. True if it is now valid and this process has mapped its nodes. */
bool dsm_route_restore(const dsm_space *space, uint32_t stripe);
/* Publishes the route and then its copies. The stripe's lock must be held. */
void dsm_route_publish(const dsm_space *space, uint32_t stripe, const uint8_t *nodes,
                       uint32_t count);
/* Copies the route word into the headers of all mapped nodes. */
void dsm_route_copy(const dsm_space *space, uint32_t stripe, uint64_t word);
/* Explains a failure of dsm_route_unseal. Returns DSM_CORRUPT for a corrupt word or a missing node.
 * Returns DSM_OK if all nodes except those in the bit mask `lost` are now mapped. */
dsm_status dsm_route_refuse(dsm_call *call, uint32_t stripe, uint64_t word, uint64_t lost,
                            dsm_route *route);

uint64_t dsm_leftovers_read(const dsm_space *space, uint32_t stripe);
void dsm_leftovers_add(const dsm_space *space, uint32_t stripe, uint64_t nodes);
void dsm_leftovers_remove(const dsm_space *space, uint32_t stripe, uint64_t nodes);

/* Whether the stripe has a replica at a corrupt node that this process is rebuilding. Such a stripe
 * is not vacated or trimmed until it has left that node. */
bool dsm_stripe_has_lost_node(const dsm_space *space, uint32_t stripe);

#endif
