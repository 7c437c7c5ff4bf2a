/* Copy-on-write mappings of parts of a segment on Linux.
 *
 * A mapping covers whole pages, but the returned address is the start of the requested range.
 */
#define _GNU_SOURCE
#include <sys/mman.h>

#include "../base/limits.h"
#include "os.h"
#include "os_linux_file.h"

static uint64_t into_page(uint64_t place) {
  return place & (DSM_PAGE_BYTES - 1);
}

dsm_status dsm_os_private_open(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes,
                               uint8_t **out) {
  struct stat info;
  if (!ours(segment, &info)) return DSM_OS;
  uint64_t before = into_page(offset);
  uint8_t *start = mmap(NULL, before + bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_NORESERVE,
                        segment->handle, (off_t)(offset - before));
  if (start == MAP_FAILED) return DSM_OS;
  *out = start + before;
  return DSM_OK;
}

void dsm_os_private_close(uint8_t *start, uint64_t bytes) {
  uint64_t before = into_page((uintptr_t)start);
  munmap(start - before, before + bytes);
}
