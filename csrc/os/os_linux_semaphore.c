/* Process-shared POSIX semaphores on Linux.
 *
 * The bytes of a semaphore are stored in a segment, so they are input (I-10). glibc passes the
 * sharing attribute to the kernel unchecked and aborts if the kernel rejects it. Each operation
 * therefore checks the attribute and the count first, and initializes the semaphore if either is
 * invalid. This also makes zeroed memory a valid semaphore.
 */
#define _GNU_SOURCE
#include "os.h"

#include <semaphore.h>
#include <string.h>
#include <time.h>

#define ATTRIBUTE_OFFSET (sizeof(void *) == 8 ? 8 : 4) /* after the count and the waiters */
#define COUNT_MAX 4096                                 /* a greater count is corruption */

_Static_assert(sizeof(sem_t) <= DSM_OS_SEMAPHORE_BYTES, "the semaphore fits its space");

static sem_t *validate(dsm_os_semaphore_shm *semaphore, int *count) {
  sem_t *real = (sem_t *)(void *)semaphore, fresh = {0};
  sem_init(&fresh, 1, 0);
  bool shared =
      memcmp((char *)real + ATTRIBUTE_OFFSET, (char *)&fresh + ATTRIBUTE_OFFSET, sizeof(int)) == 0;
  if (!shared || sem_getvalue(real, count) != 0 || *count < 0 || *count > COUNT_MAX) {
    sem_init(real, 1, 0);
    *count = 0;
  }
  return real;
}

void dsm_os_semaphore_post(dsm_os_semaphore_shm *semaphore) {
  int count;
  sem_t *real = validate(semaphore, &count);
  if (count == 0) sem_post(real);
}

#if defined(__GLIBC__) && __GLIBC__ == 2 && __GLIBC_MINOR__ < 30
#define MAY_LACK_CLOCKWAIT
/* The loader binds this if the running glibc has it. */
extern int sem_clockwait(sem_t *, clockid_t, const struct timespec *) __attribute__((weak));

_Static_assert(sizeof(void *) == 8, "a 32-bit system needs glibc 2.30 or newer");
#define ONE_WAITER (UINT64_C(1) << 32) /* the low half of the first word is the count */

/* sem_timedwait would oversleep by as much as the wall clock is set back. So this registers as a
 * waiter in glibc's way, which makes sem_post wake it, and sleeps on the count. */
static bool wait_on_count(sem_t *real, uint32_t wait_us) {
  if (sem_trywait(real) == 0) return true;
  dsm_atomic_u64 *word = (dsm_atomic_u64 *)(void *)real;
  dsm_fetch_add_relaxed_u64(word, ONE_WAITER);
  dsm_os_word_wait((dsm_atomic_u32 *)(void *)real, 0, wait_us);
  dsm_fetch_add_relaxed_u64(word, -ONE_WAITER);
  return sem_trywait(real) == 0;
}
#endif

bool dsm_os_semaphore_wait(dsm_os_semaphore_shm *semaphore, uint32_t wait_us) {
  int count;
  struct timespec until;
  sem_t *real = validate(semaphore, &count);
  if (wait_us == 0) return sem_trywait(real) == 0;
#ifdef MAY_LACK_CLOCKWAIT
  if (!sem_clockwait) return wait_on_count(real, wait_us);
#endif
  clock_gettime(CLOCK_MONOTONIC, &until);
  until.tv_nsec += (long)(wait_us % 1000000) * 1000;
  until.tv_sec += wait_us / 1000000 + until.tv_nsec / 1000000000;
  until.tv_nsec %= 1000000000;
  return sem_clockwait(real, CLOCK_MONOTONIC, &until) == 0;
}
