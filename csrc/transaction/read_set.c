/* Performs and validates the reads of a transaction. */
#include "read_set.h"

#include "../mem/decision.h"
#include "../stripe/stripe.h"
#include "../object/stripe_lock.h"

#define ATTEMPTS_MAX 64u /* polls of a running commit before waiting for its lock */

static bool passing(const dsm_space *space, uint32_t stripe) {
  for (unsigned attempt = 0; attempt < ATTEMPTS_MAX; attempt++) {
    if (DSM_LIKELY(!dsm_decision_passing(space, stripe))) return false;
    dsm_cpu_relax();
  }
  return true;
}

dsm_status dsm_read_set_lookup(dsm_call *call, const dsm_key *key, dsm_observation *out) {
  uint32_t stripe = dsm_key_stripe(call->space, key->hash);
  if (DSM_UNLIKELY(passing(call->space, stripe)))
    return dsm_fail(call, DSM_LOCK_TIMEOUT, "a transaction is committing to the stripe", -1, stripe,
                    0, 0);
  dsm_status status = dsm_read_begin(call, key, &out->read);
  out->version = status == DSM_OK ? out->read.header.version : 0;
  return status;
}

bool dsm_read_set_is_current(const dsm_space *space, const dsm_observation *observation) {
  return !passing(space, observation->read.stripe) && dsm_read_valid(space, &observation->read);
}

dsm_status dsm_read_set_revalidate(dsm_call *call, const dsm_key *key, dsm_observation *observation,
                                   uint64_t *present) {
  if (DSM_UNLIKELY(passing(call->space, observation->read.stripe)))
    return dsm_fail(call, DSM_LOCK_TIMEOUT, "a transaction is committing to the stripe", -1,
                    observation->read.stripe, 0, 0);
  if (DSM_LIKELY(dsm_read_valid(call->space, &observation->read))) return DSM_OK;
  dsm_read now;
  dsm_status status = dsm_read_begin(call, key, &now);
  if (status != DSM_OK && status != DSM_NOT_FOUND) return status;
  *present = status == DSM_OK ? now.header.version : 0;
  if (*present != observation->version)
    return dsm_fail(call, DSM_ABORTED, "version", -1, observation->read.stripe,
                    observation->version, *present);
  observation->read = now;
  return DSM_OK;
}

dsm_status dsm_read_set_wait(dsm_call *call, uint32_t stripe) {
  dsm_route route;
  DSM_TRY(dsm_stripe_take(call, stripe, &route));
  dsm_stripe_drop(call, stripe, &route);
  return DSM_OK;
}
