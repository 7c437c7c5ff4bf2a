/* Segments and their backing memory on Linux.
 *
 * Segments are POSIX shared memory objects, the kind that multiprocessing.shared_memory opens by
 * name. They are created here and not through Python for two reasons. Presence locks, backing and
 * sweeping need the descriptor, and no resource tracker may learn of the segments (I-11).
 */
#define _GNU_SOURCE
#include "os.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include "../base/limits.h"
#include "os_linux_file.h"
#include "os_linux_memory.h"

#define SHM_SPARE_BYTES_MAX (1u << 20)
#define PRESENCE_POLLS 3
#define PRESENCE_POLL_US 1000

static int stat_open(int file, struct stat *out) {
  return dsm_os_check("fstat", fstat(file, out));
}

dsm_status dsm_os_linux_map_segment(int descriptor, uint64_t bytes, dsm_os_segment *out) {
  struct stat info;
  if (stat_open(descriptor, &info) < 0) return DSM_OS;
  uint8_t *base = dsm_os_map(descriptor, 0, bytes, true);
  if (!base) return DSM_OS;
  madvise(base, bytes, MADV_DONTDUMP);
  *out =
      (dsm_os_segment){.base = base, .bytes = bytes, .file = identity(&info), .handle = descriptor};
  return DSM_OK;
}

/* Needs no descriptor, so it works even if none is available. */
static dsm_status stat_named(const char *name, struct stat *out) {
  char path[512];
  snprintf(path, sizeof path, SHM_FOLDER "%s", name);
  if (stat(path, out) == 0) return DSM_OK;
  return errno == ENOENT ? DSM_NO_CLUSTER : dsm_os_fail("stat");
}

/* The name may have been swept between open and flock. DSM_OK if it still refers to this file. */
static dsm_status still_named(uint64_t file, const char *name) {
  struct stat named;
  DSM_TRY(stat_named(name, &named));
  return identity(&named) == file ? DSM_OK : DSM_NO_CLUSTER;
}

static int lock_shared(int descriptor) {
  int result;
  do result = flock(descriptor, LOCK_SH);
  while (result < 0 && errno == EINTR);
  return dsm_os_check("flock", result);
}

/* A new file. It gets its name last, so that no other process opens it before it is locked. */
typedef struct draft {
  dsm_os_segment file;
  char path[64]; /* empty, unless the file system lacks O_TMPFILE */
} draft;

/* The temporary name belongs to no cluster. A sweep removes it whenever no process holds its
 * presence lock, as after a kill. */
static dsm_status open_draft(draft *self) {
  int *descriptor = &self->file.handle;
  struct stat info;
  *descriptor = open(SHM_FOLDER, O_TMPFILE | O_RDWR | O_CLOEXEC, 0600);
  if (*descriptor < 0 && (errno == EOPNOTSUPP || errno == EISDIR || errno == EINVAL)) {
    snprintf(self->path, sizeof self->path, SHM_FOLDER "/dsm-%u--%016llx", dsm_os_user(),
             (unsigned long long)dsm_os_random_u64());
    *descriptor = open(self->path, O_CREAT | O_EXCL | O_RDWR | O_CLOEXEC, 0600);
  }
  if (*descriptor < 0) return dsm_os_fail("open(" SHM_FOLDER ")");
  if (lock_shared(*descriptor) < 0 || stat_open(*descriptor, &info) < 0) return DSM_OS;
  self->file.file = identity(&info);
  if (!dsm_os_file_lock(&self->file, 0, DSM_OS_EXCLUSIVE)) return dsm_os_fail("fcntl(F_OFD_SETLK)");
  return ftruncate(*descriptor, (off_t)self->file.bytes) == 0 ? DSM_OK : dsm_os_fail("ftruncate");
}

/* Returns DSM_RETRY if a sweep has removed the temporary name before the file was locked. */
static dsm_status name_draft(const draft *self, const char *name) {
  char path[512];
  if (!self->path[0]) return dsm_os_segment_link(&self->file, name);
  snprintf(path, sizeof path, SHM_FOLDER "%s", name);
  if (renameat2(AT_FDCWD, self->path, AT_FDCWD, path, RENAME_NOREPLACE) == 0) return DSM_OK;
  return errno == ENOENT ? DSM_RETRY : errno == EEXIST ? DSM_EXISTS : dsm_os_fail("renameat2");
}

