/* Finds objects that lost their slot, by searching the stripe's memory for valid checksums.
 *
 * A live object has a version, and a checksum that covers its key, whose hash is salted with the
 * cluster's seed. A freed object has no version. A valid object in one of the stripe's runs was
 * therefore put and not deleted. At most one such object exists per key, because a change that
 * finds a corrupt slot repairs the stripe first.
 *
 * The page map names the stripe's runs, but it may be corrupt too. If objects are still missing,
 * the runs are therefore identified by their own first bytes, which a release clears.
 */
#include <stdlib.h>

#include "../base/crash.h"
#include "../os/os_holes.h"
#include "../stripe/change.h"
#include "../stripe/stripe.h"
#include "../stripe/summary.h"
#include "repair_stripe.h"

typedef struct finds {
  dsm_verify *verify;
  unsigned node;
  struct {
    uint64_t page;
    dsm_run run;
  } * runs;
  uint64_t run_count, run_capacity;
  dsm_repair_orphan *orphans;
  uint64_t count, capacity;
  uint64_t present; /* the orphans that are not tombstones */
} finds;

static void visit(void *context, uint64_t page, const dsm_run *run) {
  finds *self = context;
  if (run->stripe != self->verify->stripe ||
      (run->kind != DSM_RUN_SLAB && run->kind != DSM_RUN_VALUE))
    return;
  self->runs = dsm_verify_grow(self->verify, self->runs, self->run_count, &self->run_capacity,
                               sizeof *self->runs);
  if (self->run_count == self->run_capacity) return;
  self->runs[self->run_count].page = page;
  self->runs[self->run_count++].run = *run;
}

bool dsm_repair_object(dsm_verify *verify, unsigned node, uint64_t offset, dsm_header *header,
                       dsm_key *key) {
  const dsm_space *space = verify->call->space;
  if (!dsm_object_live(space, node, offset, header) || header->key_kind == 0) return false;
  dsm_key stored = dsm_object_key(space, node, offset, header);
  uint64_t slot = dsm_slot_make(offset, &stored);
  return dsm_verify_object(verify, node, slot, header, key);
}

static void keep(finds *self, uint64_t offset, uint64_t extent_bytes) {
  dsm_verify *verify = self->verify;
  dsm_header header;
  dsm_key key;
  dsm_found found;
  if (!dsm_repair_object(verify, self->node, offset, &header, &key)) return;
  uint64_t bytes = header.value_offset + header.value_bytes;
  if (bytes > extent_bytes ||
      (dsm_table_find(verify->call, self->node, verify->stripe, &key, &found) == DSM_OK &&
       found.offset))
    return;
  self->orphans =
      dsm_verify_grow(verify, self->orphans, self->count, &self->capacity, sizeof *self->orphans);
  if (self->count == self->capacity) return;
  self->orphans[self->count++] =
      (dsm_repair_orphan){offset, bytes, header.version, key, header.flags & DSM_OBJECT_ALIGNED};
  self->present += header.codec != DSM_CODEC_ABSENT;
}

static void search_run(finds *self, uint64_t page, const dsm_run *run) {
  uint64_t start = page * DSM_ARENA_PAGE_BYTES, bytes = run->pages * DSM_ARENA_PAGE_BYTES;
  if (run->kind == DSM_RUN_VALUE) {
    keep(self, start, bytes);
    return;
  }
  for (uint64_t at = sizeof(dsm_slab_shm); at < bytes; at += DSM_ALLOC_UNIT_BYTES)
    keep(self, start + at, bytes - at);
}

/* The objects in the stripe's table at a node, without tombstones. */
static uint64_t count_present(dsm_verify *verify, unsigned node) {
  dsm_table table;
  uint64_t count = 0;
  if (dsm_table_read(verify->call, node, verify->stripe, &table) != DSM_OK) return 0;
  for (uint32_t i = 0; table.slots && i < table.capacity; i++) {
    dsm_header header;
    dsm_key key;
    uint64_t slot = dsm_load_relaxed_u64(&table.slots[i]);
    count += slot > DSM_SLOT_TOMBSTONE &&
             dsm_slot_object(verify->call, node, verify->stripe, slot, &header, &key) == DSM_OK &&
             header.codec != DSM_CODEC_ABSENT;
  }
  return count;
}

