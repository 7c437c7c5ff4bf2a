/* Reads the free memory of the machine and the limits and state of control groups.
 *
 * A limit may be set at any level of a version 1 or version 2 hierarchy (os_budget.h). The kernel's
 * usage includes memory that it reclaims on demand, which counts as free here:
 *
 *   active_file, inactive_file  page cache, also if dirty, and pages after MADV_FREE. Shared memory
 *                               and locked pages are on other lists
 *   slab_reclaimable            cached names and inodes. Version 1 does not report them
 *
 * Swap does not extend a hard limit, or caches would grow until their hits came from the disk.
 */
#define _GNU_SOURCE
#include "os_linux_memory.h"

#include "../base/sizes.h"
#include "os.h"
#include "os_budget.h"
#include "os_linux_file.h"

#include <fcntl.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/statvfs.h>
#include <unistd.h>

#define NO_LIMIT (1ull << 62) /* version 1 shows "unlimited" as a number above this */
#define TEXT_BYTES 4096
#define LEAST_MARGIN_SHARE 16u /* of a hard limit */
#define FULL_MARGIN_SHARE 4u
#define HIGH_MARGIN_SHARE 8u
/* The kernel's index of shared pages is listed as reclaimable slab, but stays as long as they do.
 * It takes less than this share of them. */
#define INDEX_SHARE 256u

typedef struct hierarchy {
  const char *marker; /* precedes the group's path in /proc/self/cgroup */
  const char *mount, *limit, *usage, *active_file, *inactive_file, *shared;
  bool is_unified; /* version 2 */
} hierarchy;

static const hierarchy HIERARCHIES[] = {
    {"\n0::", "/sys/fs/cgroup", "memory.max", "memory.current", "\nactive_file ",
     "\ninactive_file ", "\nshmem ", true},
    {":memory:", "/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes",
     "\ntotal_active_file ", "\ntotal_inactive_file ", "\ntotal_shmem ", false},
};

/* One reading of the budget. */
typedef struct reading {
  dsm_os_budget budget;
  uint64_t wanted;                /* as for dsm_os_linux_memory_available */
  bool is_complete;               /* otherwise only `available` is needed */
  uint64_t swap_total, swap_free; /* of the machine */
  const char *groups;             /* the text of /proc/self/cgroup */
} reading;

static _Thread_local bool is_margin_lent;

/* Reads the start of a file. A line feed is put first, so that every line follows one. */
static bool read_text(const char *path, char text[TEXT_BYTES]) {
  int descriptor = open(path, O_RDONLY | O_CLOEXEC);
  if (descriptor < 0) return false;
  ssize_t length = read(descriptor, text + 1, TEXT_BYTES - 2);
  close(descriptor);
  if (length <= 0) return false;
  text[0] = '\n';
  text[length + 1] = 0;
  return true;
}

static uint64_t number_after(const char *text, const char *label, uint64_t absent) {
  const char *at = strstr(text, label);
  if (!at) return absent;
  char *end;
  at += strlen(label);
  uint64_t number = strtoull(at, &end, 10);
  return end == at ? absent : number;
}

static bool read_group_file(const hierarchy *kind, const char *group, const char *name,
                            char text[TEXT_BYTES]) {
  char path[TEXT_BYTES + 64];
  snprintf(path, sizeof path, "%s%s/%s", kind->mount, group, name);
  return read_text(path, text);
}

/* Returns UINT64_MAX if the file is missing or sets no limit. */
static uint64_t read_number(const hierarchy *kind, const char *group, const char *name) {
  char text[TEXT_BYTES];
  if (!read_group_file(kind, group, name, text)) return UINT64_MAX;
  uint64_t number = number_after(text, "", NO_LIMIT);
  return number < NO_LIMIT ? number : UINT64_MAX;
}

/* In a container the path may not exist, and the container's own group is the root. */
static bool find_group(const hierarchy *kind, const char *groups, char group[TEXT_BYTES]) {
  const char *line = strstr(groups, kind->marker);
  if (!line) return false;
  line += strlen(kind->marker);
  size_t length = strcspn(line, "\n");
  snprintf(group, TEXT_BYTES, "%.*s", length > 1 ? (int)length : 0, line);
  return true;
}

