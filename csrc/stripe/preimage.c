/* Saves the stripe's generation and the replaced object for a snapshot. */
#include "preimage.h"

#include "../base/crash.h"
#include "../mem/region_record.h"
#include "../mem/backing.h"
#include "../mem/saving.h"

#define LINE_MASK ((uint64_t)DSM_LINE_BYTES - 1)
#define OWNER_CHECK_CHANGES 512u /* one of so many changes checks that the checkpointer lives */
#define REGION_AHEAD_BYTES (128u << 10) /* most snapshots of one region save very little */

/* The hidden regions of large queue items, by replication factor, and of detached tasks. */
static const char work_regions[][20] = {
    "queues",     "queues.1",         "queues.2",          "queues.3",       "queues.4",
    "queues.5",   "detached states",  "detached receipts", "detached calls", "detached programs",
    "call parts", "call part counts", "call part holders"};
_Static_assert(DSM_REPLICAS_MAX == 5, "each replication factor of a queue has its region");

static uint32_t read_scope(const dsm_space *space) {
  dsm_fence_acquire(); /* the scope was stored before the snapshot word, which a writer has read */
  return dsm_load_relaxed_u32(&dsm_space_saving(space)->everything);
}

bool dsm_snapshot_includes(const dsm_space *space, uint32_t region) {
  uint32_t scope = read_scope(space);
  if (scope >= DSM_SCOPE_ONE_REGION) return region == scope - DSM_SCOPE_ONE_REGION;
  if (dsm_region_is_saved(space, region)) return true;
  if (scope != DSM_SCOPE_EVERYTHING) return false;
  for (size_t i = 0; i < sizeof work_regions / sizeof *work_regions; i++)
    if (dsm_region_is_hidden_as(space, region, work_regions[i])) return true;
  return false;
}

static void invalidate(const dsm_space *space, uint64_t number) {
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &dsm_space_snapshot(space)->invalid, number);
}

/* Allocates space for a saved object. Returns its offset in the area, or 0 if there is no space. */
static uint64_t take(dsm_call *call, uint64_t bytes) {
  const dsm_space *space = call->space;
  dsm_snapshot_shm *snapshot = dsm_space_snapshot(space);
  uint64_t capacity = space->layout.saved_bytes, rounded = (bytes + LINE_MASK) & ~LINE_MASK;
  if (dsm_load_relaxed_u64(&snapshot->saved_bytes) + rounded + DSM_LINE_BYTES > capacity) return 0;
  /* The first line stays empty, so that offset 0 means none. */
  uint64_t offset = dsm_fetch_add_relaxed_u64(&snapshot->saved_bytes, rounded) + DSM_LINE_BYTES;
  uint64_t end = offset + rounded;
  if (end > capacity || end < offset) return 0;
  for (uint64_t backed = dsm_load_acquire_u64(&snapshot->backed_bytes); end > backed;) {
    dsm_preimage_reserve(call);
    uint64_t now = dsm_load_acquire_u64(&snapshot->backed_bytes);
    if (now <= backed) return 0;
    backed = now;
  }
  return offset;
}

/* Keeps the run of a large value from being reused while the checkpoint runs. */
static bool pin(const dsm_space *space, unsigned node, uint64_t offset) {
  dsm_snapshot_shm *snapshot = dsm_space_snapshot(space);
  if (dsm_load_relaxed_u64(&snapshot->pin_count) >= DSM_SNAPSHOT_PINS_MAX) return false;
  uint64_t index = dsm_fetch_add_relaxed_u64(&snapshot->pin_count, 1);
  if (index >= DSM_SNAPSHOT_PINS_MAX) return false;
  dsm_store_seq_cst_u64(&dsm_space_snapshot_pins(space)[index],
                        (uint64_t)(node + 1) << 32 | offset / DSM_ARENA_PAGE_BYTES);
  dsm_fence_seq_cst();
  DSM_CRASH_POINT("snapshot.pinned");
  return true;
}

/* The first replica whose bytes match their checksum, or -1. */
static int sound_copy(const dsm_space *space, const dsm_replaced *replaced) {
  for (uint32_t i = 0; i < replaced->count; i++) {
    const dsm_header *header = &replaced->found[i].header;
    if (!replaced->found[i].offset) continue;
    const uint8_t *object =
        (const uint8_t *)dsm_object_at(space, replaced->nodes[i], replaced->found[i].offset);
    const uint8_t *value = object + header->value_offset;
    if (!dsm_object_sound(header, replaced->key_hash, value)) continue;
    if (!(header->flags & DSM_OBJECT_LAZY) || header->value_bytes > DSM_PREIMAGE_COPY_BYTES_MAX)
      return (int)i;
    uint64_t checksum =
        dsm_load_relaxed_u64(dsm_object_value_hash((dsm_object_shm *)(uintptr_t)object));
    if (checksum == 0 || checksum == dsm_value_hash(value, header->value_bytes)) return (int)i;
  }
  return -1;
}

