/* Writes each stripe's slices, saved objects and marks. */
#include "scan.h"

#include <stdlib.h>

#include "../base/crash.h"
#include "../mem/pin.h"
#include "../mem/region_record.h"
#include "../stripe/losses.h"
#include "../stripe/stripe.h"
#include "scan_slice.h"
#include "../object/stripe_lock.h"

/* Records of at most this size are reread instead of listed (base_marks.h). */
#define REREAD_BYTES_PER_OBJECT 96u
#define REREAD_BYTES_PER_STRIPE 4096u

void dsm_checkpoint_scan_init(const dsm_space *space, dsm_checkpoint_scan *scan, uint64_t number,
                              const uint64_t *gens_before, uint64_t *gens) {
  *scan = (dsm_checkpoint_scan){.number = number,
                                .incremental = gens_before != NULL,
                                .gens_before = gens_before,
                                .gens = gens,
                                .large = {.pin = DSM_PIN_NONE}};
  dsm_call call = dsm_call_make((dsm_space *)(uintptr_t)space, 0);
  uint64_t regions;
  if (dsm_region_count(&call, &regions) != DSM_OK) regions = 0; /* reported when the scan starts */
  for (uint32_t i = 0; i < regions; i++) scan->hidden[i] = !dsm_snapshot_includes(space, i);
}

void dsm_checkpoint_scan_init_region(const dsm_space *space, dsm_checkpoint_scan *scan,
                                     uint64_t number, uint16_t region, const dsm_key *prefix,
                                     uint64_t *gens) {
  dsm_checkpoint_scan_init(space, scan, number, NULL, gens);
  scan->has_one_region = true;
  scan->region = region;
  scan->prefix = prefix;
}

void dsm_checkpoint_scan_drop(dsm_space *space, dsm_checkpoint_scan *scan) {
  if (scan->large.active && scan->large.pin != DSM_PIN_NONE)
    dsm_pin_release(space, scan->large.pin);
  scan->large.active = false;
  free(scan->marks);
  scan->marks = NULL;
}

/* Writes parts of the large value while the buffer has space. */
static void write_value(dsm_space *space, dsm_checkpoint_scan *scan, dsm_frames *frames) {
  dsm_scan_value *large = &scan->large;
  uint64_t head = sizeof(dsm_record) + dsm_padded(large->record.key_bytes);
  for (;;) {
    uint64_t left = large->record.value_bytes - large->done, part = DSM_FRAME_BYTES_MAX - head;
    if (part > left) part = left;
    uint8_t *payload = dsm_frame_payload(frames, head + part);
    if (!payload) return;
    dsm_scan_put_head(payload, &large->record, large->key);
    dsm_copy_out(payload + head, large->value + large->done, part);
    dsm_frame frame = {.kind = DSM_FRAME_VALUE,
                       .bytes = (uint32_t)(head + part),
                       .subject = scan->stripe,
                       .detail = {large->done}};
    dsm_frame_seal(frames, &frame);
    large->done += part;
    if (large->done == large->record.value_bytes) break;
  }
  scan->objects++;
  scan->value_bytes += large->record.value_bytes;
  if (large->pin != DSM_PIN_NONE) dsm_pin_release(space, large->pin);
  large->active = false;
  DSM_CRASH_POINT("scan.value");
}

/* Reads the stripe's snapshot state and its location. The stripe's lock is held. */
static dsm_status enter(dsm_call *call, dsm_checkpoint_scan *scan, const dsm_route *route) {
  dsm_preimage_stripe saved_stripe;
  if (scan->has_one_region && dsm_losses_count(call->space, scan->stripe))
    return dsm_fail(call, DSM_NO_REPLICAS, "some keys of the stripe were lost", route->nodes[0],
                    scan->stripe, 0, 0);
  DSM_TRY(dsm_preimage_stripe_read(call, scan->number, scan->stripe, &saved_stripe));
  for (uint32_t i = 0; i < route->count && !saved_stripe.noted; i++) {
    uint64_t gen;
    DSM_TRY(dsm_stripe_gen(call, route->nodes[i], scan->stripe, &gen));
    if (gen > saved_stripe.gen) saved_stripe.gen = gen;
  }
  scan->gen = scan->gens[scan->stripe] = saved_stripe.gen;
  scan->after = scan->incremental ? scan->gens_before[scan->stripe] : 0;
  scan->saved = saved_stripe.saved;
  return DSM_OK;
}

