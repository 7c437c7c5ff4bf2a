/* Deletions that copies remember, so that an older record that comes late does not bring a key
 * back.
 *
 * One with stamp t may go when every copy has applied every record up to t. To know that: read the
 * clock (the horizon), take each log's lock once and note its tail; records that are written later
 * have later stamps. When all seats have applied the logs up to these tails, and none has lost its
 * place, the deletions up to the horizon go, one copy after the other.
 *
 * A deleted counter keeps its sums, which later additions go on from, so it must go from all copies
 * at once. That is one store, `forgotten`, made while all seats are locked and have applied all
 * there is: from then on who changes a copy takes such objects for gone, until they are.
 *
 * A dsm_tombstones is the private memory of who does it; whoever comes next begins anew.
 */
#ifndef DSM_REPLICA_TOMBSTONES_H
#define DSM_REPLICA_TOMBSTONES_H

#include "group.h"

#define DSM_TOMBSTONES_MIN 64u /* fewer are left until there is nothing else to do */

typedef struct dsm_tombstones {
  uint64_t horizon; /* 0: none was taken */
  uint64_t tails[DSM_SEATS_MAX];
} dsm_tombstones;

/* Takes a horizon, or removes what is behind it. `all`: however few there are. */
dsm_status dsm_tombstones_step(dsm_call *call, const dsm_group *group, dsm_tombstones *self,
                               bool all);

#endif
