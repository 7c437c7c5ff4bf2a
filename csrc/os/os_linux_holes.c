/* Asks the kernel for the holes of a segment's file. */
#define _GNU_SOURCE
#include <unistd.h>

#include "os_holes.h"
#include "os_linux_file.h"

#define STAT_BLOCK_BYTES 512

bool dsm_os_segment_next_data(const dsm_os_segment *segment, uint64_t offset, uint64_t *start,
                              uint64_t *end) {
  struct stat info;
  if (!ours(segment, &info)) return false;
  off_t data = lseek(segment->handle, (off_t)offset, SEEK_DATA);
  off_t hole = data < 0 ? -1 : lseek(segment->handle, data, SEEK_HOLE);
  /* A file system without support for holes may report the whole file as data. */
  if (hole < 0 || hole - data > info.st_blocks * STAT_BLOCK_BYTES) return false;
  *start = (uint64_t)data;
  *end = (uint64_t)hole < segment->bytes ? (uint64_t)hole : segment->bytes;
  return *start < segment->bytes;
}
