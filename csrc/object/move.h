/* Moves a live stripe to other nodes. Each step holds the stripe's lock once, for a bounded time.
 *
 *   fill     copies the objects that each new place needs from the best replica, as ordinary
 *            changes to that node's copy. Versions and checksums are preserved. Writers run between
 *            the steps
 *   publish  under one hold of the lock, copies recent changes, equalizes generations and stores
 *            the new route. That store transfers the stripe from the old nodes to the new ones
 *   tidy     erases what nodes hold beyond their place in the route, one piece per step
 *
 * Place p of a route holds the objects of all regions with more than p copies. Every effect of a
 * step is an intent, the route store, or a leftovers bit (route.h). After a kill, any process can
 * therefore continue with the next step of this move or another. State outside the segments only
 * makes continuing cheaper.
 *
 *   I  a node is added to a route only while the node table, read under the lock, shows it as up
 *   I  a generation never decreases, so no version is issued twice, wherever the stripe is
 *   I  a stripe whose repair failed is not moved, because a table that a repair left empty proves
 *      nothing
 *   I  an object is copied only after its checksum is verified. If that fails, another replica is
 *      used
 *
 * One thread per dsm_move. The stripe's lock serializes the steps of different processes.
 */
#ifndef DSM_OBJECT_MOVE_H
#define DSM_OBJECT_MOVE_H

#include "../stripe/stripe.h"

typedef struct dsm_move {
  uint32_t stripe, count;
  uint8_t nodes[DSM_REPLICAS_MAX]; /* the route it is to have, primary first */
  uint64_t lost;                   /* bit per node that is neither read nor written */
  bool salvages;                   /* there is nothing better than what could not be repaired */
  uint64_t step_bytes;             /* about how much a hold may copy; a single value may be more */
  uint32_t step_objects;           /* … and erase or copy */

  uint64_t bytes, objects; /* out: copied so far */
  bool published;          /* out: the route is the wanted one */

  /* A pass over the source's slots, and what it has shown. */
  bool passing;
  uint32_t cursor, repairs, attempts;
  unsigned source;
  uint64_t table_word, began_gen;
  uint64_t clean_gen; /* objects up to this version have been compared */
  uint64_t wanted[DSM_REPLICAS_MAX];
  uint64_t seen; /* keys of the source, as many as it says that it has or it is damaged */
} dsm_move;

#define DSM_MOVE_BYTES (256u << 10)
#define DSM_MOVE_OBJECTS 256u

void dsm_move_begin(dsm_move *self, uint32_t stripe, const uint8_t *nodes, uint32_t count,
                    uint64_t lost);
/* One hold of the lock. *done: the route is as wanted and nothing is left to be tidied but at nodes
 * that drain. DSM_LOCK_TIMEOUT: somebody has the stripe (call->fault.process); DSM_STORE_FULL;
 * DSM_CORRUPT: no replica of an object holds; DSM_RETRY: a wanted node is not up. */
dsm_status dsm_move_step(dsm_call *call, dsm_move *self, bool *done);

/* Shared by move.c and move_copy.c. */

/* Copies of an object of that region, at most `count`. */
uint32_t dsm__move_copies(const dsm_space *space, uint16_t region, uint32_t count);
/* A pass, or a piece of one, with the lock held. *complete: it has come to the end of the
 * source. */
dsm_status dsm__move_pass(dsm_call *call, dsm_move *self, const dsm_route *route, bool *complete);
/* Before anything is erased for not being at the source: that it is whole. DSM_CORRUPT. */
dsm_status dsm__move_confirm(dsm_call *call, const dsm_move *self);
/* Erases at place p of the new route what the source does not have, if there is anything.
 * *complete: nothing of that kind is left. */
dsm_status dsm__move_prune(dsm_call *call, dsm_move *self, uint32_t place, bool *complete);
/* Erases what a node holds beyond its place, or everything if it has none. */
dsm_status dsm__move_erase(dsm_call *call, dsm_move *self, unsigned node, uint32_t place,
                           bool *complete);
/* True if the place of the new route lacks something that it needs there. */
bool dsm__move_lacks(const dsm_move *self, const dsm_route *route, uint32_t place);

#endif
