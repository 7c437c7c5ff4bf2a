/* The heap of glibc, which retains freed blocks of up to 32 MiB. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <malloc.h>
#include <stdlib.h>
#include <unistd.h>

#include "os_heap.h"

void dsm_os_heap_trim(void) {
#ifdef __GLIBC__
  malloc_trim(0);
#endif
}

uint64_t dsm_os_heap_resident_bytes(void) {
  char text[128] = {0}, *next = text;
  int file = open("/proc/self/statm", O_RDONLY | O_CLOEXEC);
  if (file < 0) return 0;
  ssize_t length = read(file, text, sizeof text - 1);
  close(file);
  if (length <= 0) return 0;
  uint64_t pages[3]; /* mapped, resident, and resident in files or shared memory */
  for (int field = 0; field < 3; field++) pages[field] = strtoull(next, &next, 10);
  return (pages[1] - pages[2]) * (uint64_t)sysconf(_SC_PAGESIZE);
}
