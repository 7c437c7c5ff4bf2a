/* Handles reads that find possible corruption (read.h), by repairing or by reading a backup. */
#include "../mem/nodes.h"
#include "../mem/region_record.h"
#include "../repair/repair.h"
#include "../stripe/route.h"
#include "../stripe/stripe.h"
#include "read.h"
#include "repair.h"
#include "../stripe/losses.h"

#define SEEN (1u << 30)  /* flag in `tried`: the key was found with a corrupt value */
#define ATTEMPTS_MAX 8   /* attempts at a backup that is being changed */
#define TIMEOUT_MS 1000u /* wait for the process that repairs the only replica */

/* The region's replica count. *sure is false if its record is unreadable and this is a guess. */
static uint32_t copies_of(const dsm_space *space, const dsm_key *key, uint32_t route_count,
                          bool *certain) {
  const dsm_region_shm *record = dsm_region_record(space, key->region);
  *certain = record != NULL;
  uint32_t copies = *certain ? record->replicas : route_count;
  return copies < route_count ? copies : route_count;
}

static dsm_status lookup_with_retries(dsm_call *call, const dsm_key *key, uint32_t replica,
                                      dsm_read *out) {
  dsm_status status = DSM_RETRY;
  for (int attempts = 0; attempts < ATTEMPTS_MAX && status == DSM_RETRY; attempts++) {
    dsm_nodes_catch_up(call);
    status = dsm_read_lookup(call, key, replica, out);
  }
  return status;
}

static dsm_status lost(dsm_call *call, const dsm_read *read, const char *what) {
  return dsm_fail(call, DSM_NO_REPLICAS, what, (int)read->node, read->stripe, read->offset, 0);
}

/* Accepts an uncontradicted miss, unless the stripe has lost unknown keys. */
static dsm_status believed_absent(dsm_call *call, const dsm_read *read) {
  if (DSM_UNLIKELY(dsm_losses_count(call->space, read->stripe) != 0))
    return lost(call, read, "some keys of the stripe were lost, and this may be one of them");
  return DSM_NOT_FOUND;
}

/* Verifies an object that marks a deletion or a loss. Returns DSM_NOT_FOUND if it is valid. */
static dsm_status read_absent(const dsm_call *call, const dsm_read *read) {
  uint8_t bytes[DSM_SMALL_BYTES_MAX];
  uint64_t length = read->header.value_bytes;
  if (length > sizeof bytes) return DSM_CORRUPT;
  dsm_copy_out(bytes, dsm_read_value(call->space, read), length);
  if (!dsm_read_valid(call->space, read)) return DSM_RETRY;
  return dsm_read_header_valid(read, dsm_value_hash(bytes, length)) ? DSM_NOT_FOUND : DSM_CORRUPT;
}

/* Reads the replicas not yet tried. A valid replica without the key confirms a miss, unless the key
 * was seen elsewhere. */
static dsm_status read_backups(dsm_call *call, const dsm_key *key, dsm_read *out) {
  dsm_route route;
  bool certain, absent = false;
  dsm_repair_request(call->space, out->stripe);
  DSM_TRY(dsm_route_read(call, out->stripe, &route));
  uint32_t copies = copies_of(call->space, key, route.count, &certain);
  for (uint32_t i = 0; i < copies; i++) {
    if (out->tried >> i & 1) continue;
    dsm_status status = lookup_with_retries(call, key, i, out);
    if (status == DSM_OK && out->header.codec == DSM_CODEC_ABSENT) status = read_absent(call, out);
    if (status == DSM_OK && out->header.codec != DSM_CODEC_LOST) {
      out->tried |= SEEN;
      return DSM_OK;
    }
    absent |= status == DSM_NOT_FOUND && certain;
    out->tried |= 1u << i;
  }
  if (!absent || out->tried & SEEN) return lost(call, out, "no replica of the object is valid");
  return believed_absent(call, out);
}

