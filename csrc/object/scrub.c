/* Scrubs one stripe. */
#include "scrub.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/nodes.h"
#include "../mem/pin.h"
#include "../repair/verify.h"
#include "../repair/repair.h"
#include "../stripe/stripe.h"
#include "stripe_notify.h"
#include "repair.h"
#include "../stripe/losses.h"

/* True if a slot's object is invalid and the stripe did not change meanwhile. */
static bool slot_corrupt(dsm_call *call, unsigned node, uint32_t stripe,
                         const dsm_atomic_u64 *slot_word, uint64_t table_word, uint64_t *bytes) {
  dsm_space *space = call->space;
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(space, node, stripe);
  uint64_t slot = dsm_load_acquire_u64(slot_word), offset = dsm_slot_offset(slot);
  if (slot == DSM_SLOT_EMPTY || slot == DSM_SLOT_TOMBSTONE) return false;
  bool aligned = offset % DSM_ARENA_PAGE_BYTES == 0 && dsm_offset_fits(space, offset);
  uint32_t pin = aligned ? dsm_pin_claim(space, node, offset / DSM_ARENA_PAGE_BYTES) : DSM_PIN_NONE;
  uint64_t gen = dsm_load_acquire_u64(&copy->gen);
  bool same =
      dsm_load_acquire_u64(&copy->table) == table_word && dsm_load_acquire_u64(slot_word) == slot;
  dsm_header header;
  dsm_key key;
  bool good = !same || (slot > DSM_SLOT_TOMBSTONE &&
                        dsm_slot_verify(call, node, stripe, slot, &header, &key) == DSM_OK);
  if (same && good) *bytes += header.value_offset + header.value_bytes;
  dsm_fence_acquire();
  /* A pinned value is stable, but unpinned memory may have been reused. */
  bool stable = dsm_load_relaxed_u64(&copy->gen) == gen;
  if (pin != DSM_PIN_NONE) dsm_pin_release(space, pin);
  return !good && stable;
}

static bool values_corrupt(dsm_call *call, unsigned node, uint32_t stripe, uint64_t *bytes) {
  const dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, stripe);
  uint64_t gen = dsm_load_acquire_u64(&copy->gen), word = dsm_load_acquire_u64(&copy->table);
  dsm_table table;
  *bytes += sizeof *copy;
  if (!dsm_table_decode(call->space, node, stripe, word, &table)) {
    dsm_fence_acquire();
    return dsm_load_relaxed_u64(&copy->gen) == gen;
  }
  if (!table.slots) return false;
  *bytes += dsm_table_bytes(table.size);
  for (uint32_t i = 0; i < table.capacity; i++) {
    if (dsm_load_relaxed_u64(&copy->table) != word) return false;
    if (slot_corrupt(call, node, stripe, &table.slots[i], word, bytes)) return true;
  }
  return false;
}

static bool structure_corrupt(dsm_call *call, uint32_t stripe, uint64_t *bytes) {
  dsm_check_report report = {0};
  dsm_verify verify = {.call = call, .report = &report, .shallow = true, .stripe = stripe};
  uint32_t unsound;
  if (dsm_stripe_take(call, stripe, &verify.route) != DSM_OK) return false;
  bool sound = dsm_verify_stripe(&verify, &unsound);
  dsm_stripe_drop_keys(call, stripe, &verify.route, 0);
  *bytes += verify.region_count * sizeof(dsm_region_shm);
  free(verify.extents);
  free(verify.regions);
  return !sound;
}

uint64_t dsm_scrub_stripe(dsm_call *call, unsigned node, uint32_t stripe, dsm_scrub_parts parts,
                          bool *corrupt) {
  dsm_route route;
  uint64_t bytes = 8;
  dsm_table table;
  *corrupt = false;
  dsm_nodes_catch_up(call);
  uint64_t word = dsm_load_acquire_u64(dsm_space_route(call->space, stripe));
  if (!dsm_route_unseal(call->space, word, stripe, &route) || !dsm_route_contains(&route, node))
    return bytes;
  *corrupt = parts & DSM_SCRUB_VALUES && values_corrupt(call, node, stripe, &bytes);
  word = dsm_load_acquire_u64(&dsm_space_stripe_copy(call->space, node, stripe)->table);
  bool large = dsm_table_decode(call->space, node, stripe, word, &table) && table.slots &&
               table.capacity > DSM_SCRUB_SLOTS;
  if (!*corrupt && parts & DSM_SCRUB_STRUCTURE && route.nodes[0] == node && !large)
    *corrupt = structure_corrupt(call, stripe, &bytes);
  if (*corrupt) {
    DSM_CRASH_POINT("scrub.found");
    dsm_call own = dsm_call_make(call->space, DSM_LOCK_SLICE_MS);
    dsm_repair_request(call->space, stripe); /* others take over if this repair fails */
    dsm_stripe_repair(&own, stripe);
  }
  return bytes;
}
