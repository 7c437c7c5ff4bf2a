/* Signals, starts and reaps processes on Linux.
 *
 * Signals are sent through pidfds, so they never reach a later process that reuses the pid.
 */
#define _GNU_SOURCE
#include "os.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include "os_filter.h"
#include "os_held_file.h"
#include "os_linux_call_numbers.h"
#include "os_linux_file.h"

#define CLOSED_ONE_BY_ONE_MAX 65536u       /* the limit can be a billion */
#define BACKGROUND_MARK (0x64736ull << 44) /* dsm_native/_tasks/nodes/process_tags.py */

bool dsm_os_process_signal(const dsm_os_process *process, int descriptor, dsm_os_signal signal) {
  static const int numbers[] = {[DSM_OS_SIGNAL_KILL] = SIGKILL,
                                [DSM_OS_SIGNAL_STOP] = SIGSTOP,
                                [DSM_OS_SIGNAL_CONTINUE] = SIGCONT,
                                [DSM_OS_SIGNAL_INTERRUPT] = SIGINT};
  pid_t pid = (pid_t)process->pid;
  bool leads = signal == DSM_OS_SIGNAL_KILL && pid > 1 && getpgid(pid) == pid;
  if (descriptor < 0) /* no pidfd: the start time in /proc identifies the process instead */
    return dsm_os_process_state(process) != '?' && dsm_os_process_alive(process) &&
           kill(leads ? -pid : pid, numbers[signal]) == 0;
  /* The process keeps its pid as long as it can be signaled, and its group keeps it longer. */
  if (leads && syscall(SYS_pidfd_send_signal, descriptor, 0, NULL, 0u) == 0 &&
      kill(-pid, SIGKILL) == 0)
    return true;
  return syscall(SYS_pidfd_send_signal, descriptor, numbers[signal], NULL, 0u) == 0;
}

/* The service thread blocks all signals, and Python ignores some. The child must inherit
 * neither. */
static int prepare(posix_spawnattr_t *attributes, posix_spawn_file_actions_t *actions) {
  sigset_t none, usual;
  sigemptyset(&none);
  sigfillset(&usual);
  int failed = posix_spawnattr_setflags(attributes, POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETSIGDEF |
                                                        POSIX_SPAWN_SETPGROUP);
  failed |= posix_spawnattr_setsigmask(attributes, &none);
  failed |= posix_spawnattr_setsigdefault(attributes, &usual);
  failed |= posix_spawnattr_setpgroup(attributes, 0);
  failed |= posix_spawn_file_actions_addopen(actions, STDIN_FILENO, "/dev/null", O_RDONLY, 0);
  failed |= posix_spawn_file_actions_addopen(actions, STDOUT_FILENO, "/dev/null", O_WRONLY, 0);
  failed |= posix_spawn_file_actions_adddup2(actions, STDOUT_FILENO, STDERR_FILENO);
  return failed;
}

typedef struct program {
  char *const *command, *const *environment;
  posix_spawnattr_t attributes;
  posix_spawn_file_actions_t actions;
} program;

static bool program_open(program *self, char *const *command, char *const *environment) {
  self->command = command;
  self->environment = environment;
  if (posix_spawnattr_init(&self->attributes) != 0) return false;
  if (posix_spawn_file_actions_init(&self->actions) == 0) {
    if (prepare(&self->attributes, &self->actions) == 0) return true;
    posix_spawn_file_actions_destroy(&self->actions);
  }
  posix_spawnattr_destroy(&self->attributes);
  return false;
}

static void program_close(program *self) {
  posix_spawn_file_actions_destroy(&self->actions);
  posix_spawnattr_destroy(&self->attributes);
}

static int program_run(const program *self, pid_t *pid) {
  return posix_spawn(pid, self->command[0], &self->actions, &self->attributes, self->command,
                     self->environment);
}

dsm_status dsm_os_process_start(char *const *command, char *const *environment,
                                dsm_os_process *out) {
  program next;
  pid_t pid = 0;
  if (!program_open(&next, command, environment)) return DSM_OS;
  /* With this process's tag, the child would pass for a stray until it shows its command. */
  struct rlimit tag;
  bool has_tag = getrlimit(RLIMIT_LOCKS, &tag) == 0 &&
                 setrlimit(RLIMIT_LOCKS, &(struct rlimit){BACKGROUND_MARK, tag.rlim_max}) == 0;
  int failed = program_run(&next, &pid);
  if (has_tag) setrlimit(RLIMIT_LOCKS, &tag);
  program_close(&next);
  if (failed) return dsm_os_fail_with("posix_spawn", failed);
  dsm_os_process_of((uint32_t)pid, out);
  return DSM_OK;
}

/* Before Linux 5.9, and in some sandboxes, descriptors are closed one by one. */
static void close_between(unsigned first, unsigned last) {
  if (dsm_os_may_call(DSM_OS_CALL_CLOSE_RANGE) && syscall(SYS_close_range, first, last, 0u) == 0)
    return;
  struct rlimit limit;
  unsigned end = CLOSED_ONE_BY_ONE_MAX;
  if (getrlimit(RLIMIT_NOFILE, &limit) == 0 && limit.rlim_max < end) end = (unsigned)limit.rlim_max;
  for (unsigned descriptor = first; descriptor <= last && descriptor < end; descriptor++)
    close((int)descriptor);
}

