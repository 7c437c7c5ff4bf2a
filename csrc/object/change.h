/* Beginning and ending a change of one key: the stripe's lock, and repairing what is met.
 *
 * In between, the change is stripe/change.h's.
 */
#ifndef DSM_OBJECT_CHANGE_H
#define DSM_OBJECT_CHANGE_H

#include "../stripe/change.h"

/* Asks for the lines of the stripe, if the caller has not: as early as can be. */
static inline void dsm_change_ahead(const dsm_call *call, const dsm_key *key) {
  dsm_ahead ahead;
  if (!call->prefetched) dsm_ahead_heads(&ahead, call->space, key->hash);
}

/* Takes the stripe and finds the key. On failure nothing is held. */
dsm_status dsm_change_begin(dsm_change *self, dsm_call *call, const dsm_key *key,
                            uint32_t replicas);

/* Drops the stripe; returns `status`. */
dsm_status dsm_change_end(dsm_change *self, dsm_status status);

/* Once per change: repairs the stripe and finds the key anew. False: nothing more can be done. */
bool dsm_change_repair(dsm_change *self);

#endif