static dsm_status handle_corruption(dsm_call *call, const dsm_key *key, dsm_read *out) {
  if (!(out->tried & DSM_READ_REPAIRED)) {
    dsm_call own = dsm_call_make(call->space, 0);
    out->tried |= DSM_READ_REPAIRED;
    if (dsm_stripe_repair(&own, out->stripe) == DSM_OK) return DSM_RETRY;
  }
  out->tried |= 1;
  return read_backups(call, key, out);
}

/* True if a backup has the key at a version that the primary has reached, so the primary must have
 * lost it. A concurrent writer publishes at the backups first, but with a version above the
 * generation. */
static bool backup_has(dsm_call *call, const dsm_key *key, const dsm_read *primary) {
  const dsm_space *space = call->space;
  bool ok, certain;
  uint64_t gen = dsm_unseal(primary->gen_word,
                            dsm_space_locator(space, primary->node + 1, &primary->copy->gen), &ok);
  uint32_t copies = copies_of(space, key, space->replicas, &certain);
  for (uint32_t i = 1; i < copies; i++) {
    dsm_read backup = *primary;
    dsm_call own = dsm_call_make(call->space, 0);
    dsm_status status = lookup_with_retries(&own, key, i, &backup);
    if (status == DSM_OK && (!ok || backup.header.version <= gen)) return true;
  }
  return false;
}

/* With a single replica, only the slots on the probe path can confirm a miss. */
static bool way_is_odd(dsm_call *call, const dsm_key *key, const dsm_read *read) {
  bool certain;
  uint32_t copies = copies_of(call->space, key, call->space->replicas, &certain);
  if (copies > 1 || call->space->replicas == 1) return false;
  dsm_read again = *read;
  dsm_call own = dsm_call_make(call->space, 0);
  return dsm_read_lookup_at_node(&own, key, true, &again) == DSM_CORRUPT;
}

static dsm_status doubt_miss(dsm_call *call, const dsm_key *key, dsm_read *out) {
  uint32_t pending = dsm_load_acquire_u32(&dsm_space_lock(call->space, out->stripe)->pending);
  if (DSM_UNLIKELY(pending & DSM_PENDING_CORRUPTION) && !(out->tried & DSM_READ_REPAIRED)) {
    /* The next lock holder repairs the stripe. Wait for a repair that is already running. */
    bool certain, alone = copies_of(call->space, key, call->space->replicas, &certain) == 1;
    dsm_call own = dsm_call_make(call->space, alone ? TIMEOUT_MS : DSM_LOCK_SLICE_MS);
    out->tried |= DSM_READ_REPAIRED | 1; /* never trust a miss in a half-repaired table */
    if (dsm_stripe_repair(&own, out->stripe) == DSM_OK) return DSM_RETRY;
    return read_backups(call, key, out);
  }
  bool odd = backup_has(call, key, out) || way_is_odd(call, key, out);
  if (!dsm_read_valid(call->space, out)) return DSM_RETRY;
  if (DSM_UNLIKELY(odd)) return handle_corruption(call, key, out);
  return believed_absent(call, out);
}

dsm_status dsm_read_doubted(dsm_call *call, const dsm_key *key, dsm_status status, dsm_read *out) {
  if (status == DSM_NOT_FOUND) return doubt_miss(call, key, out);
  status = status == DSM_OK ? read_absent(call, out) : DSM_CORRUPT;
  if (status == DSM_NOT_FOUND && out->header.codec != DSM_CODEC_ABSENT)
    return lost(call, out, "the object was lost with its last replica");
  return status == DSM_CORRUPT ? handle_corruption(call, key, out) : status;
}

dsm_status dsm_read_elsewhere(dsm_call *call, const dsm_key *key, dsm_read *read) {
  uint32_t tried = read->tried | SEEN;
  dsm_route route;
  if (dsm_route_unseal(call->space, read->route_word, read->stripe, &route))
    for (uint32_t i = 0; i < route.count; i++)
      if (route.nodes[i] == read->node) tried |= 1u << i;
  if (!(tried & DSM_READ_REPAIRED)) {
    dsm_call own = dsm_call_make(call->space, 0);
    if (dsm_stripe_repair(&own, read->stripe) == DSM_OK) return DSM_RETRY;
  }
  read->tried = tried | DSM_READ_REPAIRED;
  return read_backups(call, key, read);
}
