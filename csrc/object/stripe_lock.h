/* Locks and unlocks a stripe. Every change to a stripe runs under this lock.
 *
 * The holder may be killed anywhere. The next holder finishes the arena intents of the stripe's
 * nodes, then the stripe's own intent, and then releases reserved space. A repair that finds
 * corruption quarantines the stripe.
 */
#ifndef DSM_OBJECT_STRIPE_LOCK_H
#define DSM_OBJECT_STRIPE_LOCK_H

#include "../stripe/stripe.h"

/* Takes the stripe's lock and reads its route. Blocks as dsm_lock_take. */
dsm_status dsm_stripe_take(dsm_call *call, uint32_t stripe, dsm_route *route);
/* Like dsm_stripe_take, but frequent lock holders yield to this caller. `lost` has a bit per node
 * of the route that must not be touched and may be absent. A caller that `salvages` also gets a
 * stripe whose repair has failed. */
dsm_status dsm_stripe_take_as_mover(dsm_call *call, uint32_t stripe, uint64_t lost, bool salvages,
                                    dsm_route *route);
void dsm_stripe_drop_despite(dsm_call *call, uint32_t stripe, uint64_t lost,
                             const dsm_route *route);
/* Releases reserved space, then the lock. */
void dsm_stripe_drop(dsm_call *call, uint32_t stripe, const dsm_route *route);
/* Like dsm_stripe_take and dsm_stripe_drop_keys, but reserved runs stay (recycle.h). */
dsm_status dsm_stripe_take_recycling(dsm_call *call, uint32_t stripe, dsm_route *route);
void dsm_stripe_drop_recycling(dsm_call *call, uint32_t stripe, uint64_t key_bits);
/* An unlock does not outwait a busy arena, and leaves the release to the stripe's next holder. This
 * takes each such stripe once. It waits for no lock, so the caller may hold other stripes. */
void dsm_stripes_release_deferred(dsm_space *space);

#endif