static uint64_t next_offset(const dsm_frames *frames) {
  return frames->written + frames->used;
}

static void begin_stripe(dsm_checkpoint_scan *scan, const dsm_frames *frames) {
  scan->extent_start = next_offset(frames);
  scan->within = true;
  scan->scanned = false;
  scan->slot = 0;
  scan->table_word = 0;
  scan->mark_count = scan->marks_done = scan->mark_kind = 0;
}

/* Scans one slice under the lock. Sets *same if the stripe is unchanged and needs no output. */
static dsm_status hold(dsm_call *call, dsm_checkpoint_scan *scan, dsm_slice *part, bool *same) {
  dsm_route route;
  DSM_TRY(dsm_scan_reserve_marks(call, scan));
  DSM_TRY(dsm_stripe_take(call, scan->stripe, &route));
  dsm_status status = enter(call, scan, &route);
  *same = scan->incremental && scan->gen == scan->after;
  if (status == DSM_OK && !*same) status = dsm_slice_fill(call, scan, &route, part);
  if (status == DSM_OK && (*same || scan->scanned)) {
    scan->scanned = true;
    dsm_preimage_stripe_done(call, scan->number, scan->stripe);
  }
  dsm_stripe_drop(call, scan->stripe, &route);
  return status;
}

/* Fills one frame with slices, relocking for each. The frame is sealed after the unlock. It is
 * sealed even if a later slice times out, because the scan has already passed its objects. */
static dsm_status slices(dsm_call *call, dsm_checkpoint_scan *scan, dsm_frames *frames) {
  dsm_slice part;
  bool same = false;
  if (!scan->within) begin_stripe(scan, frames);
  DSM_TRY(dsm_slice_open(frames, &part));
  dsm_status status = DSM_OK;
  while (status == DSM_OK && !scan->scanned && !scan->large.active &&
         part.used <= DSM_CHECKPOINT_SCAN_BYTES)
    status = hold(call, scan, &part, &same);
  if (same) scan->saved = 0;
  dsm_slice_seal(frames, scan, &part);
  DSM_CRASH_POINT("scan.slice");
  return status;
}

/* Writes the pre-images. They no longer change, so no lock is needed. */
static dsm_status write_saved(dsm_call *call, dsm_checkpoint_scan *scan, dsm_frames *frames) {
  dsm_slice part;
  DSM_TRY(dsm_scan_reserve_marks(call, scan));
  DSM_TRY(dsm_slice_open(frames, &part));
  dsm_status status = dsm_slice_preimage(call, scan, &part);
  if (status == DSM_OK) dsm_slice_seal(frames, scan, &part);
  DSM_CRASH_POINT("scan.saved");
  return status;
}

/* Decides whether the stripe's extent names its new objects by their records or by a list. */
static void choose_extent(dsm_checkpoint_scan *scan, const dsm_frames *frames) {
  uint64_t added = 0, bytes = next_offset(frames) - scan->extent_start;
  for (uint64_t i = 0; i < scan->mark_count; i++) added += scan->marks[i].version > scan->after;
  scan->mark_kind = DSM_FRAME_SUMMARY;
  if (!scan->index || bytes <= added * REREAD_BYTES_PER_OBJECT + REREAD_BYTES_PER_STRIPE) return;
  scan->extent_start = next_offset(frames);
  scan->added_left = scan->mark_count;
}

/* Writes one frame of the list of added objects. The caller has checked the buffer's space. */
static void write_added(dsm_checkpoint_scan *scan, dsm_frames *frames) {
  uint8_t *payload = dsm_frame_payload(frames, DSM_FRAME_BYTES_MAX);
  dsm_frame frame = {.kind = DSM_FRAME_SUMMARY, .subject = DSM_SUMMARY_ADDED};
  while (scan->added_left && frame.bytes < DSM_FRAME_BYTES_MAX) {
    const dsm_mark *mark = &scan->marks[--scan->added_left];
    if (mark->version <= scan->after) continue;
    memcpy(payload + frame.bytes, mark, sizeof *mark);
    frame.bytes += sizeof *mark;
  }
  if (frame.bytes) dsm_frame_seal(frames, &frame);
}

