/* Evicts cache entries for a repair that finds the store full. */
#include "../mem/eviction.h"
#include "repair_stripe.h"

/* A long run may need the memory of this stripe too, which only object/repair.c can free. */
#define EVICTION_ATTEMPTS 2u

bool dsm_repair_evicts(dsm_verify *verify, dsm_status status, unsigned attempt) {
  dsm_call *call = verify->call;
  if (status != DSM_STORE_FULL || call->fault.node < 0) return false;
  dsm_fault fault = call->fault;
  if (attempt < EVICTION_ATTEMPTS &&
      dsm_evict_memory(call, fault.node, fault.left, attempt) == DSM_OK)
    return true;
  verify->shortage = call->fault = fault;
  return false;
}
