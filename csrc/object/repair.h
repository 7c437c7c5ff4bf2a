/* Repairs a stripe and handles its losses, for callers that do not hold its lock. */
#ifndef DSM_OBJECT_REPAIR_H
#define DSM_OBJECT_REPAIR_H

#include "../mem/space.h"

/* Locks, repairs and unlocks the stripe. DSM_OK means that it is now consistent, even if data was
 * lost. Returns DSM_LOCK_TIMEOUT after call->wait_ms, or DSM_CORRUPT if it cannot be repaired in
 * place. DSM_OS means that this process lacks memory or a node's segment, so another must repair
 * it. */
dsm_status dsm_stripe_repair(dsm_call *call, uint32_t stripe);

/* Locks the stripe and counts its lost objects whose keys are known. Clears the stripe's loss flag
 * if it has no other losses. */
dsm_status dsm_losses_named(dsm_call *call, uint32_t stripe, uint64_t *named);

/* Locks the stripe and accepts its losses. */
dsm_status dsm_losses_accept(dsm_call *call, uint32_t stripe);

#endif
