/* Locks a stripe in order to repair it. */
#include "repair.h"

#include "../mem/eviction.h"
#include "../repair/repair.h"
#include "../stripe/losses.h"
#include "stripe_lock.h"

dsm_status dsm_stripe_repair(dsm_call *call, uint32_t stripe) {
  for (unsigned attempt = 0;; attempt++) {
    dsm_route route;
    dsm_repair_outcome outcome;
    dsm_call evicting = *call;
    /* Marking the stripe and locking it would also repair it, but would not return the outcome. */
    DSM_TRY(dsm_stripe_take(call, stripe, &route));
    dsm_status status = dsm_stripe_repair_measuring(call, stripe, &route, &outcome);
    evicting.fault = outcome.shortage;
    dsm_stripe_drop(call, stripe, &route);
    if (status != DSM_CORRUPT || !evicting.fault.what || !dsm_evict_for_fault(&evicting, attempt))
      return status;
  }
}

dsm_status dsm_losses_named(dsm_call *call, uint32_t stripe, uint64_t *named) {
  dsm_route route;
  dsm_table table;
  *named = 0;
  DSM_TRY(dsm_stripe_take(call, stripe, &route));
  dsm_status status = dsm_table_read(call, route.nodes[0], stripe, &table);
  for (uint32_t i = 0; status == DSM_OK && table.slots && i < table.capacity; i++) {
    dsm_header header;
    dsm_key key;
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    if (slot > DSM_SLOT_TOMBSTONE &&
        dsm_slot_object(call, route.nodes[0], stripe, slot, &header, &key) == DSM_OK)
      *named += header.codec == DSM_CODEC_LOST;
  }
  if (dsm_losses_count(call->space, stripe) == 0) dsm_losses_set(call->space, stripe, 0);
  dsm_stripe_drop(call, stripe, &route);
  return status;
}

dsm_status dsm_losses_accept(dsm_call *call, uint32_t stripe) {
  dsm_route route;
  DSM_TRY(dsm_stripe_take(call, stripe, &route));
  dsm_losses_set(call->space, stripe, 0);
  dsm_stripe_drop(call, stripe, &route);
  return DSM_OK;
}
