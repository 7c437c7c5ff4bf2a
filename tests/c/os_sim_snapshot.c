/* The simulated kernel: snapshots of the whole world. They let a test try many endings of one
 * scenario without repeating its start. */
#include "os_sim_world.h"

#include <stdlib.h>
#include <string.h>

/* A copy of consecutive backed pages. Segments are sparse, so a snapshot lists only those. */
typedef struct saved_run {
  struct saved_run *next;
  uint64_t first, end;
  uint8_t bytes[];
} saved_run;

struct dsm_sim_snapshot {
  sim_world world;
  saved_run *runs[SIM_SEGMENTS_MAX]; /* in ascending order */
};

static sim_world *const world = &dsm__sim_world;

dsm_sim_snapshot *dsm_sim_snapshot_take(void) {
  dsm_sim_snapshot *snapshot = calloc(1, sizeof *snapshot);
  DSM_ASSERT(snapshot);
  snapshot->world = *world;
  for (unsigned i = 0; i < SIM_SEGMENTS_MAX; i++) {
    const sim_segment *segment = &world->segments[i];
    saved_run **link = &snapshot->runs[i];
    uint64_t first, end = 0;
    while (dsm__sim_next_run(segment, true, dsm__sim_pages(segment), &first, &end)) {
      saved_run *run = *link = malloc(sizeof *run + (end - first) * DSM_PAGE_BYTES);
      DSM_ASSERT(run);
      *run = (saved_run){.first = first, .end = end};
      memcpy(run->bytes, segment->base + first * DSM_PAGE_BYTES, (end - first) * DSM_PAGE_BYTES);
      link = &run->next;
    }
  }
  return snapshot;
}

/* Puts the pages from `end` to `limit` into one state, and changes only those that differ. */
static void set_backed(sim_segment *segment, uint64_t end, uint64_t limit, bool backed) {
  for (uint64_t first; dsm__sim_next_run(segment, !backed, limit, &first, &end);)
    dsm__sim_protect(segment, first, end - first, backed);
}

static void restore_pages(sim_segment *segment, const saved_run *run) {
  uint64_t done = 0;
  for (; run; done = run->end, run = run->next) {
    set_backed(segment, done, run->first, false);
    set_backed(segment, run->first, run->end, true);
    memcpy(segment->base + run->first * DSM_PAGE_BYTES, run->bytes,
           (run->end - run->first) * DSM_PAGE_BYTES);
  }
  set_backed(segment, done, dsm__sim_pages(segment), false);
}

void dsm_sim_snapshot_restore(const dsm_sim_snapshot *snapshot) {
  for (unsigned i = 0; i < SIM_SEGMENTS_MAX; i++) {
    sim_segment *segment = &world->segments[i];
    if (!segment->base) continue;
    restore_pages(segment, snapshot->runs[i]);
    sim_segment now = *segment;
    *segment = snapshot->world.segments[i];
    segment->base = now.base; /* a slot that was reserved since then stays reserved */
    segment->backed = now.backed;
    segment->bytes = now.bytes;
  }
  sim_world *to = world;
  const sim_world *from = &snapshot->world;
  memcpy(to->processes, from->processes, sizeof to->processes);
  memcpy(to->handles, from->handles, sizeof to->handles);
  to->running = from->running;
  to->now_ns = from->now_ns;
  to->random_state = from->random_state;
  to->available_bytes = from->available_bytes;
  to->backed_bytes = from->backed_bytes;
  to->back_calls = from->back_calls;
  to->refuse_at = from->refuse_at;
  to->calls = from->calls;
  to->fail_from = from->fail_from;
  to->fail_to = from->fail_to;
}

void dsm_sim_snapshot_free(dsm_sim_snapshot *snapshot) {
  if (!snapshot) return;
  for (unsigned i = 0; i < SIM_SEGMENTS_MAX; i++)
    for (saved_run *run = snapshot->runs[i], *next; run; run = next) {
      next = run->next;
      free(run);
    }
  free(snapshot);
}