static bool move_to_parent(char *group) {
  char *slash = strrchr(group, '/');
  if (slash) *slash = 0;
  return slash != NULL;
}

static uint64_t subtract(uint64_t from, uint64_t amount) {
  return from - dsm_min(from, amount);
}

static void lower(uint64_t *field, uint64_t value) {
  *field = dsm_min(*field, value);
}

/* Returns the bytes by which `shared` can grow. Saving and reading data take private memory, so the
 * margin equals the shared memory after that growth, within two shares of the limit. */
static uint64_t apply_hard_limit(dsm_os_budget *budget, uint64_t limit, uint64_t free,
                                 uint64_t shared) {
  uint64_t least = dsm_min(limit / LEAST_MARGIN_SHARE, DSM_MARGIN_BYTES_MAX);
  uint64_t full = dsm_min(limit / FULL_MARGIN_SHARE, DSM_MARGIN_BYTES_MAX);
  uint64_t margin = dsm_min(dsm_max(free / 2 + shared / 2, least), full);
  uint64_t available = subtract(free, is_margin_lent ? margin / 2 : margin);
  lower(&budget->free, free);
  lower(&budget->available, available);
  return available;
}

/* The bytes that the kernel can still swap out for the process's group of version 2. */
static uint64_t measure_swap_left(const reading *self, const hierarchy *kind) {
  char text[TEXT_BYTES], group[TEXT_BYTES];
  uint64_t left = self->swap_free;
  if (!left || !find_group(kind, self->groups, group) ||
      (read_text("/proc/sys/vm/swappiness", text) && !number_after(text, "", 1)))
    return 0;
  do {
    uint64_t limit = read_number(kind, group, "memory.swap.max");
    if (limit != UINT64_MAX)
      lower(&left, subtract(limit, read_number(kind, group, "memory.swap.current")));
  } while (move_to_parent(group));
  return left;
}

static void apply_high_limit(dsm_os_budget *budget, uint64_t high, uint64_t used, uint64_t swap) {
  uint64_t margin = dsm_min(high / HIGH_MARGIN_SHARE, DSM_MARGIN_BYTES_MAX);
  lower(&budget->high, high);
  if (!swap) lower(&budget->ceiling, high);
  lower(&budget->high_free, subtract(high + swap, used));
  lower(&budget->below_high, subtract(high + swap, used + margin));
  budget->excess = dsm_max(budget->excess, subtract(used + margin, high + swap));
}

/* Version 1 has a second hard limit, on memory and swap together. */
static uint64_t measure_unused_with_swap(const hierarchy *kind, const char *group) {
  uint64_t limit = read_number(kind, group, "memory.memsw.limit_in_bytes");
  if (limit == UINT64_MAX) return limit;
  return subtract(limit, read_number(kind, group, "memory.memsw.usage_in_bytes"));
}

static void read_group(reading *self, const hierarchy *kind, const char *group) {
  char text[TEXT_BYTES];
  dsm_os_budget *budget = &self->budget;
  uint64_t limit = read_number(kind, group, kind->limit), high = UINT64_MAX;
  if (self->is_complete && kind->is_unified) high = read_number(kind, group, "memory.high");
  if (dsm_min(limit, high) == UINT64_MAX) return;
  uint64_t used = read_number(kind, group, kind->usage), shared = used;
  if (used == UINT64_MAX) return;
  if (self->swap_total && !kind->is_unified)
    used = dsm_max(used, subtract(limit, measure_unused_with_swap(kind, group)));
  /* The kernel is slow to produce memory.stat, so it is read only when the answer needs it. */
  if (subtract(limit, used + DSM_MARGIN_BYTES_MAX) < self->wanted &&
      read_group_file(kind, group, "memory.stat", text)) {
    shared = number_after(text, kind->shared, shared);
    uint64_t slab = subtract(number_after(text, "\nslab_reclaimable ", 0), shared / INDEX_SHARE);
    used = subtract(used, slab + number_after(text, kind->active_file, 0) +
                              number_after(text, kind->inactive_file, 0));
  }
  lower(&budget->shared, shared);
  if (high < limit) apply_high_limit(budget, high, used, measure_swap_left(self, kind));
  if (limit == UINT64_MAX) return;
  lower(&budget->limit, limit);
  lower(&budget->ceiling, limit);
  lower(&budget->capacity, shared + apply_hard_limit(budget, limit, subtract(limit, used), shared));
}

