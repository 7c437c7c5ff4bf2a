/* Verifies and repairs one stripe. The caller holds its lock. */
#include "repair.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/region_record.h"
#include "../stripe/stripe.h"
#include "verify.h"

static bool read_regions(dsm_verify *verify) {
  uint64_t count;
  if (dsm_region_count(verify->call, &count) != DSM_OK) count = 0;
  dsm_verify_region *regions = realloc(verify->regions, (count + 1) * sizeof *regions);
  if (!regions) verify->starved = true;
  if (!regions) return false;
  verify->regions = regions;
  verify->region_count = (uint32_t)count;
  for (uint32_t i = 0; i < count; i++) {
    const dsm_region_shm *record = dsm_region_record(verify->call->space, i);
    regions[i] = (dsm_verify_region){.replicas = record ? record->replicas : DSM_REPLICAS_MAX};
  }
  return true;
}

bool dsm_verify_stripe(dsm_verify *verify, uint32_t *unsound) {
  *unsound = 0;
  if (!read_regions(verify)) return true;
  for (uint32_t replica = 0; replica < verify->route.count; replica++) {
    if (!dsm_verify_copy(verify, verify->route.nodes[replica])) *unsound |= 1u << replica;
  }
  bool leftovers = dsm_verify_leftovers(verify);
  return dsm_verify_replicas(verify) && leftovers && *unsound == 0;
}

bool dsm_verify_repaired(dsm_verify *verify, uint32_t *unsound) {
  dsm_check_callback *on_fault = verify->on_fault;
  dsm_repair_stripe(verify, *unsound);
  uint64_t problems = verify->report->problems;
  verify->on_fault = NULL;
  bool sound = dsm_verify_stripe(verify, unsound);
  verify->on_fault = on_fault;
  verify->report->problems = problems;
  sound &= !verify->starved;
  if (sound)
    dsm_fetch_and_acq_rel_u32(&dsm_space_lock(verify->call->space, verify->stripe)->pending,
                              ~DSM_PENDING_CORRUPTION);
  return sound;
}

dsm_status dsm_stripe_repair_locked(dsm_call *call, uint32_t stripe, dsm_route *route) {
  dsm_fault shortage;
  return dsm_stripe_repair_measuring(call, stripe, route, &shortage);
}

dsm_status dsm_stripe_repair_measuring(dsm_call *call, uint32_t stripe, dsm_route *route,
                                       dsm_fault *shortage) {
  dsm_check_report report = {0};
  dsm_call own = *call;
  dsm_verify verify = {
      .call = &own, .report = &report, .repair = true, .stripe = stripe, .route = *route};
  uint32_t unsound;
  bool sound = dsm_verify_stripe(&verify, &unsound);
  if (verify.starved)
    sound = false;
  else if (sound)
    dsm_fetch_and_acq_rel_u32(&dsm_space_lock(call->space, stripe)->pending,
                              ~DSM_PENDING_CORRUPTION);
  else
    sound = dsm_verify_repaired(&verify, &unsound);
  free(verify.extents);
  free(verify.regions);
  *shortage = verify.shortage;
  if (sound) return DSM_OK;
  if (verify.starved)
    return dsm_fail(call, DSM_OS, "no memory to verify a stripe", -1, stripe, 0, 0);
  call->fault = own.fault;
  call->fault.stripe = stripe;
  return DSM_CORRUPT;
}
