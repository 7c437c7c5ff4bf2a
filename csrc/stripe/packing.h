/* Creates a node's stripe copies, and in a cluster of many nodes only those that it needs.
 *
 * Each of 63 nodes stores 3 % of the stripes, whose copies would be spread over half the pages of
 * its table. The copies of a node's initial stripes are therefore packed. The other copies have no
 * memory until a stripe first moves to the node. Until then the node is sparse, and one empty copy
 * stands in for them, so that any thread can read any stripe at any node.
 *
 *   I  each process computes the packing from the configuration, so corruption cannot change it.
 *      The initial placement (proto/placement.h) is thus part of the segment format
 *   I  a route names a sparse node only for its initial stripes
 *   I  the sparse state (mem/sparse.h) ends after all copies are initialized, under the arena's
 *      lock. After an earlier kill, the next mover starts again
 */
#ifndef DSM_STRIPE_PACKING_H
#define DSM_STRIPE_PACKING_H

#include "../mem/space.h"

/* The number of packed copies for which each node has space. */
uint64_t dsm_packing_capacity(const dsm_layout *layout);
/* Backs and initializes the copies in a new segment. Only the segments that a cluster is created
 * with are initial. Fails as dsm_backing_acquire does. */
dsm_status dsm_packing_init(dsm_call *call, unsigned node, bool is_initial);
/* Prepares a node to store any stripe. The caller may hold a stripe's lock, but no arena's. */
dsm_status dsm_packing_expand(dsm_call *call, unsigned node);

#endif