static uint64_t machine_bytes(const char *text, const char *label, uint64_t absent) {
  uint64_t kib = number_after(text, label, NO_LIMIT);
  return kib == NO_LIMIT ? absent : kib * 1024;
}

static dsm_os_budget read_budget(uint64_t wanted, bool is_complete) {
  char text[TEXT_BYTES], group[TEXT_BYTES];
  reading self = {DSM_OS_BUDGET_UNLIMITED, wanted, is_complete, 0, 0, text};
  if (read_text("/proc/meminfo", text)) {
    self.budget.machine = machine_bytes(text, "MemTotal:", UINT64_MAX);
    self.swap_total = machine_bytes(text, "SwapTotal:", 0);
    self.swap_free = machine_bytes(text, "SwapFree:", 0);
    apply_hard_limit(&self.budget, self.budget.machine,
                     machine_bytes(text, "MemAvailable:", UINT64_MAX),
                     machine_bytes(text, "Shmem:", UINT64_MAX));
  }
  if (!read_text("/proc/self/cgroup", text)) return self.budget;
  for (size_t i = 0; i < sizeof HIERARCHIES / sizeof *HIERARCHIES; i++) {
    if (!find_group(&HIERARCHIES[i], text, group)) continue;
    do read_group(&self, &HIERARCHIES[i], group);
    while (move_to_parent(group));
  }
  return self.budget;
}

dsm_os_budget dsm_os_budget_read(void) {
  struct statvfs info;
  dsm_os_budget budget = read_budget(UINT64_MAX, true);
  if (statvfs(SHM_FOLDER, &info) == 0) budget.shm_free = (uint64_t)info.f_bavail * info.f_frsize;
  return budget;
}

void dsm_os_budget_lend_margin(bool is_lent) {
  is_margin_lent = is_lent;
}

uint64_t dsm_os_linux_memory_available(uint64_t wanted) {
  return read_budget(wanted, false).available;
}

uint64_t dsm_os_linux_memory_total(void) {
  char text[TEXT_BYTES];
  return read_text("/proc/meminfo", text) ? machine_bytes(text, "MemTotal:", UINT64_MAX)
                                          : UINT64_MAX;
}

uint64_t dsm_os_address_space_left(void) {
  struct rlimit limit;
  char text[TEXT_BYTES];
  if (getrlimit(RLIMIT_AS, &limit) < 0 || limit.rlim_cur == RLIM_INFINITY) return UINT64_MAX;
  uint64_t pages = read_text("/proc/self/statm", text) ? number_after(text, "\n", 0) : 0;
  uint64_t mapped = pages * (uint64_t)sysconf(_SC_PAGESIZE);
  return limit.rlim_cur > mapped ? limit.rlim_cur - mapped : 0;
}

/* Whether a file of the group that `groups` lists for this hierarchy contains `wanted`. */
static bool group_reports(const hierarchy *kind, const char *groups, const char *name,
                          const char *wanted) {
  char group[TEXT_BYTES], text[TEXT_BYTES];
  return find_group(kind, groups, group) && read_group_file(kind, group, name, text) &&
         strstr(text, wanted);
}

bool dsm_os_process_paused(const dsm_os_process *process) {
  static const hierarchy freezer = {.marker = ":freezer:", .mount = "/sys/fs/cgroup/freezer"};
  char state = dsm_os_process_state(process), path[32], groups[TEXT_BYTES];
  if (state != 'S' && state != 'D') return state == 'T' || state == 't';
  snprintf(path, sizeof path, "/proc/%u/cgroup", process->pid);
  return read_text(path, groups) &&
         (group_reports(&HIERARCHIES[0], groups, "cgroup.events", "\nfrozen 1") ||
          group_reports(&freezer, groups, "freezer.state", "\nFROZEN"));
}
