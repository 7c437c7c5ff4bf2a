/* Process identity and death, clocks and randomness on Linux. */
#define _GNU_SOURCE
#include "os.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

#include "../base/check.h"
#include "os_failure.h"
#include "os_filter.h"
#include "os_linux_call_numbers.h"

#define PROMPT_TURN_NS 100000u /* the shortest time slice that the kernel grants */

#ifndef PIDFD_THREAD
#define PIDFD_THREAD O_EXCL
#endif

typedef struct process_stat {
  char state;
  uint64_t threads, start_ticks;
} process_stat;

/* Asks the kernel about a pid without /proc. A pidfd also recognizes a zombie. */
static bool has_exited(uint32_t pid) {
  if (kill((pid_t)pid, 0) < 0 && errno == ESRCH) return true;
  struct pollfd watch = {.fd = dsm_os_pidfd_open(pid), .events = POLLIN};
  if (watch.fd < 0) return false;
  bool exited = poll(&watch, 1, 0) > 0;
  close(watch.fd);
  return exited;
}

/* Reads /proc/PID/stat. Returns DSM_NOT_FOUND if the process has exited, and DSM_OS if the pid is
 * in use but the file cannot be read. A missing file proves nothing, because `hidepid` hides
 * running processes. */
static dsm_status read_stat(uint32_t pid, process_stat *out) {
  char path[32], text[1024];
  snprintf(path, sizeof path, "/proc/%u/stat", pid);
  int descriptor = open(path, O_RDONLY | O_CLOEXEC);
  ssize_t length = descriptor < 0 ? -1 : read(descriptor, text, sizeof text - 1);
  int reason = length < 0 ? errno : 0;
  if (descriptor >= 0) close(descriptor);
  if (length < 0 && reason != ESRCH) {
    bool gone = pid == 0 || pid > INT32_MAX || has_exited(pid);
    errno = reason;
    return gone ? DSM_NOT_FOUND : DSM_OS;
  }
  if (length <= 0) return DSM_NOT_FOUND;
  text[length] = 0;
  char *at = strrchr(text, ')'); /* the command name may contain spaces and parentheses */
  if (!at || at[1] != ' ') return DSM_OS;
  out->state = at[2];
  for (int field = 3; field < 22 && at; field++) {
    if (field == 20) out->threads = strtoull(at, NULL, 10);
    at = strchr(at + 2, ' ');
  }
  if (!at) return DSM_OS;
  out->start_ticks = strtoull(at, NULL, 10);
  return DSM_OK;
}

void dsm_os_process_of(uint32_t pid, dsm_os_process *out) {
  process_stat stat;
  *out = (dsm_os_process){.pid = pid};
  if (read_stat(pid, &stat) == DSM_OK) out->start_ticks = stat.start_ticks;
}

dsm_status dsm_os_process_self(dsm_os_process *out) {
  process_stat stat = {0};
  dsm_status status = read_stat((uint32_t)getpid(), &stat);
  *out = (dsm_os_process){.pid = (uint32_t)getpid(), .start_ticks = stat.start_ticks};
  return status == DSM_OK ? DSM_OK : dsm_os_fail("open(/proc/PID/stat)");
}

char dsm_os_process_state(const dsm_os_process *process) {
  process_stat stat;
  bool found = read_stat(process->pid, &stat) == DSM_OK && stat.start_ticks == process->start_ticks;
  return found ? stat.state : '?';
}

/* A zombie that still has threads is alive. Only its main thread has exited. */
bool dsm_os_process_alive(const dsm_os_process *process) {
  process_stat stat;
  dsm_status status = process->pid ? read_stat(process->pid, &stat) : DSM_NOT_FOUND;
  if (status != DSM_OK) return status == DSM_OS;
  if (stat.start_ticks != process->start_ticks) return false;
  return (stat.state != 'Z' && stat.state != 'X') || stat.threads > 1;
}

/* The link reads "pid:[INODE]". In older versions of gVisor, each stat reports another inode. */
uint64_t dsm_os_pid_namespace(void) {
  char link[48] = {0};
  if (readlink("/proc/self/ns/pid", link, sizeof link - 1) < 0) return 0;
  return strtoull(link + strlen("pid:["), NULL, 10);
}

