/* The windows of growing files on Linux. Only the window counts against `ulimit -d`. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stddef.h>
#include <sys/mman.h>

#include "../base/sizes.h"
#include "os.h"
#include "os_window.h"

/* Linux 6.7 aligns a mapping of this length for huge pages. */
static uint64_t round_length(uint64_t bytes) {
  return dsm_round_up(bytes, dsm_os_huge_page_bytes());
}

uint8_t *dsm_os_window_open(int descriptor, uint64_t file_bytes, uint64_t bytes) {
  uint8_t *start = mmap(NULL, round_length(bytes), PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (start == MAP_FAILED) return NULL;
  if (mprotect(start + file_bytes, bytes - file_bytes, PROT_READ | PROT_WRITE) != 0 ||
      (file_bytes &&
       mmap(start, file_bytes, PROT_READ, MAP_PRIVATE | MAP_FIXED, descriptor, 0) == MAP_FAILED)) {
    dsm_os_window_close(start, bytes);
    return NULL;
  }
  madvise(start + file_bytes, bytes - file_bytes, MADV_HUGEPAGE);
  return start;
}

void dsm_os_window_close(uint8_t *start, uint64_t bytes) {
  munmap(start, round_length(bytes));
}

void dsm_os_window_release(uint8_t *start, uint64_t file_bytes, bool is_random) {
  madvise(start, file_bytes, MADV_DONTNEED);
  madvise(start, file_bytes, is_random ? MADV_RANDOM : MADV_NORMAL);
}

void dsm_os_start_writeback(int descriptor, uint64_t offset, uint64_t bytes) {
  if (bytes) sync_file_range(descriptor, (off_t)offset, (off_t)bytes, SYNC_FILE_RANGE_WRITE);
}
