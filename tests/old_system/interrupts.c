/* A segment grows under a periodic timer, whose signals abort fallocate on tmpfs before Linux 6.11.
 * run.py links this with --wrap=posix_fallocate. */
#define _GNU_SOURCE
#include <errno.h>
#include <signal.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../../csrc/os/os.h"
#include "../c/check_main.h"

#define LONG_BYTES (1 << 20) /* the timer fires during every call of this size */
#define INTERRUPTS_MAX 100

static int interrupts;

int __real_posix_fallocate(int descriptor, off_t offset, off_t bytes);

static bool is_blocked(int number) {
  sigset_t blocked;
  pthread_sigmask(SIG_BLOCK, NULL, &blocked);
  return sigismember(&blocked, number);
}

int __wrap_posix_fallocate(int descriptor, off_t offset, off_t bytes) {
  if (bytes >= LONG_BYTES && !is_blocked(SIGALRM))
    return ++interrupts < INTERRUPTS_MAX ? EINTR : ETIMEDOUT;
  return __real_posix_fallocate(descriptor, offset, bytes);
}

int main(void) {
  char name[48];
  dsm_os_segment segment = {0};
  struct stat info;
  snprintf(name, sizeof name, "/dsm-interrupts-%d", getpid());
  CHECK_EQUAL(dsm_os_segment_create(name, LONG_BYTES, 1, false, &segment), DSM_OK);
  dsm_os_segment_unlink(name);
  CHECK_EQUAL(dsm_os_segment_populate(&segment, 0, LONG_BYTES), DSM_OK);
  CHECK(fstat(segment.handle, &info) == 0 && info.st_blocks * 512 >= LONG_BYTES);
  CHECK_EQUAL(interrupts, 1);
  CHECK(!is_blocked(SIGALRM));
  return check_result("interrupted allocations");
}
