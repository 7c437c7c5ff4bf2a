/* Rebalancing: planning where each stripe belongs, and moving it there.
 *
 * A rebalance is due when the epoch of the node table differs from `done` in the journal. The
 * holder of the journal's lock computes a plan (proto/placement.h) and stores a target per stripe.
 * It then moves stripes in bounded pieces, until every route equals its target and no node holds
 * leftovers. A draining node that no route names is asked to leave, and is removed once it has
 * left. All progress is in shared memory, so after a kill the next holder of the lock continues at
 * once.
 *
 * A stripe that is locked, corrupt or too large for its target is skipped, recorded in the journal
 * and retried. The mover waits longer for a half-copied stripe, because a busy writer could
 * otherwise restart its move forever. The journal's bytes_per_s limits the copy rate. Each object
 * counts as some extra bytes, because small objects cost more per byte.
 *
 * A dsm_balancer belongs to one thread. Any number of processes may each have one.
 */
#ifndef DSM_NODE_BALANCE_H
#define DSM_NODE_BALANCE_H

#include "../object/move.h"

#define DSM_BALANCE_BYTES_PER_S (100ull << 20)
#define DSM_BALANCE_IDLE UINT32_MAX

typedef struct dsm_balancer {
  dsm_move move;
  bool moving;
  uint32_t waits;      /* failed waits for the current stripe */
  uint32_t next;       /* the next stripe to visit */
  uint32_t unfinished; /* stripes that need another pass */
  uint32_t blocked;    /* unfinished stripes that could not be moved */
  uint64_t epoch;      /* the epoch of this pass */
  uint64_t paid_ns;    /* when the rate limiter was last updated */
  double debt_bytes;   /* bytes copied in excess of the rate limit */
} dsm_balancer;

/* True if the node table has changed since the last completed rebalance, or a node is leaving. */
bool dsm_balance_due(const dsm_space *space);
/* Does about a millisecond of work at most, plus one large value. Returns the pause before the next
 * step in microseconds, or DSM_BALANCE_IDLE. Waits at most call->wait_ms for a stripe's lock. */
uint32_t dsm_balancer_step(dsm_call *call, dsm_balancer *self);

/* Writes the routes of a new cluster. */
dsm_status dsm_balance_first_routes(const dsm_space *space);

/* An approximate snapshot of the rebalance's progress. */
typedef struct dsm_balance_report {
  bool done;
  uint64_t epoch, copies, stripes_left; /* stripes whose route is not yet their target */
  uint64_t moved_stripes, moved_objects, moved_bytes;
  uint64_t blocked, blocked_stripe;
  dsm_status blocked_status;
  dsm_os_process blocked_by;
} dsm_balance_report;
void dsm_balance_read(const dsm_space *space, dsm_balance_report *out);
/* Sets the rate limit. 0 selects DSM_BALANCE_BYTES_PER_S. */
void dsm_balance_pace(const dsm_space *space, uint64_t bytes_per_s);

#endif
