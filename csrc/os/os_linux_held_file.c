/* Segments in memory files on Linux, which other processes open through /proc or a socket. */
#define _GNU_SOURCE
#include "os_held_file.h"

#include <dirent.h>
#include <fcntl.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "os_linux_file.h"
#include "os_linux_memory.h"

#define TARGET_BYTES 128
#define REPLY_TIMEOUT_S 30 /* the program may still be starting its interpreter */

/* Takes ownership of the descriptor. */
static dsm_status map_file(int descriptor, uint64_t bytes, dsm_os_segment *out) {
  dsm_status status = dsm_os_linux_map_segment(descriptor, bytes, out);
  if (status != DSM_OK) close(descriptor);
  return status;
}

dsm_status dsm_os_held_file_create(const char *label, uint64_t file_bytes, uint64_t bytes,
                                   dsm_os_segment *out) {
  int descriptor = memfd_create(label, MFD_CLOEXEC);
  if (descriptor < 0) return dsm_os_fail("memfd_create");
  if (dsm_os_check("ftruncate", ftruncate(descriptor, (off_t)file_bytes)) == 0)
    return map_file(descriptor, bytes, out);
  close(descriptor);
  return DSM_OS;
}

static bool links_to(int folder, const char *link, const char *wanted) {
  char target[TARGET_BYTES];
  ssize_t length = readlinkat(folder, link, target, sizeof target);
  return length == (ssize_t)strlen(wanted) && memcmp(target, wanted, (size_t)length) == 0;
}

/* A process that has exited or is hidden does not count as a holder. */
static dsm_status classify_failure(const char *call) {
  bool is_absent = errno == ENOENT || errno == ESRCH || errno == EACCES || errno == EPERM;
  return is_absent ? DSM_NOT_FOUND : dsm_os_fail(call);
}

/* The holder may reuse its descriptor's number at any time, so the opened file is checked again. */
static dsm_status reopen(int folder, const char *link, const char *wanted, int *out) {
  char own[32];
  *out = openat(folder, link, O_RDWR | O_CLOEXEC | O_NOCTTY);
  if (*out < 0) {
    dsm_status status = classify_failure("open(/proc/PID/fd)");
    return links_to(folder, link, wanted) ? status : DSM_NOT_FOUND;
  }
  snprintf(own, sizeof own, "/proc/self/fd/%d", *out);
  if (links_to(AT_FDCWD, own, wanted)) return DSM_OK;
  close(*out);
  return DSM_NOT_FOUND;
}

static dsm_status search_process(unsigned long pid, const char *wanted, int *out) {
  char path[48];
  snprintf(path, sizeof path, "/proc/%lu/fd", pid);
  DIR *links = opendir(path);
  if (!links) return classify_failure("opendir(/proc/PID/fd)");
  dsm_status status = DSM_NOT_FOUND;
  const struct dirent *entry;
  while (status == DSM_NOT_FOUND && (errno = 0, entry = readdir(links)))
    if (links_to(dirfd(links), entry->d_name, wanted))
      status = reopen(dirfd(links), entry->d_name, wanted, out);
  if (status == DSM_NOT_FOUND && errno) status = classify_failure("readdir(/proc/PID/fd)");
  closedir(links);
  return status;
}

static dsm_status search_all(const char *wanted, int *out) {
  DIR *processes = opendir("/proc");
  if (!processes) return dsm_os_fail("opendir(/proc)");
  dsm_status status = DSM_NOT_FOUND;
  const struct dirent *entry;
  while (status == DSM_NOT_FOUND && (errno = 0, entry = readdir(processes))) {
    unsigned long pid = strtoul(entry->d_name, NULL, 10);
    if (pid) status = search_process(pid, wanted, out);
  }
  if (status == DSM_NOT_FOUND && errno) status = dsm_os_fail("readdir(/proc)");
  closedir(processes);
  return status;
}

dsm_status dsm_os_held_file_open(const char *label, uint32_t pid, uint64_t bytes,
                                 dsm_os_segment *out) {
  char wanted[TARGET_BYTES];
  int descriptor = -1;
  snprintf(wanted, sizeof wanted, "/memfd:%s (deleted)", label);
  DSM_TRY(pid ? search_process(pid, wanted, &descriptor) : search_all(wanted, &descriptor));
  return map_file(descriptor, bytes, out);
}

