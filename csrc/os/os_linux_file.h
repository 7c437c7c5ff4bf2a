/* Identifies the file that a segment's descriptor should refer to. Internal to os_linux*.c. */
#ifndef DSM_OS_OS_LINUX_FILE_H
#define DSM_OS_OS_LINUX_FILE_H

#include <errno.h>
#include <sys/stat.h>

#include "os.h"
#include "os_failure.h"

#define SHM_FOLDER "/dev/shm"

static inline uint64_t identity(const struct stat *info) {
  return (uint64_t)info->st_ino ^ (uint64_t)info->st_dev << 40;
}

/* True if the descriptor still refers to the segment's file. A program that daemonizes closes all
 * descriptors, and the next file that it opens reuses the number. */
static inline bool ours(const dsm_os_segment *segment, struct stat *info) {
  if (fstat(segment->handle, info) == 0 && identity(info) == segment->file) return true;
  dsm_os_fail_with("fstat", EBADF);
  return false;
}

/* Maps the first `bytes` of a file. After a failure, the caller still owns the descriptor. */
dsm_status dsm_os_linux_map_segment(int descriptor, uint64_t bytes, dsm_os_segment *out);

/* Returns a socket that listens for dsm_os_held_file_request, or -1. It only makes system calls. */
int dsm_os_linux_listen_for_requests(const dsm_os_segment *segment);

#endif
