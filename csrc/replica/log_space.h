/* Frees slots of a full log. Any process may call it, while it holds no lock. */
#ifndef DSM_REPLICA_LOG_SPACE_H
#define DSM_REPLICA_LOG_SPACE_H

#include "oplog.h"

/* Applies records to the replicas that keep the log full. A replica that cannot follow loses its
 * position and is resynchronized later. Returns DSM_RETRY if the log is still full after
 * call->wait_ms. */
dsm_status dsm_oplog_free_space(dsm_call *call, const dsm_group *group, unsigned log);

/* Removes the payloads that every following replica has passed. A repair, a lost position or a kill
 * leaves such payloads. It starts at *position, and advances it for the next call. Needs no
 * lock. */
dsm_status dsm_oplog_free_payloads(dsm_call *call, const dsm_group *group, unsigned log,
                                   uint64_t *position);

#endif