static bool save(dsm_call *call, const dsm_replaced *replaced, uint32_t replica, uint64_t next,
                 uint64_t *offset) {
  const dsm_space *space = call->space;
  const dsm_header *header = &replaced->found[replica].header;
  unsigned node = replaced->nodes[replica];
  uint64_t place = replaced->found[replica].offset;
  const uint8_t *object = (const uint8_t *)dsm_object_at(space, node, place);
  bool pinned = header->flags & DSM_OBJECT_ALIGNED &&
                header->value_bytes > DSM_PREIMAGE_COPY_BYTES_MAX && pin(space, node, place);
  uint64_t value_bytes = pinned ? 0 : header->value_bytes;
  *offset = take(call, sizeof(dsm_preimage_shm) + header->key_bytes + value_bytes);
  if (*offset == 0) return false;
  dsm_preimage_shm *saved =
      (dsm_preimage_shm *)(void *)(space->control.base + space->layout.saved + *offset);
  *saved = (dsm_preimage_shm){.next = next,
                              .stripe = replaced->stripe,
                              .pinned = pinned ? (uint64_t)(node + 1) << 56 | place : 0,
                              .version = header->version,
                              .shape = header->shape,
                              .binding = header->binding,
                              .bytes = header->key_bytes + value_bytes};
  uint8_t *bytes = (uint8_t *)(saved + 1);
  dsm_copy_out(bytes, object + header->key_offset, header->key_bytes);
  dsm_copy_out(bytes + header->key_bytes, object + header->value_offset, value_bytes);
  saved->check = dsm_hash64((const uint8_t *)saved + 8, sizeof *saved - 8 + saved->bytes, *offset);
  DSM_CRASH_POINT("snapshot.saved");
  return true;
}

void dsm_preimage_release_runs(const dsm_space *space) {
  dsm_fence_seq_cst();
  for (uint32_t node = 0; node < space->node_count; node++)
    if (dsm_space_present(space, node))
      dsm_store_release_u32(&dsm_space_node(space, node)->arena.limbo_hint, 1);
}

/* Closes the snapshot `word` if its process is dead. The check takes a system call, so only a few
 * changes make it, and those that would retain a large value. */
static bool close_if_abandoned(const dsm_space *space, uint64_t word,
                               const dsm_replaced *replaced) {
  const dsm_found *first = &replaced->found[0];
  bool is_large = first->offset && first->header.value_bytes > DSM_PREIMAGE_COPY_BYTES_MAX;
  if (!is_large && (replaced->gen + replaced->stripe + 1) % OWNER_CHECK_CHANGES) return false;
  dsm_fence_acquire(); /* the owner was stored before the snapshot word */
  uint32_t participant = (uint32_t)dsm_load_relaxed_u64(&dsm_space_snapshot(space)->owner) - 1;
  dsm_os_process process;
  if (participant >= DSM_PARTICIPANTS_MAX || dsm_space_living(space, participant, &process) ||
      !dsm_cas_acq_rel_u64(&dsm_space_control(space)->snapshot, &word, 0))
    return false;
  DSM_CRASH_POINT("snapshot.abandoned");
  dsm_preimage_release_runs(space);
  return true;
}

void dsm_preimage_save(dsm_call *call, uint64_t word, const dsm_replaced *replaced) {
  const dsm_space *space = call->space;
  dsm_snapshot_stripe_shm *record = dsm_space_snapshot_stripe(space, replaced->stripe);
  bool ok;
  uint64_t number = dsm_unseal(
      word, dsm_space_locator(space, DSM_CONTROL_SEGMENT, &dsm_space_control(space)->snapshot),
      &ok);
  if (!ok) return; /* a corrupt word means no checkpoint; the checkpointer detects it */
  if (close_if_abandoned(space, word, replaced)) return;
  uint64_t state = dsm_snapshot_word_read(space, &record->state, &ok);
  if (ok && state == (number << 1 | 1)) return;
  if (ok && state != number << 1) {
    dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &record->saved, 0);
    dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &record->gen, replaced->gen);
    DSM_CRASH_POINT("snapshot.noting");
    dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &record->state, number << 1);
    DSM_CRASH_POINT("snapshot.noted");
  }
  dsm_preimage_stripe saved_stripe;
  dsm_call quiet = *call;
  bool any = false;
  for (uint32_t i = 0; i < replaced->count; i++) any |= replaced->found[i].offset != 0;
  if (dsm_preimage_stripe_read(&quiet, number, replaced->stripe, &saved_stripe) != DSM_OK) {
    invalidate(space, number);
    return;
  }
  const dsm_found *first = &replaced->found[0];
  if (!any || !dsm_snapshot_includes(space, replaced->region) ||
      (first->offset && first->header.version > saved_stripe.gen))
    return;
  int replica = sound_copy(space, replaced);
  uint64_t offset;
  if (replica < 0 || !save(&quiet, replaced, (uint32_t)replica, saved_stripe.saved, &offset))
    invalidate(space, number);
  else
    dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &record->saved, offset);
  DSM_CRASH_POINT("snapshot.kept");
}

