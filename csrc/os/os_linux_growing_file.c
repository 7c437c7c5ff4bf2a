/* Growing memory files on Linux. Only fallocate extends one, since ftruncate could cut off what
 * another process has just added. */
#define _GNU_SOURCE
#include <fcntl.h>

#include "os_growing_file.h"
#include "os_linux_file.h"
#include "os_linux_memory.h"

dsm_status dsm_os_growing_file_adopt(int descriptor, dsm_os_segment *out) {
  struct stat info;
  if (fstat(descriptor, &info) < 0) return dsm_os_fail("fstat");
  *out = (dsm_os_segment){.file = identity(&info), .handle = descriptor};
  return DSM_OK;
}

dsm_status dsm_os_growing_file_map(const dsm_os_segment *file, uint64_t offset, uint64_t bytes,
                                   uint8_t **out) {
  struct stat info;
  if (!ours(file, &info)) return DSM_OS;
  *out = dsm_os_map(file->handle, offset, bytes, true);
  return *out ? DSM_OK : errno == ENOMEM ? DSM_STORE_FULL : DSM_OS;
}

void dsm_os_growing_file_unmap(uint8_t *start, uint64_t bytes) {
  dsm_os_unmap(start, bytes);
}

static dsm_status allocate(const dsm_os_segment *file, uint64_t offset, uint64_t bytes) {
  int code;
  while ((code = posix_fallocate(file->handle, (off_t)offset, (off_t)bytes)) == EINTR) continue;
  if (code == ENOSPC || code == ENOMEM || code == EFBIG) return DSM_STORE_FULL;
  return code ? dsm_os_fail_with("fallocate", code) : DSM_OK;
}

dsm_status dsm_os_growing_file_back(const dsm_os_segment *file, uint8_t *start, uint64_t offset,
                                    uint64_t bytes) {
  struct stat info;
  if (!ours(file, &info)) return DSM_OS;
  if (dsm_os_linux_memory_available(bytes) < bytes) return DSM_STORE_FULL;
  DSM_TRY(allocate(file, offset + bytes - 1, 1));
  dsm_os_back_with_huge_pages(start, bytes);
  DSM_TRY(allocate(file, offset, bytes));
  dsm_os_prefault(start, bytes);
  return DSM_OK;
}
