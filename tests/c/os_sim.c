/* The simulated kernel: segments, their names and their memory budget. */
#define _GNU_SOURCE
#include "../../csrc/base/sizes.h"
#include "../../csrc/os/os_budget.h"
#include "os_sim_world.h"

#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

sim_world dsm__sim_world;

static sim_world *const world = &dsm__sim_world;

void dsm_sim_start(uint64_t seed) {
  dsm_sim_stop();
  world->random_state = seed ^ 0x9E3779B97F4A7C15ull;
  world->now_ns = 1000000000u;
  world->available_bytes = UINT64_MAX;
  world->refuse_at = world->fail_from = UINT64_MAX;
  dsm_sim_process_run(dsm_sim_process_new());
}

void dsm_sim_stop(void) {
  for (unsigned i = 0; i < SIM_SEGMENTS_MAX; i++) {
    sim_segment *segment = &world->segments[i];
    if (!segment->base) continue;
    munmap(segment->base, segment->bytes);
    free(segment->backed);
  }
  memset(world, 0, sizeof *world);
}

bool dsm__sim_next_run(const sim_segment *segment, bool backed, uint64_t limit, uint64_t *first,
                       uint64_t *end) {
  const uint8_t *start = *end < limit ? memchr(segment->backed + *end, backed, limit - *end) : NULL;
  if (!start) return false;
  *first = (uint64_t)(start - segment->backed);
  const uint8_t *after = memchr(start, !backed, limit - *first);
  *end = after ? (uint64_t)(after - segment->backed) : limit;
  return true;
}

void dsm__sim_protect(sim_segment *segment, uint64_t page, uint64_t pages, bool backed) {
  uint8_t *start = segment->base + page * DSM_PAGE_BYTES;
  int result = mprotect(start, pages * DSM_PAGE_BYTES, backed ? PROT_READ | PROT_WRITE : PROT_NONE);
  DSM_ASSERT(result == 0);
  if (!backed) madvise(start, pages * DSM_PAGE_BYTES, MADV_DONTNEED);
  memset(segment->backed + page, backed, pages);
  if (backed && segment->high < page + pages) segment->high = page + pages;
}

bool dsm__sim_mapped(const sim_segment *segment) {
  for (unsigned i = 0; i < SIM_PROCESSES_MAX; i++)
    if (segment->mapped[i]) return true;
  return false;
}

static void unback(sim_segment *segment, uint64_t page, uint64_t pages) {
  uint64_t limit = page + pages;
  for (uint64_t from; dsm__sim_next_run(segment, true, limit, &from, &page);) {
    dsm__sim_protect(segment, from, page - from, false);
    world->backed_bytes -= (page - from) * DSM_PAGE_BYTES;
    if (world->available_bytes != UINT64_MAX)
      world->available_bytes += (page - from) * DSM_PAGE_BYTES;
  }
}

void dsm__sim_release(sim_segment *segment) {
  if (!segment->used || dsm__sim_named(segment) || dsm__sim_mapped(segment)) return;
  unback(segment, 0, dsm__sim_pages(segment));
  segment->used = segment->truncated = false;
  segment->former[0] = 0;
}

/* The index of this name among the segment's names, or -1. */
static int name_of(const sim_segment *segment, const char *name) {
  for (int i = 0; i < 2; i++)
    if (segment->used && strcmp(segment->names[i], name) == 0) return i;
  return -1;
}

static sim_segment *find(const char *name) {
  for (unsigned i = 0; i < SIM_SEGMENTS_MAX; i++)
    if (name_of(&world->segments[i], name) >= 0) return &world->segments[i];
  return NULL;
}

