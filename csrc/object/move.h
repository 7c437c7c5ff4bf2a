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
 *
 * Writing to the old and the new node during a move would cost every put a branch and a longer
 * intent. A log of the changes would be one more structure to repair. Neither is needed, because
 * the objects that changed during a pass are those with a higher version.
 */
#ifndef DSM_OBJECT_MOVE_H
#define DSM_OBJECT_MOVE_H

#include "../stripe/stripe.h"

typedef struct dsm_move {
  uint32_t stripe, count;
  uint8_t nodes[DSM_REPLICAS_MAX]; /* the target route, primary first */
  uint64_t lost;                   /* bit per node that is neither read nor written */
  bool salvages;         /* move even an unrepaired stripe, because no better replica exists */
  uint64_t step_bytes;   /* approximate byte limit per step; one value may exceed it */
  uint32_t step_objects; /* limit on the objects copied or erased per step */

  uint64_t bytes, objects; /* out: copied so far */
  bool published;          /* out: the target route has been published */

  /* The state and findings of a pass over the source's slots. */
  bool passing;
  uint32_t cursor, repairs, attempts;
  unsigned source;
  uint64_t table_word, start_gen;
  uint64_t clean_gen; /* objects up to this version have been compared */
  uint64_t wanted[DSM_REPLICAS_MAX];
  uint64_t seen; /* keys seen at the source; a mismatch with its count means corruption */
} dsm_move;

#define DSM_MOVE_BYTES (256u << 10)
#define DSM_MOVE_OBJECTS 256u

void dsm_move_begin(dsm_move *self, uint32_t stripe, const uint8_t *nodes, uint32_t count,
                    uint64_t lost);
/* Runs one step under one hold of the lock. Sets *done when the target route is published and
 * leftovers remain only on draining nodes. Errors:
 *   DSM_LOCK_TIMEOUT  the process in call->fault.process holds the stripe
 *   DSM_STORE_FULL    a target node has no space
 *   DSM_CORRUPT       an object has no valid replica
 *   DSM_RETRY         a target node is not up
 */
dsm_status dsm_move_step(dsm_call *call, dsm_move *self, bool *done);

/* Shared by move.c and move_copy.c. */

/* The number of replicas of the region's objects, limited to `count`. */
uint32_t dsm__move_copies(const dsm_space *space, uint16_t region, uint32_t count);
/* Runs all or part of a pass, with the lock held. Sets *complete at the end of the source. */
dsm_status dsm__move_pass(dsm_call *call, dsm_move *self, const dsm_route *route, bool *complete);
/* Verifies that the source is complete, or returns DSM_CORRUPT. Call it before erasing keys that
 * the source lacks. */
dsm_status dsm__move_confirm(dsm_call *call, const dsm_move *self);
/* Erases keys that the source lacks from position `place` of the new route. Sets *complete when no
 * such key is left. */
dsm_status dsm__move_prune(dsm_call *call, dsm_move *self, uint32_t position, bool *complete);
/* Erases the objects that a node holds beyond its route position, or all if it has no position. */
dsm_status dsm__move_erase(dsm_call *call, dsm_move *self, unsigned node, uint32_t position,
                           bool *complete);
/* True if position `place` of the new route still lacks objects that it needs. */
bool dsm__move_lacks(const dsm_move *self, const dsm_route *route, uint32_t position);

#endif