/* False if some replica has as many objects as the regions' summaries count. */
static bool lacks_objects(const finds *self) {
  dsm_verify *verify = self->verify;
  uint64_t expected = 0;
  for (uint32_t region = 0; region < verify->region_count; region++) {
    bool ok;
    expected +=
        dsm_summary_count(dsm_summary_read(verify->call->space, region, verify->stripe, &ok));
    if (!ok) return true;
  }
  for (uint32_t i = 0; i < verify->route.count; i++) {
    unsigned node = verify->route.nodes[i];
    if (count_present(verify, node) + (node == self->node ? self->present : 0) >= expected)
      return false;
  }
  return true;
}

/* Searches the slab or the large value of the stripe that starts at this page, if there is one. */
static void search_page(finds *self, uint64_t page) {
  dsm_call own = *self->verify->call;
  dsm_log log = dsm_stripe_log(&own, self->verify->stripe);
  uint64_t offset = page * DSM_ARENA_PAGE_BYTES;
  dsm_slab slab;
  dsm_header header;
  if (dsm_slab_read(&log, self->node, self->verify->stripe, page, &slab))
    search_run(self, page, &(dsm_run){.kind = DSM_RUN_SLAB, .pages = slab.pages});
  else if (dsm_object_live(own.space, self->node, offset, &header) &&
           header.flags & DSM_OBJECT_ALIGNED)
    keep(self, offset, own.space->layout.node_bytes - offset);
}

/* Searches every backed page that starts none of the listed runs, which are in ascending order. It
 * needs no arena lock, because the stripe's lock keeps the stripe's own runs fixed. */
static void search_unlisted_pages(finds *self) {
  const dsm_space *space = self->verify->call->space;
  uint64_t start, end = space->layout.data, next = 0;
  while (dsm_os_segment_next_data(&space->nodes[self->node], end, &start, &end)) {
    for (uint64_t page = start / DSM_ARENA_PAGE_BYTES; page < end / DSM_ARENA_PAGE_BYTES; page++) {
      while (next < self->run_count && self->runs[next].page < page) next++;
      if (next == self->run_count || self->runs[next].page != page) search_page(self, page);
    }
  }
}

uint64_t dsm_repair_orphans(dsm_verify *verify, unsigned node, dsm_repair_orphan **found) {
  finds self = {.verify = verify, .node = node};
  /* A corrupt arena counter or list must not hide the runs' contents. */
  if (dsm_arena_valid(verify->call, node, visit, &self) == DSM_CORRUPT &&
      dsm_arena_rebuild(verify->call, node) == DSM_OK) {
    self.run_count = 0;
    dsm_arena_valid(verify->call, node, visit, &self);
  }
  for (uint64_t i = 0; i < self.run_count; i++)
    search_run(&self, self.runs[i].page, &self.runs[i].run);
  if (lacks_objects(&self)) search_unlisted_pages(&self);
  free(self.runs);
  *found = self.orphans;
  return self.count;
}

bool dsm_repair_attach(dsm_verify *verify, unsigned node, const dsm_repair_orphan *orphan) {
  dsm_call *call = verify->call;
  dsm_stripe_copy_shm *copy = dsm_space_stripe_copy(call->space, node, verify->stripe);
  dsm_found found;
  bool moved;
  dsm_status status;
  unsigned attempt = 0;
  do status = dsm_table_reserve(call, node, verify->stripe, 1, &moved);
  while (dsm_repair_evicts(verify, status, attempt++));
  if (status != DSM_OK ||
      dsm_table_find(call, node, verify->stripe, &orphan->key, &found) != DSM_OK || found.offset ||
      !found.slot)
    return false;
  dsm_log log = dsm_stripe_log(call, verify->stripe);
  uint64_t gen = dsm_log_read_sealed(&log, node + 1, &copy->gen);
  dsm_log_once(&log, node + 1, found.slot, dsm_slot_make(orphan->offset, &orphan->key));
  dsm_log_once_sealed(&log, node + 1, &copy->used,
                      dsm_log_read_sealed(&log, node + 1, &copy->used) +
                          dsm_found_insertion(&found));
  dsm_log_once_sealed(&log, node + 1, &copy->gen,
                      (orphan->version > gen ? orphan->version : gen) + 1);
  if (dsm_log_commit(&log) != DSM_OK) return false;
  dsm_fetch_add_relaxed_u64(&dsm_space_repair_counts(call->space)->objects_attached, 1);
  DSM_CRASH_POINT("repair.attached");
  return true;
}
