/* Orders the steps that repair a stripe after verification, under the stripe's lock.
 *
 * An object with a valid checksum is trusted, at any replica. First each copy is rebuilt around the
 * objects that it still has (repair_copy.c). Then each replica takes its missing objects from the
 * others. Finally, keys with no value at any replica are marked as lost. A kill leaves
 * PENDING_DAMAGE set, and the next lock holder restarts the repair.
 */
#include "repair_stripe.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/cache_directory.h"
#include "../stripe/stripe.h"
#include "repair.h"
#include "../stripe/losses.h"
#include "../stripe/put.h"
#include "../stripe/summary.h"

/* Copies to replica `to` every valid object that replica `from` has and `to` lacks or has older. */
static bool refill(dsm_verify *verify, uint32_t from, uint32_t to, bool *complete) {
  unsigned source = verify->route.nodes[from], target = verify->route.nodes[to];
  dsm_table table;
  bool repaired = false;
  if (dsm_table_read(verify->call, source, verify->stripe, &table) != DSM_OK) return false;
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    dsm_header header;
    dsm_key key;
    dsm_found found;
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    if (slot <= DSM_SLOT_TOMBSTONE || !dsm_verify_object(verify, source, slot, &header, &key))
      continue;
    if (header.region < verify->region_count && to >= verify->regions[header.region].replicas)
      continue;
    dsm_status status = dsm_table_find(verify->call, target, verify->stripe, &key, &found);
    if (status == DSM_OK && found.offset && found.header.version >= header.version) continue;
    unsigned attempt = 0;
    if (status == DSM_OK) {
      do status = dsm_transfer(verify->call, verify->stripe, source, target, &key, slot, &header);
      while (dsm_repair_evicts(verify, status, attempt++));
    }
    if (status != DSM_OK) {
      *complete = false;
      continue;
    }
    dsm_fetch_add_relaxed_u64(&dsm_space_repair_counts(verify->call->space)->objects_copied, 1);
    DSM_CRASH_POINT("repair.copied");
    repaired = true;
  }
  return repaired;
}

/* Marks as lost the keys that were dropped with corrupt objects and that no replica restored. */
static void mark_lost(dsm_verify *verify, const dsm_repair *repair) {
  static const dsm_value nothing = {.codec = DSM_CODEC_LOST};
  for (uint64_t i = 0; i < repair->key_count; i++) {
    dsm_key key = repair->keys[i];
    dsm_found found;
    if (dsm_region_is_disposable(verify->call->space, key.region)) continue;
    if (dsm_table_find(verify->call, verify->route.nodes[0], verify->stripe, &key, &found) !=
            DSM_OK ||
        found.offset)
      continue;
    uint32_t copies = key.region < verify->region_count ? verify->regions[key.region].replicas
                                                        : verify->route.count;
    dsm_status status;
    unsigned attempt = 0;
    do status = dsm_put_counted(verify->call, &key, &nothing, &verify->route, copies);
    while (dsm_repair_evicts(verify, status, attempt++));
    if (status != DSM_OK) continue;
    dsm_fetch_add_relaxed_u64(&dsm_space_repair_counts(verify->call->space)->objects_lost, 1);
    DSM_CRASH_POINT("repair.marked");
  }
}

/* Corrects the summaries from the primary's contents. A counter that was too high means lost
 * keys. */
static bool recount_regions(dsm_verify *verify, const dsm_repair *repair) {
  dsm_space *space = verify->call->space;
  dsm_verify_region *regions = verify->regions;
  for (uint32_t region = 0; region < verify->region_count; region++) {
    regions[region].objects = 0;
    regions[region].marks = 0;
  }
  unsigned primary = verify->route.nodes[0];
  dsm_table table;
  bool repaired = false;
  uint64_t missing = 0, before = dsm_losses_count(space, verify->stripe);
  if (dsm_table_read(verify->call, primary, verify->stripe, &table) != DSM_OK) return false;
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    dsm_header header;
    dsm_key key;
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    if (slot > DSM_SLOT_TOMBSTONE &&
        dsm_slot_object(verify->call, primary, verify->stripe, slot, &header, &key) == DSM_OK &&
        header.region < verify->region_count) {
      regions[header.region].objects += header.codec != DSM_CODEC_ABSENT;
      regions[header.region].marks |= dsm_marks_of_object(key.hash, header.codec);
    }
  }
  for (uint32_t region = 0; region < verify->region_count; region++) {
    bool ok;
    uint64_t summary = dsm_summary_read(space, region, verify->stripe, &ok);
    uint64_t counted = dsm_summary_count(summary);
    if (ok && counted == regions[region].objects &&
        !(regions[region].marks & ~dsm_summary_marks(summary)))
      continue;
    if (!dsm_region_is_disposable(space, region)) {
      if (ok && counted > regions[region].objects) missing += counted - regions[region].objects;
      if (!ok && repair->unknown) missing++;
    }
    if (missing) dsm_losses_set(space, verify->stripe, before + missing);
    dsm_summary_store(space, region, verify->stripe,
                      dsm_summary_make(regions[region].objects, regions[region].marks));
    DSM_CRASH_POINT("repair.recounted");
    repaired = true;
  }
  if (missing) dsm_fetch_add_relaxed_u64(&dsm_space_repair_counts(space)->objects_lost, missing);
  return repaired;
}

static void forget_keys(dsm_repair *repair) {
  for (uint64_t i = 0; i < repair->key_count; i++) free((void *)repair->keys[i].bytes);
  free(repair->keys);
}

void dsm_repair_stripe(dsm_verify *verify, uint32_t unsound) {
  dsm_space *space = verify->call->space;
  dsm_atomic_u32 *pending = &dsm_space_lock(space, verify->stripe)->pending;
  dsm_repair repair = {.verify = verify};
  bool repaired = false;
  verify->has_orphans = false;
  repair.resumed = dsm_load_relaxed_u32(pending) & DSM_PENDING_CORRUPTION;
  dsm_fetch_or_acq_rel_u32(pending, DSM_PENDING_CORRUPTION);
  DSM_CRASH_POINT("repair.begun");
  for (uint32_t i = verify->route.count; i-- > 0;)
    /* A stripe copy left by a killed repair may look valid, but lack objects not yet restored. */
    if (unsound >> i & 1 || repair.resumed) repaired |= dsm_repair_copy(&repair, i);
  DSM_CRASH_POINT("repair.stripe_copies");
  bool complete = !verify->starved && !verify->has_orphans;
  for (uint32_t from = 0; from < verify->route.count; from++)
    for (uint32_t to = 0; to < verify->route.count; to++)
      if (from != to) repaired |= refill(verify, from, to, &complete);
  /* An object that a replica failed to store is not lost. */
  if (complete) mark_lost(verify, &repair);
  if (complete) repaired |= recount_regions(verify, &repair);
  forget_keys(&repair);
  if (verify->has_orphans && !verify->shortage.what) dsm_repair_request_arenas(space);
  if (repaired) {
    dsm_verify_report_repair(verify, "repaired the stripe from its replicas", -1, verify->stripe);
    /* Restored objects may have old versions, so a move that compares versions must restart. */
    dsm_fetch_add_relaxed_u32(&dsm_space_lock(space, verify->stripe)->repairs, 1);
    dsm_fetch_add_relaxed_u64(&dsm_space_repair_counts(space)->stripes_repaired, 1);
  }
}