/* Other processes find an unlinked segment through this descriptor, so it must be opened by
 * name. */
static bool reopen_by_name(const char *name, int *descriptor) {
  int named = dsm_os_check("shm_open", shm_open(name, O_RDWR | O_CLOEXEC, 0));
  bool good = named >= 0 && lock_shared(named) == 0;
  dsm_os_close(good ? *descriptor : named);
  if (good) *descriptor = named;
  return good;
}

static dsm_status write_mark(const dsm_os_segment *file, uint64_t mark) {
  if (mark == 0) return DSM_OK;
  DSM_TRY(dsm_os_segment_populate(file, 0, DSM_PAGE_BYTES));
  return pwrite(file->handle, &mark, sizeof mark, 0) == (ssize_t)sizeof mark
             ? DSM_OK
             : dsm_os_fail("pwrite");
}

static dsm_status create_named(const char *name, uint64_t bytes, uint64_t mark, int *descriptor) {
  draft next = {.file = {.bytes = bytes}};
  dsm_status status = open_draft(&next);
  if (status == DSM_OK) status = write_mark(&next.file, mark);
  if (status == DSM_OK) status = name_draft(&next, name);
  *descriptor = next.file.handle;
  if (status == DSM_OK || *descriptor < 0) return status;
  if (next.path[0]) unlink(next.path);
  close(*descriptor);
  return status;
}

dsm_status dsm_os_segment_create(const char *name, uint64_t bytes, uint64_t mark, bool exclusive,
                                 dsm_os_segment *out) {
  int descriptor;
  dsm_status status;
  do status = create_named(name, bytes, mark, &descriptor);
  while (status == DSM_RETRY);
  DSM_TRY(status);
  if (!exclusive && !reopen_by_name(name, &descriptor)) status = DSM_OS;
  if (status == DSM_OK) status = dsm_os_linux_map_segment(descriptor, bytes, out);
  if (status == DSM_OK) return DSM_OK;
  int saved = errno;
  shm_unlink(name);
  close(descriptor);
  errno = saved;
  return status;
}

dsm_status dsm_os_segment_open(const char *name, dsm_os_segment *out) {
  int descriptor = shm_open(name, O_RDWR | O_CLOEXEC, 0);
  if (descriptor < 0) return errno == ENOENT ? DSM_NO_CLUSTER : dsm_os_fail("shm_open");
  struct stat info;
  dsm_status status = DSM_OS;
  if (lock_shared(descriptor) == 0 && stat_open(descriptor, &info) == 0)
    status = still_named(identity(&info), name);
  if (status == DSM_OK)
    status = info.st_size < (off_t)DSM_PAGE_BYTES
                 ? DSM_CORRUPT
                 : dsm_os_linux_map_segment(descriptor, (uint64_t)info.st_size, out);
  if (status != DSM_OK) close(descriptor);
  return status;
}

void dsm_os_segment_close(dsm_os_segment *segment) {
  struct stat info;
  if (segment->base) munmap(segment->base, segment->bytes);
  if (segment->base && segment->handle >= 0 && ours(segment, &info)) close(segment->handle);
  *segment = (dsm_os_segment){.handle = -1};
}

dsm_status dsm_os_segment_unlink(const char *name) {
  int before = errno; /* callers clean up with this before they report errno */
  if (shm_unlink(name) < 0 && errno != ENOENT) return dsm_os_fail("shm_unlink");
  errno = before;
  return DSM_OK;
}

dsm_status dsm_os_segment_link(const dsm_os_segment *segment, const char *name) {
  char from[64], to[512];
  struct stat info;
  if (!ours(segment, &info)) return DSM_OS;
  snprintf(from, sizeof from, "/proc/self/fd/%d", segment->handle);
  snprintf(to, sizeof to, SHM_FOLDER "%s", name);
  if (linkat(AT_FDCWD, from, AT_FDCWD, to, AT_SYMLINK_FOLLOW) == 0) return DSM_OK;
  return errno == ENOENT ? DSM_NO_CLUSTER : errno == EEXIST ? DSM_EXISTS : dsm_os_fail("linkat");
}

/* Maps errno to the reason why another process's files cannot be accessed. */
static dsm_status access_failure(const char *call) {
  if (errno == ENOENT || errno == ESRCH) return DSM_NOT_FOUND;
  return errno == EACCES || errno == EPERM ? DSM_NOT_OWNER : dsm_os_fail(call);
}

