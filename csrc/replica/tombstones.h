/* Removing tombstones. A replica keeps one for each deleted key, so that an older record that
 * arrives late does not bring the key back.
 *
 * A tombstone with timestamp t may go when every replica has applied every record up to t. The
 * collector reads the clock (the horizon), and then notes each log's tail under that log's lock.
 * Later records have later timestamps. When all replicas have reached these tails, the tombstones
 * up to the horizon are removed, one replica after the other.
 *
 * An eventual replica may have missed a delete unnoticed. A tombstone therefore stays while another
 * replica has a value that it would remove. Otherwise anti-entropy would bring that value back.
 *
 * A replica that awaits a repair normally stops the collection. When memory is short, the repair
 * may need the space of the tombstones. Only those for which that replica has a value then stay.
 * A replica that has no memory for its next record may hold up as many tombstones as a log has
 * slots. It then loses its position, as it does when the log is full (log_space.h).
 *
 * A deleted counter keeps its sums, on which later additions build, so it must leave all replicas
 * at once. One store, `forgotten`, does that while all replicas are locked and have applied
 * everything. From then on every change treats such objects as absent, until they are removed.
 *
 * A dsm_tombstones is private to one collector. After a kill the next collector starts again.
 */
#ifndef DSM_REPLICA_TOMBSTONES_H
#define DSM_REPLICA_TOMBSTONES_H

#include "group.h"

#define DSM_TOMBSTONES_MIN 64u /* fewer tombstones are collected only when idle */

typedef struct dsm_tombstones {
  uint64_t horizon; /* 0: no horizon has been taken */
  uint64_t tails[DSM_GROUP_SIZE_MAX];
  uint64_t blocked_ns;    /* when a sweep last found a replica that had missed a delete */
  uint64_t keys_repaired; /* the group's count of repaired keys at that time */
  uint64_t freed[DSM_GROUP_SIZE_MAX]; /* no record before these positions has a payload */
} dsm_tombstones;

/* Takes a horizon, or removes the tombstones up to it. `all` removes them however few there are,
 * and also removes the payloads that no replica needs (log_space.h). */
dsm_status dsm_tombstones_step(dsm_call *call, const dsm_group *group, dsm_tombstones *self,
                               bool all);

#endif
