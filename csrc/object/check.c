/* Traverses all stripes and arenas for a check. */
#include "check.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/nodes.h"
#include "../mem/region_record.h"
#include "../repair/verify.h"
#include "../repair/repair.h"
#include "../stripe/route.h"
#include "../stripe/stripe.h"
#include "stripe_lock.h"
#include "../stripe/losses.h"

static dsm_status check_stripe(dsm_verify *verify, uint32_t stripe) {
  verify->stripe = stripe;
  dsm_status status = dsm_stripe_take(verify->call, stripe, &verify->route);
  if (status == DSM_CORRUPT) {
    dsm_verify_fault(verify);
    verify->lacks_marks = true;
    return DSM_OK;
  }
  DSM_TRY(status);
  uint32_t unsound;
  verify->report->stripes++;
  uint64_t objects = verify->report->objects, value_bytes = verify->report->value_bytes;
  if (!dsm_verify_stripe(verify, &unsound) && verify->repair && !verify->starved) {
    /* Verify again, to mark the pages that the repair moved and to get the new counts. */
    verify->report->objects = objects;
    verify->report->value_bytes = value_bytes;
    dsm_verify_repaired(verify, &unsound);
  }
  verify->lacks_marks |= unsound != 0 || verify->has_orphans;
  dsm_stripe_drop(verify->call, stripe, &verify->route);
  return verify->starved ? DSM_OS : DSM_OK;
}

/* Allocated runs that no stripe copy marked. Each is rechecked, because its owner may have
 * changed. */
typedef struct suspects {
  dsm_verify *verify;
  unsigned node;
  struct {
    uint64_t page;
    uint32_t stripe;
  } * runs;
  uint64_t count, capacity;
} suspects;

static void suspect(void *context, uint64_t page, const dsm_run *run) {
  suspects *self = context;
  if (run->kind < DSM_RUN_SLAB || run->kind > DSM_RUN_COLD ||
      dsm_verify_marked(self->verify, self->node, page))
    return;
  self->runs =
      dsm_verify_grow(self->verify, self->runs, self->count, &self->capacity, sizeof *self->runs);
  if (self->count == self->capacity) return;
  self->runs[self->count].page = page;
  self->runs[self->count++].stripe = run->stripe;
}

/* Locking a stripe releases the runs that it has reserved or retired. If corruption prevents that,
 * a later holder releases them, so freeing one now would free it twice. */
static bool may_free(const dsm_verify *verify) {
  const dsm_lock_shm *lock = dsm_space_lock(verify->call->space, verify->stripe);
  return verify->repair && !verify->lacks_marks &&
         !(dsm_load_relaxed_u32(&lock->pending) & (DSM_PENDING_RELEASE | DSM_PENDING_EXTENTS));
}

static dsm_status check_suspect(dsm_verify *verify, unsigned node, uint64_t page, uint32_t stripe) {
  verify->stripe = stripe;
  dsm_status status = dsm_stripe_take(verify->call, stripe, &verify->route);
  if (status == DSM_CORRUPT) return DSM_OK; /* reported by the walk over the stripes */
  DSM_TRY(status);
  uint32_t unsound;
  dsm_verify_reporting reporting = dsm_verify_suspend_reports(verify);
  dsm_verify_stripe(verify, &unsound);
  verify->lacks_marks |= unsound != 0;
  dsm_verify_resume_reports(verify, &reporting);
  /* Outside the route, no one else releases the runs that a mover or an earlier check has left. */
  status = dsm_stripe_release_reserved(verify->call, stripe, node);
  dsm_run run;
  if (status != DSM_LOCK_TIMEOUT && !verify->starved && !dsm_verify_marked(verify, node, page) &&
      dsm_arena_read_run(verify->call, node, page, &run) == DSM_OK && run.stripe == stripe &&
      run.kind >= DSM_RUN_SLAB && run.kind <= DSM_RUN_COLD) {
    dsm_verify_problem(verify, "an allocated run is not referenced", node, page, run.pages);
    if (status == DSM_OK && may_free(verify) && dsm_repair_leak(verify, node, page))
      dsm_verify_report_repair(verify, "freed leaked memory", (int)node, stripe);
  }
  dsm_stripe_drop(verify->call, stripe, &verify->route);
  return DSM_OK;
}

static dsm_status check_node(dsm_verify *verify, unsigned node) {
  suspects found = {.verify = verify, .node = node};
  verify->stripe = 0;
  dsm_status status = DSM_OK;
  bool broken = false;
  if (dsm_os_segment_truncated(&verify->call->space->nodes[node])) {
    dsm_verify_problem(verify, "the segment is truncated", node, 0, 0);
    broken = true;
  } else {
    status = dsm_arena_valid(verify->call, node, suspect, &found);
    if (status == DSM_CORRUPT && !dsm_space_present(verify->call->space, node))
      status = DSM_OK; /* the node left during the check */
    if (status == DSM_CORRUPT) {
      dsm_verify_fault(verify);
      status = DSM_OK;
      broken = true;
      if (verify->repair && dsm_arena_rebuild(verify->call, node) == DSM_OK) {
        dsm_verify_report_repair(verify, "rebuilt the arena's lists and counters", (int)node, -1);
        found.count = 0;
        status = dsm_arena_valid(verify->call, node, suspect, &found);
        broken = status == DSM_CORRUPT;
        if (broken) status = DSM_OK;
      }
    }
  }
  if (broken) {
    verify->report->broken++;
    dsm_repair_request_arenas(verify->call->space);
  }
  for (uint64_t i = 0; i < found.count && status == DSM_OK; i++)
    status = check_suspect(verify, node, found.runs[i].page, found.runs[i].stripe);
  if (verify->starved && status == DSM_OK) status = DSM_OS;
  free(found.runs);
  return status;
}

dsm_status dsm_check(dsm_call *call, bool repair, dsm_check_callback *on_fault, void *context,
                     dsm_check_report *report) {
  dsm_space *space = call->space;
  dsm_verify *verify = calloc(1, sizeof *verify);
  *report = (dsm_check_report){0};
  if (!verify) return DSM_OS;
  dsm_nodes_catch_up(call);
  verify->call = call;
  verify->on_fault = on_fault;
  verify->context = context;
  verify->report = report;
  verify->repair = repair;
  dsm_status status = dsm_nodes_require_mapped(call);
  uint64_t regions;
  if (status == DSM_OK && dsm_region_count(call, &regions) != DSM_OK) dsm_verify_fault(verify);
  for (uint32_t node = 0; node < space->node_count && status == DSM_OK; node++) {
    if (!dsm_space_present(space, node)) continue;
    verify->marked[node] = calloc(space->layout.page_count / 64 + 1, 8);
    if (!verify->marked[node]) status = DSM_OS;
  }
  for (uint32_t stripe = 0; stripe < space->stripe_count && status == DSM_OK; stripe++)
    status = check_stripe(verify, stripe);
  DSM_CRASH_POINT("check.marked"); /* tests change already visited data here */
  for (uint32_t node = 0; node < space->node_count && status == DSM_OK; node++)
    if (verify->marked[node] && dsm_space_present(space, node)) status = check_node(verify, node);
  for (uint32_t node = 0; node < space->node_count; node++) free(verify->marked[node]);
  free(verify->extents);
  free(verify->regions);
  free(verify);
  return status;
}
