/* Process-shared semaphores on the real kernel: posts across processes, timeouts and corruption. */
#define _GNU_SOURCE
#include <signal.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../../csrc/os/os.h"
#include "check_main.h"

#define LONG_WAIT_US 60000000u

/* The child answers each post of `pair[0]` with a post of `pair[1]`. */
static pid_t start_echo(dsm_os_semaphore_shm *pair) {
  pid_t child = fork();
  if (child) return child;
  while (dsm_os_semaphore_wait(&pair[0], LONG_WAIT_US)) dsm_os_semaphore_post(&pair[1]);
  _exit(1);
}

static void check_echo(dsm_os_semaphore_shm *pair) {
  CHECK(!dsm_os_semaphore_wait(&pair[0], 1000));
  CHECK(!dsm_os_semaphore_wait(&pair[1], 0));
  pid_t child = start_echo(pair);
  for (int round = 0; round < 20; round++) {
    dsm_os_semaphore_post(&pair[0]);
    CHECK(dsm_os_semaphore_wait(&pair[1], LONG_WAIT_US));
  }
  kill(child, SIGKILL);
  waitpid(child, NULL, 0);
}

int main(void) {
  dsm_os_semaphore_shm *pair =
      mmap(NULL, 2 * sizeof *pair, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  check_echo(pair);
  check_echo(pair); /* after a killed waiter */
  memset(pair, 0x5A, 2 * sizeof *pair);
  check_echo(pair);
  for (int post = 0; post < 3; post++) dsm_os_semaphore_post(pair);
  CHECK(dsm_os_semaphore_wait(pair, 0));
  CHECK(!dsm_os_semaphore_wait(pair, 0)); /* posts do not accumulate */
  return check_result("semaphore");
}
