/* Message pipes on Linux.
 *
 * A write of at most PIPE_BUF bytes is never split or interleaved with another. The pipes are
 * anonymous and other processes open them through /proc, so an exit leaves nothing behind.
 */
#define _GNU_SOURCE
#include "os.h"

#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

_Static_assert(DSM_OS_MESSAGE_BYTES <= PIPE_BUF, "messages are written whole");

bool dsm_os_pipe_open(int *reader, int *writer) {
  int ends[2];
  if (pipe2(ends, O_CLOEXEC | O_NONBLOCK) != 0) return false;
  /* Peers may have another user later. Only /proc leads here, and it checks their access. */
  fchmod(ends[1], 0622);
  *reader = ends[0];
  *writer = ends[1];
  return true;
}

int dsm_os_pipe_reach(const dsm_os_process *process, int writer) {
  char path[64];
  snprintf(path, sizeof path, "/proc/%u/fd/%d", process->pid, writer);
  int end = open(path, O_WRONLY | O_NONBLOCK | O_CLOEXEC);
  struct stat found;
  /* The pid may have been reused before the open, or the descriptor number reused for a file. */
  if (end < 0 ||
      (fstat(end, &found) == 0 && S_ISFIFO(found.st_mode) && dsm_os_process_alive(process)))
    return end;
  close(end);
  return -1;
}

bool dsm_os_pipe_write(int writer, const void *message, size_t bytes) {
  return write(writer, message, bytes) == (ssize_t)bytes;
}

size_t dsm_os_pipe_read(int reader, void *bytes, size_t capacity) {
  ssize_t length = read(reader, bytes, capacity);
  return length > 0 ? (size_t)length : 0;
}
