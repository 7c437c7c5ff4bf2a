/* Mappings and their page sizes on Linux.
 *
 * Most systems disable transparent huge pages for shared memory. MADV_COLLAPSE (Linux 6.1) ignores
 * that setting and needs no privilege. It requires one present page in each huge page, and a
 * mapping whose address and file offset agree modulo the huge page size.
 */
#define _GNU_SOURCE
#include <sched.h>
#include <sys/mman.h>
#include <unistd.h>

#include "../base/sizes.h"
#include "os.h"
#include "os_linux_file.h"
#include "os_linux_thread.h"

#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23
#endif
#ifndef MADV_COLLAPSE
#define MADV_COLLAPSE 25
#endif

#define PREFAULT_BYTES (2 * DSM_MIB) /* per call, which blocks the mmap calls of other threads */
#define THREADS_MAX 4u
#define THREAD_BYTES_MIN (32 * DSM_MIB) /* several milliseconds of work */
#define PIECE_BYTES (8 * DSM_MIB)
#define STACK_BYTES (DSM_MIB / 4) /* glibc retains stacks, and they count toward RLIMIT_DATA */

uint64_t dsm_os_page_bytes(void) {
  return (uint64_t)sysconf(_SC_PAGESIZE);
}

/* A huge page replaces one page table, which is a page of 8-byte entries. */
uint64_t dsm_os_huge_page_bytes(void) {
  return dsm_os_page_bytes() / 8 * dsm_os_page_bytes();
}

uint8_t *dsm_os_map(int descriptor, uint64_t offset, uint64_t bytes, bool shared) {
  int flags = (shared ? MAP_SHARED : MAP_PRIVATE) | MAP_NORESERVE, access = PROT_READ | PROT_WRITE;
  uint64_t huge = dsm_os_huge_page_bytes();
  uint8_t *area = MAP_FAILED;
  bytes = dsm_round_up(bytes, dsm_os_page_bytes());
  if (bytes >= huge)
    area = mmap(NULL, bytes + huge, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (area == MAP_FAILED) {
    area = mmap(NULL, bytes, access, flags, descriptor, (off_t)offset);
    if (area == MAP_FAILED) dsm_os_fail("mmap");
    return area == MAP_FAILED ? NULL : area;
  }
  uint64_t gap = (offset - (uintptr_t)area) & (huge - 1);
  if (mmap(area + gap, bytes, access, flags | MAP_FIXED, descriptor, (off_t)offset) == MAP_FAILED) {
    dsm_os_fail("mmap");
    munmap(area, bytes + huge);
    return NULL;
  }
  if (gap) munmap(area, gap);
  munmap(area + gap + bytes, huge - gap);
  return area + gap;
}

void dsm_os_unmap(uint8_t *start, uint64_t bytes) {
  munmap(start, bytes);
}

dsm_status dsm_os_private_open(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes,
                               uint8_t **out) {
  struct stat info;
  if (!ours(segment, &info)) return DSM_OS;
  uint64_t before = offset % dsm_os_page_bytes();
  uint8_t *start = dsm_os_map(segment->handle, offset - before, before + bytes, false);
  if (!start) return DSM_OS;
  *out = start + before;
  return DSM_OK;
}

void dsm_os_private_close(uint8_t *start, uint64_t bytes) {
  uint64_t before = (uintptr_t)start % dsm_os_page_bytes();
  munmap(start - before, before + bytes);
}

/* A range whose pieces several threads take in turn, until one is refused. */
typedef struct range_job {
  bool (*back)(uint64_t at, uint64_t bytes);
  uint64_t end, step;
  dsm_atomic_u64 next;
  dsm_atomic_u32 refused;
} range_job;

static void back_pieces(void *argument) {
  range_job *job = argument;
  uint64_t piece = dsm_max(job->step, PIECE_BYTES), at;
  while ((at = dsm_fetch_add_relaxed_u64(&job->next, piece)) < job->end)
    for (uint64_t end = dsm_min(at + piece, job->end); at < end; at += job->step) {
      if (dsm_load_relaxed_u32(&job->refused)) return;
      if (!job->back(at, dsm_min(end - at, job->step))) dsm_store_relaxed_u32(&job->refused, 1);
    }
}

static uint64_t count_threads(uint64_t bytes) {
  cpu_set_t allowed;
  uint64_t useful = dsm_min(bytes / THREAD_BYTES_MIN, THREADS_MAX);
  if (useful < 2 || sched_getaffinity(0, sizeof allowed, &allowed) < 0) return 1;
  return dsm_min(useful, (uint64_t)CPU_COUNT(&allowed));
}

/* The kernel clears a new page on the CPU that asks for it, which takes longer than the copy that
 * follows. A long range is therefore shared among threads. They have ended when this returns. */
static bool back_range(bool (*back)(uint64_t, uint64_t), uint64_t start, uint64_t end,
                       uint64_t step) {
  if (start >= end) return true;
  range_job job = {.back = back, .end = end, .step = step, .next = start};
  dsm_os_thread *others[THREADS_MAX - 1];
  uint64_t wanted = count_threads(end - start) - 1, started = 0;
  while (started < wanted &&
         dsm_os_thread_start_sized(back_pieces, &job, STACK_BYTES, &others[started]) == DSM_OK)
    started++;
  back_pieces(&job);
  while (started) dsm_os_thread_join(others[--started]);
  return !dsm_load_relaxed_u32(&job.refused);
}

static bool populate(uint64_t at, uint64_t bytes) {
  return madvise((void *)at, bytes, MADV_POPULATE_WRITE) == 0;
}

/* EAGAIN concerns only this huge page, of which another thread is using a part. */
static bool collapse(uint64_t at, uint64_t bytes) {
  return populate(at, 1) && (madvise((void *)at, bytes, MADV_COLLAPSE) == 0 || errno == EAGAIN);
}

bool dsm_os_back_with_huge_pages(uint8_t *start, uint64_t bytes) {
  uint64_t huge = dsm_os_huge_page_bytes(), at = (uintptr_t)start;
  return back_range(collapse, dsm_round_up(at, huge), dsm_round_down(at + bytes, huge), huge);
}

void dsm_os_prefault(uint8_t *start, uint64_t bytes) {
  uint64_t at = (uintptr_t)start;
  back_range(populate, dsm_round_down(at, dsm_os_page_bytes()), at + bytes, PREFAULT_BYTES);
}

void dsm_os_advise_huge_pages(void *start, uint64_t bytes) {
  /* Rounding outward keeps an allocation of malloc in one mapping, which realloc can move. */
  uint64_t first = dsm_round_down((uintptr_t)start, dsm_os_page_bytes());
  madvise((void *)first, (uintptr_t)start + bytes - first, MADV_HUGEPAGE);
}