/* Finds an unused slot of that size. Its address range stays reserved. */
static sim_segment *slot_for(uint64_t bytes) {
  for (unsigned i = 0; i < SIM_SEGMENTS_MAX; i++) {
    sim_segment *segment = &world->segments[i];
    if (segment->used || (segment->base && segment->bytes != bytes)) continue;
    if (segment->base) return segment;
    void *base = mmap(NULL, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (base == MAP_FAILED) return NULL;
    segment->base = base;
    segment->bytes = bytes;
    segment->backed = calloc((bytes + DSM_PAGE_BYTES - 1) / DSM_PAGE_BYTES, 1);
    segment->high = 0;
    DSM_ASSERT(segment->backed);
    return segment;
  }
  return NULL;
}

static void map(sim_segment *segment, dsm_os_segment *out) {
  segment->mapped[world->running - 1]++;
  *out = (dsm_os_segment){
      .base = segment->base, .bytes = segment->bytes, .handle = (int)(segment - world->segments)};
}

dsm_status dsm_os_segment_create(const char *name, uint64_t bytes, uint64_t mark, bool exclusive,
                                 dsm_os_segment *out) {
  DSM_ASSERT(strlen(name) < SIM_NAME_BYTES && name[0]);
  if (dsm__sim_fails()) return DSM_OS;
  if (find(name)) return DSM_EXISTS;
  sim_segment *segment = slot_for(bytes);
  if (!segment) return DSM_OS;
  segment->used = true;
  map(segment, out);
  dsm_status status = mark ? dsm_os_segment_populate(out, 0, DSM_PAGE_BYTES) : DSM_OK;
  if (status != DSM_OK) {
    dsm_os_segment_close(out);
    return status;
  }
  if (mark) memcpy(out->base, &mark, sizeof mark);
  strcpy(segment->names[0], name);
  segment->file_locks[world->running - 1] = exclusive ? DSM_OS_EXCLUSIVE : DSM_OS_UNLOCKED;
  return DSM_OK;
}

static uint8_t strongest_lock_of_others(const sim_segment *segment) {
  uint8_t greatest = DSM_OS_UNLOCKED;
  for (unsigned i = 0; i < SIM_PROCESSES_MAX; i++)
    if (i != world->running - 1 && segment->file_locks[i] > greatest)
      greatest = segment->file_locks[i];
  return greatest;
}

bool dsm_os_file_lock(const dsm_os_segment *segment, uint32_t number, dsm_os_lock_mode mode) {
  sim_segment *slot = &world->segments[segment->handle];
  DSM_ASSERT(number == 0);
  if (mode != DSM_OS_UNLOCKED && (unsigned)mode + strongest_lock_of_others(slot) > DSM_OS_EXCLUSIVE)
    return false;
  slot->file_locks[world->running - 1] = (uint8_t)mode;
  return true;
}

bool dsm_os_file_locked(const dsm_os_segment *segment, uint32_t number) {
  if (number != 0) return false; /* a simulated process can take no other lock */
  return strongest_lock_of_others(&world->segments[segment->handle]) != DSM_OS_UNLOCKED;
}

bool dsm_os_file_lock_shared(const dsm_os_segment *segment, uint32_t number) {
  return number == 0 &&
         strongest_lock_of_others(&world->segments[segment->handle]) == DSM_OS_SHARED;
}

int dsm_os_segment_hand_over(const dsm_os_segment *segment, uint32_t number) {
  (void)segment;
  (void)number;
  return -1;
}

void dsm_os_segment_inherit(const dsm_os_segment *segment, int successor) {
  (void)segment;
  (void)successor;
}

dsm_status dsm_os_segment_open(const char *name, dsm_os_segment *out) {
  sim_segment *segment = find(name);
  if (dsm__sim_fails()) return DSM_OS;
  if (!segment) return DSM_NO_CLUSTER;
  if (segment->truncated || segment->bytes < DSM_PAGE_BYTES) return DSM_CORRUPT;
  map(segment, out);
  return DSM_OK;
}

void dsm_os_segment_close(dsm_os_segment *segment) {
  if (segment->base) {
    sim_segment *slot = &world->segments[segment->handle];
    DSM_ASSERT(slot->used && slot->mapped[world->running - 1] > 0);
    if (--slot->mapped[world->running - 1] == 0)
      slot->file_locks[world->running - 1] = DSM_OS_UNLOCKED;
    dsm__sim_release(slot);
  }
  *segment = (dsm_os_segment){.handle = -1};
}

dsm_status dsm_os_segment_unlink(const char *name) {
  sim_segment *segment = find(name);
  if (!segment) return DSM_OK;
  strcpy(segment->former, name);
  segment->names[name_of(segment, name)][0] = 0;
  dsm__sim_release(segment);
  return DSM_OK;
}

dsm_status dsm_os_segment_link(const dsm_os_segment *segment, const char *name) {
  sim_segment *slot = &world->segments[segment->handle];
  if (dsm__sim_fails()) return DSM_OS;
  if (!dsm__sim_named(slot)) return DSM_NO_CLUSTER;
  if (find(name)) return DSM_EXISTS;
  DSM_ASSERT(!slot->names[0][0] || !slot->names[1][0]);
  strcpy(slot->names[slot->names[0][0] ? 1 : 0], name);
  return DSM_OK;
}

dsm_status dsm_os_segment_borrow(const char *name, const dsm_os_process *process, uint32_t nth,
                                 dsm_os_segment *out) {
  if (dsm__sim_fails()) return DSM_OS;
  for (unsigned i = 0; i < SIM_SEGMENTS_MAX; i++) {
    sim_segment *segment = &world->segments[i];
    if (!segment->used || strcmp(segment->former, name) != 0 ||
        !segment->mapped[process->pid - 1] || nth-- > 0)
      continue;
    map(segment, out);
    return DSM_OK;
  }
  return DSM_NOT_FOUND;
}

dsm_status dsm_os_segment_regrow(const char *name, uint64_t bytes) {
  sim_segment *segment = find(name);
  if (dsm__sim_fails()) return DSM_OS;
  if (!segment) return DSM_NO_CLUSTER;
  if (!segment->truncated) return DSM_OK;
  DSM_ASSERT(segment->bytes == bytes);
  unback(segment, 0, dsm__sim_pages(segment));
  dsm_os_segment entire = {
      .base = segment->base, .bytes = bytes, .handle = (int)(segment - world->segments)};
  DSM_TRY(dsm_os_segment_populate(&entire, 0, bytes));
  segment->truncated = false;
  return DSM_OK;
}

dsm_status dsm_os_segment_size(const char *name, uint64_t *bytes) {
  const sim_segment *segment = find(name);
  if (dsm__sim_fails()) return DSM_OS;
  if (!segment) return DSM_NO_CLUSTER;
  *bytes = segment->truncated ? DSM_PAGE_BYTES / 2 : segment->bytes;
  return DSM_OK;
}

dsm_status dsm_os_segment_named(const char *name, const dsm_os_segment *segment) {
  const sim_segment *named = find(name);
  if (dsm__sim_fails()) return DSM_OS;
  return named && named - world->segments == segment->handle ? DSM_OK : DSM_NO_CLUSTER;
}

dsm_status dsm_os_segment_unlink_own(const char *name, const dsm_os_segment *segment) {
  dsm_status status = dsm_os_segment_named(name, segment);
  return status == DSM_OK ? dsm_os_segment_unlink(name) : status == DSM_OS ? status : DSM_OK;
}

dsm_status dsm_os_segment_populate(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes) {
  sim_segment *slot = &world->segments[segment->handle];
  if (offset > slot->bytes || bytes > slot->bytes - offset) return DSM_USAGE;
  if (world->back_calls++ >= world->refuse_at) return DSM_STORE_FULL;
  uint64_t first = dsm_round_down(offset, dsm_os_page_bytes()) / DSM_PAGE_BYTES, missing = 0;
  uint64_t end = dsm_min(dsm_round_up(offset + bytes, dsm_os_page_bytes()),
                         dsm_round_up(slot->bytes, DSM_PAGE_BYTES)) /
                 DSM_PAGE_BYTES;
  for (uint64_t page = first; page < end; page++) missing += !slot->backed[page];
  if (missing == 0) return DSM_OK;
  if (missing * DSM_PAGE_BYTES > world->available_bytes) return DSM_STORE_FULL;
  if (world->available_bytes != UINT64_MAX) world->available_bytes -= missing * DSM_PAGE_BYTES;
  world->backed_bytes += missing * DSM_PAGE_BYTES;
  dsm__sim_protect(slot, first, end - first, true);
  return DSM_OK;
}

void dsm_os_segment_discard(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes) {
  sim_segment *slot = &world->segments[segment->handle];
  uint64_t first = dsm_round_up(offset, dsm_os_page_bytes()) / DSM_PAGE_BYTES;
  uint64_t last = dsm_round_down(offset + bytes, dsm_os_page_bytes()) / DSM_PAGE_BYTES;
  if (first > last) first = last; /* within one page */
  for (uint64_t at = offset; at < offset + bytes;) {
    uint64_t page = at / DSM_PAGE_BYTES, end = (page + 1) * DSM_PAGE_BYTES;
    if (end > offset + bytes) end = offset + bytes;
    if ((page < first || page >= last) && slot->backed[page]) memset(slot->base + at, 0, end - at);
    at = end;
  }
  if (first < last) unback(slot, first, last - first);
}

bool dsm_os_segment_can_discard(const dsm_os_segment *segment) {
  (void)segment;
  return true;
}

void dsm_sim_page_bytes_set(uint64_t bytes) {
  world->page_bytes = bytes;
}

uint64_t dsm_os_page_bytes(void) {
  return world->page_bytes ? world->page_bytes : DSM_PAGE_BYTES;
}

uint64_t dsm_os_huge_page_bytes(void) {
  return 2u << 20;
}

/* The optimizations back nothing here, so code that relies on them faults. */
bool dsm_os_back_with_huge_pages(uint8_t *start, uint64_t bytes) {
  (void)start, (void)bytes;
  return false;
}

void dsm_os_prefault(uint8_t *start, uint64_t bytes) {
  (void)start, (void)bytes;
}

void dsm_os_advise_huge_pages(void *start, uint64_t bytes) {
  (void)start, (void)bytes;
}

dsm_status dsm_os_private_open(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes,
                               uint8_t **out) {
  *out = dsm__sim_fails() ? NULL : malloc(bytes);
  if (!*out) return DSM_OS;
  memcpy(*out, segment->base + offset, bytes);
  return DSM_OK;
}

void dsm_os_private_close(uint8_t *start, uint64_t bytes) {
  (void)bytes;
  free(start);
}

bool dsm_os_segment_truncated(const dsm_os_segment *segment) {
  return !dsm__sim_fails() && world->segments[segment->handle].truncated;
}

dsm_status dsm_os_segment_alone(const char *name, bool *alone) {
  const sim_segment *segment = find(name);
  *alone = false;
  if (dsm__sim_fails()) return DSM_OS;
  *alone = segment && !dsm__sim_mapped(segment);
  return segment ? DSM_OK : DSM_NO_CLUSTER;
}

dsm_status dsm_os_segment_sweep(const char *name, bool *removed) {
  bool alone;
  *removed = dsm_os_segment_alone(name, &alone) == DSM_OK && alone;
  return *removed ? dsm_os_segment_unlink(name) : DSM_OK;
}

uint64_t dsm_os_available_bytes(void) {
  return world->available_bytes;
}

dsm_os_budget dsm_os_budget_read(void) {
  dsm_os_budget budget = DSM_OS_BUDGET_UNLIMITED;
  budget.shm_free = world->available_bytes;
  return budget;
}

uint64_t dsm_os_capacity_bytes(void) {
  return 1ull << 30;
}

uint64_t dsm_os_address_space_left(void) {
  return UINT64_MAX;
}

/* All simulated processes and files belong to root, and stay that way. */
unsigned dsm_os_user(void) {
  return 0;
}

unsigned dsm_os_real_user(void) {
  return 0;
}

unsigned dsm_os_group(void) {
  return 0;
}

void dsm_os_user_switch(unsigned user, unsigned group) {
  (void)user, (void)group;
}

bool dsm_os_name_owner(const char *name, unsigned *user) {
  uint64_t bytes;
  *user = 0;
  return dsm_os_segment_size(name, &bytes) == DSM_OK;
}

bool dsm_os_segment_owner(const dsm_os_segment *segment, unsigned *user) {
  *user = 0;
  return segment->base != NULL;
}

void dsm_os_segment_chown(const dsm_os_segment *segment, unsigned user) {
  (void)segment, (void)user;
}

void dsm_os_segments_chown(const char *name, unsigned user) {
  (void)name, (void)user;
}

void dsm_sim_available_set(uint64_t bytes) {
  world->available_bytes = bytes;
}

void dsm_sim_fail_after(uint64_t calls, uint64_t count) {
  world->fail_from = calls == UINT64_MAX ? UINT64_MAX : world->calls + calls;
  world->fail_to = UINT64_MAX - world->fail_from > count ? world->fail_from + count : UINT64_MAX;
}

uint64_t dsm_sim_calls(void) {
  return world->calls;
}

void dsm_sim_refuse_after(uint64_t calls) {
  world->refuse_at = calls == UINT64_MAX ? UINT64_MAX : world->back_calls + calls;
}

uint64_t dsm_sim_back_calls(void) {
  return world->back_calls;
}

uint64_t dsm_sim_backed_bytes(void) {
  return world->backed_bytes;
}

unsigned dsm_sim_named_segments(void) {
  unsigned count = 0;
  for (unsigned i = 0; i < SIM_SEGMENTS_MAX; i++) count += dsm__sim_named(&world->segments[i]);
  return count;
}

void dsm_sim_truncate(const char *name) {
  sim_segment *segment = find(name);
  DSM_ASSERT(segment);
  segment->truncated = true;
}

bool dsm_sim_backed(const dsm_os_segment *segment, uint64_t offset) {
  return world->segments[segment->handle].backed[offset / DSM_PAGE_BYTES];
}