/* Opens the file behind another process's descriptor. */
static dsm_status borrow_descriptor(const char *path, dsm_os_segment *out) {
  struct stat info;
  int descriptor = open(path, O_RDWR | O_CLOEXEC);
  if (descriptor < 0) return access_failure("open(/proc/PID/fd)");
  dsm_status status = DSM_OS;
  if (lock_shared(descriptor) == 0 && stat_open(descriptor, &info) == 0)
    status = info.st_size < (off_t)DSM_PAGE_BYTES
                 ? DSM_NOT_FOUND
                 : dsm_os_linux_map_segment(descriptor, (uint64_t)info.st_size, out);
  if (status != DSM_OK) close(descriptor);
  return status;
}

dsm_status dsm_os_segment_borrow(const char *name, const dsm_os_process *process, uint32_t nth,
                                 dsm_os_segment *out) {
  char folder[64], path[384], target[512], wanted[512];
  snprintf(folder, sizeof folder, "/proc/%u/fd", process->pid);
  snprintf(wanted, sizeof wanted, SHM_FOLDER "%s (deleted)", name);
  DIR *entries = opendir(folder);
  if (!entries) return access_failure("opendir(/proc/PID/fd)");
  dsm_status status = DSM_NOT_FOUND;
  const struct dirent *entry;
  while (status == DSM_NOT_FOUND && (errno = 0, entry = readdir(entries))) {
    snprintf(path, sizeof path, "%s/%s", folder, entry->d_name);
    ssize_t length = readlink(path, target, sizeof target - 1);
    if (length <= 0) continue;
    target[length] = 0;
    if (strcmp(target, wanted) == 0 && nth-- == 0) status = borrow_descriptor(path, out);
  }
  if (status == DSM_NOT_FOUND && errno) status = access_failure("readdir(/proc/PID/fd)");
  closedir(entries);
  return status;
}

dsm_status dsm_os_segment_regrow(const char *name, uint64_t bytes) {
  struct stat info;
  int descriptor = shm_open(name, O_RDWR | O_CLOEXEC, 0);
  if (descriptor < 0) return errno == ENOENT ? DSM_NO_CLUSTER : dsm_os_fail("shm_open");
  dsm_status status = stat_open(descriptor, &info) == 0 ? DSM_OK : DSM_OS;
  if (status == DSM_OK && (uint64_t)info.st_size < bytes) {
    dsm_os_segment file = {.bytes = bytes, .file = identity(&info), .handle = descriptor};
    status = ftruncate(descriptor, (off_t)bytes) == 0 ? dsm_os_segment_populate(&file, 0, bytes)
                                                      : dsm_os_fail("ftruncate");
  }
  close(descriptor);
  return status;
}

dsm_status dsm_os_segment_size(const char *name, uint64_t *bytes) {
  struct stat info;
  DSM_TRY(stat_named(name, &info));
  *bytes = (uint64_t)info.st_size;
  return DSM_OK;
}

dsm_status dsm_os_segment_named(const char *name, const dsm_os_segment *segment) {
  return still_named(segment->file, name);
}

dsm_status dsm_os_segment_unlink_own(const char *name, const dsm_os_segment *segment) {
  dsm_status status = still_named(segment->file, name);
  return status == DSM_OK           ? dsm_os_segment_unlink(name)
         : status == DSM_NO_CLUSTER ? DSM_OK
                                    : status;
}

/* Whether the range fits, with a reserve for late readers of released memory. The kernel would kill
 * a reader for which it has no page. */
static bool has_space(int descriptor, uint64_t bytes) {
  struct statvfs info;
  if (fstatvfs(descriptor, &info) == 0 && info.f_blocks != 0) { /* 0 for a memory file */
    uint64_t spare = (uint64_t)info.f_blocks * info.f_frsize / 64;
    if (spare > SHM_SPARE_BYTES_MAX) spare = SHM_SPARE_BYTES_MAX;
    if ((uint64_t)info.f_bavail * info.f_frsize < bytes + spare) return false;
  }
  return bytes <= dsm_os_linux_memory_available(bytes); /* slower, because it reads files */
}

/* A range that is already backed needs no space. If the kernel does not report holes, a page is
 * left to fallocate, so that a process can attach to a full store. */
static bool needs_space(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes) {
  off_t hole = lseek(segment->handle, (off_t)offset, SEEK_HOLE);
  if (hole < 0 && errno == EINVAL) return bytes > DSM_PAGE_BYTES;
  return hole < (off_t)(offset + bytes);
}

