/* Maps an array of doubles and sleeps until it changes. This program does not use dsm_native.
 *
 * Usage: posix_reader /SEGMENT OFFSET COUNT SEMAPHORE. posix_interop.py builds and starts it.
 */
#include <errno.h>
#include <fcntl.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

static void fail(const char *operation) {
  perror(operation);
  exit(1);
}

int main(int argc, char **argv) {
  if (argc != 5) {
    fprintf(stderr, "usage: %s /SEGMENT OFFSET COUNT SEMAPHORE\n", argv[0]);
    return 2;
  }
  size_t offset = strtoull(argv[2], NULL, 10), count = strtoull(argv[3], NULL, 10);
  int segment = shm_open(argv[1], O_RDONLY, 0);
  if (segment < 0) fail("shm_open");
  const char *base = mmap(NULL, offset + count * sizeof(double), PROT_READ, MAP_SHARED, segment, 0);
  if (base == MAP_FAILED) fail("mmap");
  sem_t *changed = sem_open(argv[4], 0);
  if (changed == SEM_FAILED) fail("sem_open");

  /* Nothing posts the semaphore after the cluster has stopped, so always wait with a deadline. */
  struct timespec deadline = {.tv_sec = time(NULL) + 60};
  while (sem_timedwait(changed, &deadline) < 0)
    if (errno != EINTR) fail("sem_timedwait");

  const double *elements = (const double *)(base + offset);
  double sum = 0;
  for (size_t i = 0; i < count; i++) sum += elements[i];
  printf("C reader: the sum is %g\n", sum);
  return 0;
}
