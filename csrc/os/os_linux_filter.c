/* Finds the optional system calls that a seccomp filter answers with a kill.
 *
 * A process cannot read its filter, and the mere presence of one says nothing, because Docker's
 * default filter allows all these calls. So a *probe*, a short-lived child, makes them first, with
 * invalid arguments. It runs no fork handler, sends no SIGCHLD and leaves no core dump.
 *
 * Filters are inherited and never removed, so a result holds until a thread adds another filter.
 * Threads that ask at the same time each start a probe. There is no lock for a fork to inherit.
 */
#define _GNU_SOURCE
#include "os_filter.h"

#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/utsname.h>
#include <sys/wait.h>
#include <unistd.h>

#include "os.h"
#include "os_linux_call_numbers.h"

#define FILTERS_MAX 64u /* a hardened systemd unit has dozens */
#define FILTERS_FIELD "\nSeccomp_filters:"

enum { UNKNOWN, FATAL, SURVIVED };

static dsm_atomic_u32 results[FILTERS_MAX][DSM_OS_CALL_COUNT]; /* by the number of filters */

/* The memory that a probe shares with its parent. */
typedef struct probe {
  char stack[64 << 10];
  bool shares_memory;
  dsm_os_optional_call first;
  volatile uint32_t results[DSM_OS_CALL_COUNT];
} probe;

static bool read_text(const char *path, char *text, size_t capacity) {
  int descriptor = open(path, O_RDONLY | O_CLOEXEC);
  if (descriptor < 0) return false;
  ssize_t length = read(descriptor, text, capacity - 1);
  close(descriptor);
  if (length > 0) text[length] = 0;
  return length > 0;
}

/* Returns 0 if the number is unknown, as it is before Linux 5.9. */
static unsigned long count_filters(void) {
  char text[4096];
  if (!read_text("/proc/thread-self/status", text, sizeof text)) return 0;
  const char *field = strstr(text, FILTERS_FIELD);
  return field ? strtoul(field + strlen(FILTERS_FIELD), NULL, 10) : 0;
}

static void try_call(probe *self, dsm_os_optional_call call) {
  static const long numbers[DSM_OS_CALL_COUNT][2] = {
      [DSM_OS_CALL_PIDFD] = {SYS_pidfd_open, SYS_pidfd_send_signal},
      [DSM_OS_CALL_CLOSE_RANGE] = {SYS_close_range},
      [DSM_OS_CALL_TIME_SLICE] = {SYS_sched_getattr, SYS_sched_setattr},
      [DSM_OS_CALL_AFFINITY] = {SYS_sched_setaffinity},
      [DSM_OS_CALL_CHOWN] = {SYS_fchown, SYS_fchownat}};
  if (self->results[call] != UNKNOWN) return;
  self->results[call] = FATAL;
  /* Each call takes a pid or a descriptor first, and rejects -1. */
  for (int i = 0; i < 2 && numbers[call][i]; i++) syscall(numbers[call][i], -1L, 0L, 0L, 0L, 0L);
  self->results[call] = SURVIVED;
}

/* The dumpable flag belongs to the memory, so a probe that shares it uses the limit instead. The
 * kernel pipes a dump to a handler under every limit except 1. */
static int try_calls(void *argument) {
  probe *self = argument;
  int failed = self->shares_memory ? setrlimit(RLIMIT_CORE, &(struct rlimit){1, 1})
                                   : prctl(PR_SET_DUMPABLE, 0ul, 0ul, 0ul, 0ul);
  if (failed) return 1;
  try_call(self, self->first);
  for (dsm_os_optional_call call = 0; call < DSM_OS_CALL_COUNT; call++) try_call(self, call);
  return 0;
}

/* Sharing saves a copy of the page tables, which is slow in a large process. But before Linux 5.16,
 * SIGSYS kills all processes that share the memory. No limit prevents a dump to a socket ('@'). */
static bool may_share_memory(void) {
  struct utsname kernel;
  char pattern[2];
  return uname(&kernel) == 0 && strverscmp(kernel.release, "5.16") >= 0 &&
         read_text("/proc/sys/kernel/core_pattern", pattern, sizeof pattern) && pattern[0] != '@';
}

/* Returns whether the filter killed the probe. */
static bool run_probe(probe *self) {
  sigset_t all, before;
  int status = 0, flags = self->shares_memory ? CLONE_VM | CLONE_VFORK : 0;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before); /* the program's handlers must not run in it */
  pid_t child = clone(try_calls, self->stack + sizeof self->stack, flags, self);
  while (child > 0 && waitpid(child, &status, __WALL) < 0 && errno == EINTR) continue;
  pthread_sigmask(SIG_SETMASK, &before, NULL);
  return WIFSIGNALED(status) && WTERMSIG(status) == SIGSYS;
}

/* A probe that cannot start leaves the results unknown, so the next caller tries again. */
static void update_results(dsm_atomic_u32 *known, dsm_os_optional_call first, bool shares_memory) {
  probe *self = mmap(NULL, sizeof *self, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  if (self == MAP_FAILED) return;
  self->first = first;
  self->shares_memory = shares_memory;
  for (int i = 0; i < DSM_OS_CALL_COUNT; i++) self->results[i] = dsm_load_relaxed_u32(&known[i]);
  bool was_killed = run_probe(self);
  for (int i = 0; i < DSM_OS_CALL_COUNT; i++) {
    uint32_t result = self->results[i];
    if (result == SURVIVED || (result == FATAL && was_killed))
      dsm_store_relaxed_u32(&known[i], result);
  }
  munmap(self, sizeof *self);
}

bool dsm_os_may_call(dsm_os_optional_call call) {
  if (prctl(PR_GET_SECCOMP, 0ul, 0ul, 0ul, 0ul) <= 0) return true;
  dsm_atomic_u32 *known = results[count_filters() % FILTERS_MAX];
  if (dsm_load_relaxed_u32(&known[call]) == UNKNOWN && may_share_memory())
    update_results(known, call, true);
  if (dsm_load_relaxed_u32(&known[call]) == UNKNOWN) update_results(known, call, false);
  return dsm_load_relaxed_u32(&known[call]) == SURVIVED;
}
