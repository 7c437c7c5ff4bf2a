/* Replacing the contents of an address range on Linux.
 *
 * mremap replaces the target in one step, so other threads never find the range unmapped.
 */
#define _GNU_SOURCE
#include <sys/mman.h>
#include <unistd.h>

#include "os.h"
#include "os_linux_file.h"

static bool remap(void *source, const dsm_os_segment *target) {
  return mremap(source, target->bytes, target->bytes, MREMAP_MAYMOVE | MREMAP_FIXED,
                target->base) != MAP_FAILED;
}

bool dsm_os_segment_vacate(dsm_os_segment *segment) {
  struct stat info;
  void *zeros = mmap(NULL, segment->bytes, PROT_READ | PROT_WRITE,
                     MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (zeros == MAP_FAILED) return false;
  madvise(zeros, segment->bytes, MADV_DONTDUMP);
  if (!remap(zeros, segment)) {
    munmap(zeros, segment->bytes);
    return false;
  }
  int descriptor = ours(segment, &info) ? segment->handle : -1;
  segment->handle = -1;
  segment->file = 0;
  dsm_os_close(descriptor);
  return true;
}

bool dsm_os_segment_move(dsm_os_segment *segment, const dsm_os_segment *vacant) {
  if (segment->bytes != vacant->bytes || !remap(segment->base, vacant)) return false;
  segment->base = vacant->base;
  return true;
}
