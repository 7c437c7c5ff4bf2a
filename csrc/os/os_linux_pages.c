/* Mappings and their page sizes on Linux.
 *
 * Most systems disable transparent huge pages for shared memory. MADV_COLLAPSE (Linux 6.1) ignores
 * that setting and needs no privilege. It requires one present page in each huge page, and a
 * mapping whose address and file offset agree modulo the huge page size.
 */
#define _GNU_SOURCE
#include <sys/mman.h>
#include <unistd.h>

#include "../base/sizes.h"
#include "os.h"
#include "os_linux_file.h"

#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23
#endif
#ifndef MADV_COLLAPSE
#define MADV_COLLAPSE 25
#endif

#define PREFAULT_BYTES (2 * DSM_MIB) /* per call, which blocks the mmap calls of other threads */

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
    return area == MAP_FAILED ? NULL : area;
  }
  uint64_t gap = (offset - (uintptr_t)area) & (huge - 1);
  if (mmap(area + gap, bytes, access, flags | MAP_FIXED, descriptor, (off_t)offset) == MAP_FAILED) {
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

bool dsm_os_back_with_huge_pages(uint8_t *start, uint64_t bytes) {
  uint64_t huge = dsm_os_huge_page_bytes(), end = (uintptr_t)start + bytes;
  for (uint64_t at = dsm_round_up((uintptr_t)start, huge); at + huge <= end; at += huge) {
    if (madvise((void *)at, 1, MADV_POPULATE_WRITE) < 0) return false;
    /* EAGAIN concerns only this huge page, of which another thread is using a part. */
    if (madvise((void *)at, huge, MADV_COLLAPSE) < 0 && errno != EAGAIN) return false;
  }
  return true;
}

void dsm_os_prefault(uint8_t *start, uint64_t bytes) {
  uint64_t end = (uintptr_t)start + bytes;
  for (uint64_t at = dsm_round_down((uintptr_t)start, dsm_os_page_bytes()); at < end;
       at += PREFAULT_BYTES)
    if (madvise((void *)at, dsm_min(end - at, PREFAULT_BYTES), MADV_POPULATE_WRITE) < 0) return;
}

void dsm_os_advise_huge_pages(void *start, uint64_t bytes) {
  /* Rounding outward keeps an allocation of malloc in one mapping, which realloc can move. */
  uint64_t first = dsm_round_down((uintptr_t)start, dsm_os_page_bytes());
  madvise((void *)first, (uintptr_t)start + bytes - first, MADV_HUGEPAGE);
}
