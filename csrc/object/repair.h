/* Repairs a stripe and handles its losses, for callers that do not hold its lock. */
#ifndef DSM_OBJECT_REPAIR_H
#define DSM_OBJECT_REPAIR_H

#include "../mem/space.h"

/* Takes the stripe, repairs it and drops it. DSM_OK: it holds now, whatever was lost.
 * DSM_LOCK_TIMEOUT after call->wait_ms; DSM_CORRUPT: it cannot be repaired in place;
 * DSM_OS: by others, since we lack memory or a node's segment. */
dsm_status dsm_stripe_repair(dsm_call *call, uint32_t stripe);

/* Takes the stripe and counts what it has lost, as far as its keys are known. If nothing else is,
 * the mark of unknown losses goes. */
dsm_status dsm_losses_named(dsm_call *call, uint32_t stripe, uint64_t *named);

/* Takes the stripe and accepts what it has lost. */
dsm_status dsm_losses_accept(dsm_call *call, uint32_t stripe);

#endif
