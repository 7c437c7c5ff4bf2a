/* Unlocks a stripe without waking the event loops that await its other keys. */
#ifndef DSM_OBJECT_STRIPE_NOTIFY_H
#define DSM_OBJECT_STRIPE_NOTIFY_H

#include "../mem/listeners.h"
#include "stripe_lock.h"

/* Like dsm_stripe_drop, if at most the keys with these bits (dsm_topic_key_bit) have changed. */
void dsm_stripe_drop_keys(dsm_call *call, uint32_t stripe, const dsm_route *route,
                          uint64_t key_bits);

#endif
