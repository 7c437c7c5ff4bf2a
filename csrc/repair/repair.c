/* Verifies and repairs one stripe. The caller holds its lock. */
#include "repair.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/cache_directory.h"
#include "../mem/region_record.h"
#include "../stripe/put.h"
#include "../stripe/stripe.h"
#include "repair_stripe.h"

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
  dsm_repair_outcome outcome;
  return dsm_stripe_repair_measuring(call, stripe, route, &outcome);
}

dsm_status dsm_stripe_repair_measuring(dsm_call *call, uint32_t stripe, dsm_route *route,
                                       dsm_repair_outcome *outcome) {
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
  *outcome = (dsm_repair_outcome){verify.shortage, verify.has_orphans};
  if (sound) return DSM_OK;
  if (verify.starved)
    return dsm_fail(call, DSM_OS, "no memory to verify a stripe", -1, stripe, 0, 0);
  if (verify.has_orphans)
    return dsm_fail(call, DSM_CORRUPT,
                    verify.shortage.what ? "the repair of the stripe's table needs free memory"
                                         : "the repair of the stripe's table needs a new segment",
                    route->nodes[0], stripe, 0, 0);
  call->fault = own.fault;
  call->fault.stripe = stripe;
  return DSM_CORRUPT;
}

static dsm_status copy_orphan(dsm_verify *verify, unsigned source, const dsm_repair_orphan *orphan,
                              const uint8_t *nodes, uint32_t node_count) {
  dsm_header header;
  dsm_key key;
  if (!dsm_repair_object(verify, source, orphan->offset, &header, &key)) return DSM_OK;
  if (key.region >= verify->region_count ||
      dsm_region_is_disposable(verify->call->space, key.region))
    return DSM_OK; /* a cache entry may have been invalidated since it lost its slot */
  for (uint32_t i = 0; i < node_count && i < verify->regions[key.region].replicas; i++)
    DSM_TRY(dsm_transfer(verify->call, verify->stripe, source, nodes[i], &key,
                         dsm_slot_make(orphan->offset, &key), &header));
  DSM_CRASH_POINT("repair.orphan copied");
  return DSM_OK;
}

dsm_status dsm_stripe_copy_orphans(dsm_call *call, uint32_t stripe, unsigned source,
                                   const uint8_t *nodes, uint32_t node_count) {
  dsm_verify verify = {
      .call = call, .stripe = stripe, .route = {.count = 1, .nodes = {(uint8_t)source}}};
  dsm_repair_orphan *orphans = NULL;
  uint64_t count = read_regions(&verify) ? dsm_repair_orphans(&verify, source, &orphans) : 0;
  dsm_status status = verify.starved
                          ? dsm_fail(call, DSM_OS, "no memory to search a stripe", -1, stripe, 0, 0)
                          : DSM_OK;
  for (uint64_t i = 0; i < count && status == DSM_OK; i++)
    status = copy_orphan(&verify, source, &orphans[i], nodes, node_count);
  free(orphans);
  free(verify.regions);
  return status;
}