dsm_status dsm_preimage_read(dsm_call *call, uint64_t offset, uint32_t stripe,
                             const dsm_preimage_shm **out) {
  const dsm_space *space = call->space;
  uint64_t capacity = space->layout.saved_bytes;
  const dsm_preimage_shm *saved =
      (const dsm_preimage_shm *)(const void *)(space->control.base + space->layout.saved + offset);
  uint64_t backed = dsm_load_acquire_u64(&dsm_space_snapshot(space)->backed_bytes);
  if (backed < capacity) capacity = backed;
  bool good = offset % DSM_LINE_BYTES == 0 && offset < capacity &&
              capacity - offset >= sizeof *saved &&
              saved->bytes <= capacity - offset - sizeof *saved && saved->stripe == stripe &&
              saved->next != offset &&
              saved->check ==
                  dsm_hash64((const uint8_t *)saved + 8, sizeof *saved - 8 + saved->bytes, offset);
  *out = saved;
  return good ? DSM_OK
              : dsm_fail(call, DSM_CORRUPT, "an object saved for the checkpoint is corrupt", -1,
                         stripe, offset, capacity);
}

void dsm_preimage_reserve(dsm_call *call) {
  const dsm_space *space = call->space;
  dsm_snapshot_shm *snapshot = dsm_space_snapshot(space);
  uint64_t used = dsm_load_relaxed_u64(&snapshot->saved_bytes);
  uint64_t backed = dsm_load_acquire_u64(&snapshot->backed_bytes);
  uint64_t ahead = read_scope(space) >= DSM_SCOPE_ONE_REGION && used < DSM_PREIMAGE_AHEAD_BYTES
                       ? REGION_AHEAD_BYTES
                       : DSM_PREIMAGE_AHEAD_BYTES;
  uint64_t wanted = (used / ahead + 2) * ahead;
  if (wanted > space->layout.saved_bytes) wanted = space->layout.saved_bytes;
  if (backed >= wanted || used + ahead / 2 <= backed) return;
  if (dsm_backing_acquire(call, &space->control, space->layout.saved + backed, wanted - backed) !=
      DSM_OK)
    return;
  while (backed < wanted && !dsm_cas_acq_rel_u64(&snapshot->backed_bytes, &backed, wanted))
    continue;
}

dsm_status dsm_preimage_stripe_read(dsm_call *call, uint64_t number, uint32_t stripe,
                                    dsm_preimage_stripe *out) {
  const dsm_space *space = call->space;
  const dsm_snapshot_stripe_shm *record = dsm_space_snapshot_stripe(space, stripe);
  bool ok_state, ok_gen, ok_saved;
  uint64_t state = dsm_snapshot_word_read(space, &record->state, &ok_state);
  *out = (dsm_preimage_stripe){.noted = state >> 1 == number};
  if (!ok_state)
    return dsm_fail(call, DSM_CORRUPT, "the stripe's checkpoint state is corrupt", -1, stripe,
                    state, 0);
  if (!out->noted) return DSM_OK;
  out->gen = dsm_snapshot_word_read(space, &record->gen, &ok_gen);
  out->saved = dsm_snapshot_word_read(space, &record->saved, &ok_saved);
  if (ok_gen && ok_saved) return DSM_OK;
  return dsm_fail(call, DSM_CORRUPT, "the stripe's checkpoint state is corrupt", -1, stripe,
                  out->gen, out->saved);
}

void dsm_preimage_stripe_done(dsm_call *call, uint64_t number, uint32_t stripe) {
  dsm_sealed_store(call->space, DSM_CONTROL_SEGMENT,
                   &dsm_space_snapshot_stripe(call->space, stripe)->state, number << 1 | 1);
  DSM_CRASH_POINT("snapshot.walked");
}