/* After a failure, the file lists all live objects of the stripe. */
static void read_history(const dsm_space *space, dsm_checkpoint_scan *scan, dsm_history *history) {
  dsm_mark_list added = {0}, gone = {0};
  if (dsm_base_read_marks(space, &scan->base, scan->stripe, &added, &gone))
    dsm_history_restart(history, &added, &gone, scan->counts[scan->stripe], scan->after);
  free(added.marks);
  free(gone.marks);
}

static dsm_status choose_marks(dsm_call *call, dsm_checkpoint_scan *scan) {
  scan->mark_kind = DSM_FRAME_LIVE;
  if (!scan->histories) return DSM_OK;
  dsm_history *history = &scan->histories[scan->stripe];
  if (scan->base.count && !dsm_history_covers(history, scan->after))
    read_history(call->space, scan, history);
  if (!dsm_history_update(history, scan->marks, scan->mark_count, scan->gen, scan->after))
    return dsm_fail(call, DSM_OS, "no memory for the checkpoint's list of keys", -1, scan->stripe,
                    scan->mark_count, 0);
  scan->counts[scan->stripe] = history->live_count;
  if (dsm_history_list_gone(history, scan->after, scan->marks, &scan->mark_count))
    scan->mark_kind = DSM_FRAME_GONE;
  return DSM_OK;
}

/* The marks of the stripe's objects; true when all are written. */
static bool write_marks(dsm_checkpoint_scan *scan, dsm_frames *frames) {
  if (scan->mark_kind == DSM_FRAME_GONE && scan->mark_count == 0) return true;
  for (;;) {
    uint64_t count = scan->mark_count - scan->marks_done;
    if (count > DSM_FRAME_BYTES_MAX / sizeof(dsm_mark))
      count = DSM_FRAME_BYTES_MAX / sizeof(dsm_mark);
    uint8_t *payload = dsm_frame_payload(frames, count * sizeof(dsm_mark));
    if (!payload) return false;
    memcpy(payload, scan->marks + scan->marks_done, count * sizeof(dsm_mark));
    scan->marks_done += count;
    dsm_frame frame = {.kind = scan->mark_kind,
                       .bytes = (uint32_t)(count * sizeof(dsm_mark)),
                       .subject = scan->stripe,
                       .detail = {scan->marks_done == scan->mark_count}};
    dsm_frame_seal(frames, &frame);
    if (scan->marks_done == scan->mark_count) return true;
  }
}

/* The next step of the stripe: a large value, a slice, saved objects, marks. */
static dsm_status step(dsm_call *call, dsm_checkpoint_scan *scan, dsm_frames *frames) {
  if (scan->large.active) {
    if (scan->large.done == 0) DSM_TRY(dsm_slice_value_verify(call, scan));
    write_value(call->space, scan, frames);
    return DSM_OK;
  }
  if (!scan->within || !scan->scanned) return slices(call, scan, frames);
  if (scan->saved) return write_saved(call, scan, frames);
  bool same = scan->incremental && scan->gen == scan->after;
  if (!same && !scan->mark_kind) choose_extent(scan, frames);
  if (scan->added_left) {
    write_added(scan, frames);
    return DSM_OK;
  }
  if (scan->mark_kind == DSM_FRAME_SUMMARY) DSM_TRY(choose_marks(call, scan));
  if (scan->incremental && !same && !write_marks(scan, frames)) return DSM_OK;
  if (scan->index && next_offset(frames) > scan->extent_start)
    scan->index[scan->index_count++] =
        (dsm_file_extent){scan->stripe, scan->extent_start, next_offset(frames)};
  scan->stripes += !same;
  scan->within = false;
  scan->stripe++;
  return DSM_OK;
}

dsm_status dsm_checkpoint_scan_fill(dsm_call *call, dsm_checkpoint_scan *scan, dsm_frames *frames,
                                    bool *done) {
  *done = false;
  while (scan->stripe < call->space->stripe_count) {
    if (frames->capacity - frames->used < DSM_CHECKPOINT_SCAN_BUFFER_MIN) return DSM_OK;
    DSM_TRY(step(call, scan, frames));
  }
  *done = true;
  return DSM_OK;
}
