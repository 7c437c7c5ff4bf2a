/* Named POSIX semaphores on Linux.
 *
 * The C library stores a named semaphore as a sem_t at the start of /dev/shm/sem.NAME. This file
 * uses that file directly. sem_open would leave a temporary file after a kill, and it takes a lock
 * of the process that a forked child could inherit while it is held.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <semaphore.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../base/limits.h"
#include "os.h"

dsm_status dsm_os_named_semaphore_create(const char *name, dsm_os_segment *out) {
  /* A mark makes the kernel back the page, so sem_init cannot raise SIGBUS. */
  DSM_TRY(dsm_os_segment_create(name, DSM_PAGE_BYTES, 1, false, out));
  sem_init((sem_t *)(void *)out->base, 1, 0);
  return DSM_OK;
}

void dsm_os_named_semaphore_post(const char *name) {
  struct stat info;
  int descriptor = shm_open(name, O_RDWR | O_CLOEXEC, 0);
  if (descriptor < 0) return;
  if (fstat(descriptor, &info) == 0 && info.st_size >= (off_t)sizeof(sem_t)) {
    sem_t *semaphore = mmap(NULL, sizeof(sem_t), PROT_READ | PROT_WRITE, MAP_SHARED, descriptor, 0);
    if (semaphore != MAP_FAILED) {
      sem_post(semaphore);
      munmap(semaphore, sizeof(sem_t));
    }
  }
  close(descriptor);
}
