/* Memory files on Linux. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include "os_memory_file.h"

#define GROWTH_KIB (32 << 10)
#define HUGE_TARGET_BYTES (4u << 20) /* numpy asks for huge pages from the same size on */

int dsm_os_memory_file_open(void) {
  return memfd_create("dsm-messages", MFD_CLOEXEC); /* no task gets "dsm-" files by reference */
}

void *dsm_os_memory_file_map(int file, uint64_t bytes) {
  struct stat info;
  if (fstat(file, &info) != 0) return NULL;
  if ((uint64_t)info.st_size < bytes && ftruncate(file, (off_t)bytes) != 0) return NULL;
  void *start = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  return start == MAP_FAILED ? NULL : start;
}

void dsm_os_memory_file_unmap(void *start, uint64_t bytes) {
  munmap(start, bytes);
}

/* Adds the result of a transfer to *done. False if the transfer cannot continue. */
static bool advance(ssize_t result, uint64_t *done) {
  if (result == 0) errno = EIO;
  if (result <= 0) return errno == EINTR;
  *done += (uint64_t)result;
  return true;
}

bool dsm_os_memory_file_write(int file, uint64_t offset, const void *source, uint64_t bytes) {
  for (uint64_t done = 0; done < bytes;) {
    const uint8_t *rest = (const uint8_t *)source + done;
    if (!advance(pwrite(file, rest, bytes - done, (off_t)(offset + done)), &done)) return false;
  }
  return true;
}

/* Whether the process has retained its latest large reads. Huge pages are quick if they were freed
 * just now. A hypervisor may have reclaimed any others, which then cost more than small pages. */
static bool keeps_growing(void) {
  static _Thread_local long first_kib, last_kib;
  struct rusage usage;
  if (getrusage(RUSAGE_SELF, &usage) != 0) return false;
  if (!last_kib || usage.ru_maxrss == last_kib) first_kib = usage.ru_maxrss;
  last_kib = usage.ru_maxrss;
  return last_kib - first_kib > GROWTH_KIB;
}

void dsm_os_memory_file_prepare(void *target, uint64_t bytes) {
  if (bytes >= HUGE_TARGET_BYTES && !keeps_growing()) {
    uint64_t before = (uintptr_t)target % (uintptr_t)getpagesize();
    madvise((uint8_t *)target - before, before + bytes, MADV_HUGEPAGE);
  }
}

bool dsm_os_memory_file_read(int file, uint64_t offset, void *target, uint64_t bytes) {
  dsm_os_memory_file_prepare(target, bytes);
  for (uint64_t done = 0; done < bytes;) {
    uint8_t *rest = (uint8_t *)target + done;
    if (!advance(pread(file, rest, bytes - done, (off_t)(offset + done)), &done)) return false;
  }
  return true;
}

bool dsm_os_memory_file_truncate(int file, uint64_t bytes) {
  return ftruncate(file, (off_t)bytes) == 0;
}

bool dsm_os_memory_file_discard(int file, uint64_t offset, uint64_t bytes) {
  int mode = FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE;
  return fallocate(file, mode, (off_t)offset, (off_t)bytes) == 0;
}

uint64_t dsm_os_memory_file_identify(int file) {
  struct stat info;
  return fstat(file, &info) == 0 ? info.st_ino : 0;
}

int dsm_os_memory_file_duplicate(int file) {
  return fcntl(file, F_DUPFD_CLOEXEC, 3);
}

/* An event counter is always writable, and epoll forgets it with its last descriptor. */
int dsm_os_event_watch(int event) {
  int watch = epoll_create1(EPOLL_CLOEXEC);
  struct epoll_event wanted = {.events = EPOLLOUT};
  if (watch < 0 || epoll_ctl(watch, EPOLL_CTL_ADD, event, &wanted) == 0) return watch;
  close(watch);
  return -1;
}

bool dsm_os_event_is_gone(int watch) {
  struct epoll_event found;
  return epoll_wait(watch, &found, 1, 0) == 0;
}