static int open_pidfd(uint32_t pid, unsigned flags) {
  if (dsm_os_may_call(DSM_OS_CALL_PIDFD)) return (int)syscall(SYS_pidfd_open, (pid_t)pid, flags);
  errno = ENOSYS;
  return -1;
}

int dsm_os_pidfd_open(uint32_t pid) {
  return open_pidfd(pid, 0);
}

int dsm_os_process_watch(const dsm_os_process *process) {
  int descriptor = dsm_os_pidfd_open(process->pid);
  if (descriptor < 0) return -1;
  /* The pid may have been reused before the open, so verify the process's identity. */
  char state = dsm_os_process_state(process);
  if (state != '?') return descriptor;
  close(descriptor);
  return -1;
}

/* struct sched_attr of the kernel, in its first version. */
typedef struct schedule {
  uint32_t size, policy;
  uint64_t flags;
  int32_t nice;
  uint32_t priority;
  uint64_t runtime_ns, deadline_ns, period_ns;
} schedule;

/* Under the default policy, the run time is the time slice. A thread with a shorter slice than the
 * running thread may preempt it. No privilege is needed. */
void dsm_os_thread_prompt(void) {
  schedule own = {.size = sizeof own};
  if (!dsm_os_may_call(DSM_OS_CALL_TIME_SLICE)) return;
  if (syscall(SYS_sched_getattr, 0, &own, sizeof own, 0u) != 0 || own.policy != SCHED_OTHER) return;
  own.size = sizeof own;
  own.flags = 0;
  own.runtime_ns = PROMPT_TURN_NS;
  (void)syscall(SYS_sched_setattr, 0, &own, 0u);
}

uint32_t dsm_os_thread_number(void) {
  return (uint32_t)syscall(SYS_gettid);
}

bool dsm_os_thread_exists(uint32_t number) {
  char path[32];
  snprintf(path, sizeof path, "/proc/%u", number);
  return kill((pid_t)number, 0) == 0 || errno != ESRCH || access(path, F_OK) == 0 ||
         errno != ENOENT;
}

int dsm_os_thread_watch(const dsm_os_process *process, uint32_t thread) {
  char path[48];
  int descriptor = open_pidfd(thread, PIDFD_THREAD);
  if (descriptor < 0) return -1;
  /* As with processes, the id may have been reused. */
  snprintf(path, sizeof path, "/proc/%u/task/%u", process->pid, thread);
  if (access(path, F_OK) == 0 && dsm_os_process_state(process) != '?') return descriptor;
  close(descriptor);
  return -1;
}

static uint64_t now_ns(clockid_t clock) {
  struct timespec now;
  clock_gettime(clock, &now);
  return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

uint64_t dsm_os_monotonic_ns(void) {
  return now_ns(CLOCK_MONOTONIC);
}

uint64_t dsm_os_recent_ns(void) {
  return now_ns(CLOCK_MONOTONIC_COARSE);
}

uint64_t dsm_os_realtime_ns(void) {
  return now_ns(CLOCK_REALTIME);
}

uint64_t dsm_os_random_u64(void) {
  uint64_t value = 0;
  ssize_t length;
  do length = getrandom(&value, sizeof value, 0);
  while (length < 0 && errno == EINTR);
  DSM_ASSERT(length == sizeof value);
  return value;
}

void dsm_os_yield(void) {
  sched_yield();
}

uint32_t dsm_os_processor(void) {
  int processor = sched_getcpu();
  return processor < 0 ? UINT32_MAX : (uint32_t)processor;
}

void dsm_os_processor_leave(void) {
  cpu_set_t allowed, others;
  uint32_t here = dsm_os_processor();
  if (here >= CPU_SETSIZE || sched_getaffinity(0, sizeof allowed, &allowed) < 0) return;
  others = allowed;
  CPU_CLR(here, &others);
  if (CPU_COUNT(&others) == 0 || !dsm_os_may_call(DSM_OS_CALL_AFFINITY)) return;
  if (sched_setaffinity(0, sizeof others, &others) < 0) return;
  sched_setaffinity(0, sizeof allowed, &allowed);
}