/* Before Linux 6.11, any signal makes tmpfs undo the whole call. Under a periodic timer, such as a
 * profiler's, a long range would thus never be finished. */
static int allocate_range(int descriptor, uint64_t offset, uint64_t bytes) {
  int result = posix_fallocate(descriptor, (off_t)offset, (off_t)bytes);
  if (result != EINTR) return result;
  sigset_t all, before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  do result = posix_fallocate(descriptor, (off_t)offset, (off_t)bytes);
  while (result == EINTR); /* the process was stopped */
  pthread_sigmask(SIG_SETMASK, &before, NULL);
  return result;
}

dsm_status dsm_os_segment_populate(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes) {
  if (offset > segment->bytes || bytes > segment->bytes - offset) return DSM_USAGE;
  struct stat info;
  if (!ours(segment, &info)) return DSM_OS;
  if (!has_space(segment->handle, bytes) && needs_space(segment, offset, bytes))
    return DSM_STORE_FULL;
  int result = allocate_range(segment->handle, offset, bytes);
  if (result == 0) return DSM_OK;
  errno = result;
  return result == ENOSPC || result == ENOMEM || result == EFBIG ? DSM_STORE_FULL
                                                                 : dsm_os_fail("fallocate");
}

static bool punch_hole(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes) {
  struct stat info;
  int result = -1;
  while (ours(segment, &info) &&
         (result = fallocate(segment->handle, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE,
                             (off_t)offset, (off_t)bytes)) < 0 &&
         errno == EINTR)
    continue;
  return result == 0;
}

void dsm_os_segment_discard(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes) {
  /* The range must be zero in any case, because its next user relies on that. */
  if (!punch_hole(segment, offset, bytes) && segment->base)
    memset(segment->base + offset, 0, bytes);
}

bool dsm_os_segment_can_discard(const dsm_os_segment *segment) {
  return punch_hole(segment, segment->bytes, 1); /* beyond the end */
}

bool dsm_os_segment_truncated(const dsm_os_segment *segment) {
  struct stat info;
  return ours(segment, &info) && (uint64_t)info.st_size < segment->bytes;
}

dsm_status dsm_os_segment_alone(const char *name, bool *alone) {
  int descriptor = shm_open(name, O_RDWR | O_CLOEXEC, 0);
  *alone = false;
  if (descriptor < 0) return errno == ENOENT ? DSM_NO_CLUSTER : dsm_os_fail("shm_open");
  /* A sweeper holds the lock for a few microseconds. That is not presence, so retry. */
  dsm_status status = DSM_OK;
  for (int attempt = 0; attempt < PRESENCE_POLLS && !*alone; attempt++) {
    if (attempt > 0) usleep(PRESENCE_POLL_US);
    *alone = flock(descriptor, LOCK_EX | LOCK_NB) == 0;
    status = *alone || errno == EWOULDBLOCK ? DSM_OK : dsm_os_fail("flock");
  }
  close(descriptor);
  return status;
}

dsm_status dsm_os_segment_sweep(const char *name, bool *removed) {
  struct stat info;
  int descriptor = shm_open(name, O_RDWR | O_CLOEXEC, 0);
  *removed = false;
  if (descriptor < 0) return errno == ENOENT ? DSM_OK : dsm_os_fail("shm_open");
  if (flock(descriptor, LOCK_EX | LOCK_NB) == 0 && stat_open(descriptor, &info) == 0 &&
      still_named(identity(&info), name) == DSM_OK)
    *removed = shm_unlink(name) == 0;
  close(descriptor);
  return DSM_OK;
}

uint64_t dsm_os_available_bytes(void) {
  struct statvfs info;
  uint64_t memory = dsm_os_linux_memory_available(UINT64_MAX);
  if (statvfs(SHM_FOLDER, &info) < 0) return memory;
  uint64_t available = (uint64_t)info.f_bavail * info.f_frsize;
  return available < memory ? available : memory;
}

uint64_t dsm_os_capacity_bytes(void) {
  struct statvfs info;
  uint64_t memory = dsm_os_linux_memory_total();
  if (statvfs(SHM_FOLDER, &info) < 0) return memory;
  uint64_t capacity = (uint64_t)info.f_blocks * info.f_frsize;
  return capacity < memory ? capacity : memory;
}
