/* Exits with status 0 if the programs that single-step can run here. Otherwise prints why not. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/ptrace.h>
#include <sys/wait.h>
#include <unistd.h>

static bool stops(pid_t child) {
  int status;
  return waitpid(child, &status, 0) == child && WIFSTOPPED(status);
}

static bool can_trace(void) {
  pid_t child = fork();
  if (child == 0) _exit(ptrace(PTRACE_TRACEME, 0, NULL, NULL) < 0 || raise(SIGSTOP));
  if (child < 0 || !stops(child)) return false;
  bool stepped = ptrace(PTRACE_SINGLESTEP, child, NULL, NULL) == 0 && stops(child);
  kill(child, SIGKILL);
  waitpid(child, NULL, 0);
  return stepped;
}

static bool can_punch_holes(void) {
  int file = memfd_create("probe", 0);
  return fallocate(file, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 0, 1) == 0;
}

static const char *find_obstacle(void) {
#ifndef __x86_64__
  return "single-stepping is written for x86-64";
#endif
  if (!can_trace()) return "this system refuses ptrace";
  return can_punch_holes() ? NULL : "this system cannot punch holes into shared memory";
}

int main(void) {
  const char *obstacle = find_obstacle();
  if (obstacle) printf("SKIPPED the kills at every instruction: %s\n", obstacle);
  return obstacle != NULL;
}