/* Closes all descriptors but two, so that this works even if the parent has none free. */
static void close_others(int one, int other) {
  const int kept[] = {one < other ? one : other, one < other ? other : one};
  int first = DSM_OS_LOCK_DESCRIPTOR;
  for (int i = 0; i < 2; i++) {
    if (kept[i] > first) close_between((unsigned)first, (unsigned)kept[i] - 1);
    if (kept[i] >= first) first = kept[i] + 1;
  }
  close_between((unsigned)first, ~0u);
}

/* The exit status of the clone is 0, NOT_NEEDED, or an error number that may have this bit. */
#define OPEN_FAILED 128
#define NOT_NEEDED 255
#define HELD_DESCRIPTOR (DSM_OS_LOCK_DESCRIPTOR + 1)
#define LISTENING_DESCRIPTOR (HELD_DESCRIPTOR + 1)

/* The socket exists before the program does, so an early request waits instead of failing. */
static void install_listener(const dsm_os_segment *segment) {
  int listener = dsm_os_linux_listen_for_requests(segment);
  if (listener < 0 || listener == LISTENING_DESCRIPTOR) return;
  dup2(listener, LISTENING_DESCRIPTOR);
  close(listener);
}

/* Runs in a single-threaded clone, so it may only make system calls. Returns the exit status. */
static int lock_and_run(const program *next, const dsm_os_segment *segment, int held,
                        uint32_t number, const dsm_atomic_u32 *word, uint32_t expected) {
  char path[32];
  pid_t pid;
  snprintf(path, sizeof path, "/proc/self/fd/%d", segment->handle);
  close_others(segment->handle, held);
  if (held >= 0 && (held = fcntl(held, F_DUPFD_CLOEXEC, HELD_DESCRIPTOR + 1)) < 0)
    return OPEN_FAILED | errno;
  /* The lock belongs to the descriptor, not to the process. */
  int own = open(path, O_RDWR | O_CLOEXEC);
  if (own < 0) return OPEN_FAILED | errno;
  dsm_os_segment locked = {.handle = own};
  if (!dsm_os_file_lock(&locked, number, DSM_OS_EXCLUSIVE) ||
      dsm_load_acquire_u32(word) != expected)
    return NOT_NEEDED;
  if (own == DSM_OS_LOCK_DESCRIPTOR ? fcntl(own, F_SETFD, 0) < 0
                                    : dup2(own, DSM_OS_LOCK_DESCRIPTOR) < 0)
    return OPEN_FAILED | errno;
  if (held >= 0 && dup2(held, HELD_DESCRIPTOR) < 0) return OPEN_FAILED | errno;
  if (held >= 0) install_listener(segment);
  setsid();
  setrlimit(RLIMIT_LOCKS, &(struct rlimit){BACKGROUND_MARK, RLIM_INFINITY});
  return program_run(next, &pid);
}

static dsm_status await_clone(pid_t clone) {
  int code;
  while (waitpid(clone, &code, __WALL) < 0)
    if (errno != EINTR) return dsm_os_fail("waitpid");
  code = WIFEXITED(code) ? WEXITSTATUS(code) : EINTR;
  if (code == 0 || code == NOT_NEEDED) return code ? DSM_EXISTS : DSM_OK;
  return dsm_os_fail_with(code & OPEN_FAILED ? "open(/proc/self/fd)" : "posix_spawn",
                          code & ~OPEN_FAILED);
}

dsm_status dsm_os_process_release(const dsm_os_segment *segment, uint32_t number,
                                  const dsm_atomic_u32 *word, uint32_t expected,
                                  char *const *command, char *const *environment) {
  return dsm_os_process_release_holding(segment, number, word, expected, NULL, command,
                                        environment);
}

dsm_status dsm_os_process_release_holding(const dsm_os_segment *segment, uint32_t number,
                                          const dsm_atomic_u32 *word, uint32_t expected,
                                          const dsm_os_segment *held, char *const *command,
                                          char *const *environment) {
  program next;
  sigset_t all, before;
  struct stat info;
  int kept = held && ours(held, &info) ? held->handle : -1;
  if (!ours(segment, &info) || !program_open(&next, command, environment)) return DSM_OS;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  /* This clone sends no signal when it exits, and a wait for any child does not see it. */
  long between = syscall(SYS_clone, 0ul, NULL, NULL, NULL, NULL);
  if (between == 0) _exit(lock_and_run(&next, segment, kept, number, word, expected));
  dsm_status status = between < 0 ? dsm_os_fail("clone") : await_clone((pid_t)between);
  pthread_sigmask(SIG_SETMASK, &before, NULL);
  program_close(&next);
  return status;
}

bool dsm_os_process_reap(const dsm_os_process *process, int32_t *status) {
  int code = 0;
  pid_t ended = waitpid((pid_t)process->pid, &code, WNOHANG);
  if (ended == 0 || (ended < 0 && errno != ECHILD)) return false;
  *status = INT32_MIN;
  if (ended > 0) *status = WIFSIGNALED(code) ? -WTERMSIG(code) : WEXITSTATUS(code);
  return true; /* other code may have reaped it, so the exit status is unknown */
}