/* The address is abstract, so it ends with its socket. */
static socklen_t format_address(const dsm_os_segment *segment, struct sockaddr_un *out) {
  *out = (struct sockaddr_un){.sun_family = AF_UNIX};
  int length = snprintf(out->sun_path + 1, sizeof out->sun_path - 1, "dsm_native.store%llx",
                        (unsigned long long)segment->file);
  return (socklen_t)(offsetof(struct sockaddr_un, sun_path) + 1 + (size_t)length);
}

int dsm_os_linux_listen_for_requests(const dsm_os_segment *segment) {
  struct sockaddr_un address;
  socklen_t length = format_address(segment, &address);
  int listener = socket(AF_UNIX, SOCK_STREAM, 0);
  if (listener < 0) return -1;
  if (bind(listener, (struct sockaddr *)&address, length) == 0 && listen(listener, SOMAXCONN) == 0)
    return listener;
  close(listener);
  return -1;
}

/* Any user can bind the address, so only root and the segment's owner count as holders. */
static dsm_status connect_to_holder(int connection, const dsm_os_segment *segment) {
  const struct timeval timeout = {.tv_sec = REPLY_TIMEOUT_S};
  struct sockaddr_un address;
  struct ucred peer;
  struct stat info;
  socklen_t length = format_address(segment, &address), peer_bytes = sizeof peer;
  int result;
  setsockopt(connection, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
  setsockopt(connection, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
  do result = connect(connection, (struct sockaddr *)&address, length);
  while (result < 0 && errno == EINTR);
  if (result < 0) return errno == ECONNREFUSED ? DSM_NOT_FOUND : classify_failure("connect");
  if (getsockopt(connection, SOL_SOCKET, SO_PEERCRED, &peer, &peer_bytes) < 0)
    return dsm_os_fail("getsockopt");
  if (!ours(segment, &info)) return DSM_OS;
  return peer.uid == 0 || peer.uid == info.st_uid ? DSM_OK : DSM_NOT_FOUND;
}

static dsm_status receive_descriptor(int connection, int *out) {
  _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof *out)];
  char byte;
  struct iovec part = {&byte, 1};
  struct msghdr message = {
      .msg_iov = &part, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
  ssize_t length;
  do length = recvmsg(connection, &message, MSG_CMSG_CLOEXEC);
  while (length < 0 && errno == EINTR);
  if (length == 0 || (length < 0 && errno == ECONNRESET)) return DSM_NOT_FOUND; /* it has exited */
  if (length < 0) return dsm_os_fail_with("recvmsg", errno == EAGAIN ? ETIMEDOUT : errno);
  const struct cmsghdr *header = CMSG_FIRSTHDR(&message);
  if (!header || header->cmsg_type != SCM_RIGHTS || header->cmsg_len < CMSG_LEN(sizeof *out))
    return dsm_os_fail_with("recvmsg", EMFILE);
  memcpy(out, CMSG_DATA(header), sizeof *out);
  return DSM_OK;
}

dsm_status dsm_os_held_file_request(const dsm_os_segment *segment, uint64_t bytes,
                                    dsm_os_segment *out) {
  int descriptor = -1, connection = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
  if (connection < 0) return errno == EAFNOSUPPORT ? DSM_NOT_FOUND : classify_failure("socket");
  dsm_status status = connect_to_holder(connection, segment);
  if (status == DSM_OK) status = receive_descriptor(connection, &descriptor);
  close(connection);
  DSM_TRY(status);
  return map_file(descriptor, bytes, out);
}

dsm_status dsm_os_held_file_overlay(const dsm_os_segment *file, uint64_t offset, uint64_t bytes,
                                    uint8_t *start) {
  if (mmap(start, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_NORESERVE | MAP_FIXED,
           file->handle, (off_t)offset) == MAP_FAILED)
    return dsm_os_fail("mmap");
  madvise(start, bytes, MADV_DONTDUMP);
  return DSM_OK;
}

dsm_status dsm_os_held_file_fail_hidden(void) {
  return dsm_os_fail_with("open(/proc/PID/fd)", EACCES);
}

uint64_t dsm_os_held_file_available_bytes(void) {
  return dsm_os_linux_memory_available(UINT64_MAX);
}

uint64_t dsm_os_held_file_capacity_bytes(void) {
  return dsm_os_linux_memory_total();
}
