/* The user of this process and the owners of segments on Linux. */
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <grp.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "os.h"
#include "os_filter.h"
#include "os_linux_file.h"

#define SEMAPHORE_PREFIX "sem."

unsigned dsm_os_user(void) {
  return (unsigned)geteuid();
}

unsigned dsm_os_real_user(void) {
  return (unsigned)getuid();
}

unsigned dsm_os_group(void) {
  return (unsigned)getegid();
}

/* Whether the permission bits let that user run this process's program. */
static bool may_run_program(unsigned user, unsigned group) {
  char path[PATH_MAX];
  ssize_t length = readlink("/proc/self/exe", path, sizeof path - 1);
  if (length <= 0 || path[0] != '/') return true;
  for (char *end = path + length; end > path; end = strrchr(path, '/')) {
    struct stat info;
    *end = 0;
    if (stat(path, &info) < 0) continue;
    mode_t bit = info.st_uid == user ? S_IXUSR : info.st_gid == group ? S_IXGRP : S_IXOTH;
    if (!(info.st_mode & bit)) return false;
  }
  return true;
}

/* The kernel hides the descriptors of a process that has changed its user, but peers need ours. */
void dsm_os_user_switch(unsigned user, unsigned group) {
  if (!may_run_program(user, group)) return;
  (void)!setgroups(0, NULL); /* a user namespace may forbid it */
  if (setresgid(group, group, group) == 0 && setresuid(user, user, user) == 0)
    prctl(PR_SET_DUMPABLE, 1ul, 0ul, 0ul, 0ul);
}

bool dsm_os_name_owner(const char *name, unsigned *user) {
  char path[512];
  struct stat info;
  snprintf(path, sizeof path, SHM_FOLDER "%s", name);
  if (lstat(path, &info) < 0) return false;
  *user = info.st_uid;
  return true;
}

bool dsm_os_segment_owner(const dsm_os_segment *segment, unsigned *user) {
  struct stat info;
  if (!ours(segment, &info)) return false;
  *user = info.st_uid;
  return true;
}

void dsm_os_segment_chown(const dsm_os_segment *segment, unsigned user) {
  struct stat info;
  if (ours(segment, &info) && dsm_os_may_call(DSM_OS_CALL_CHOWN))
    (void)!fchown(segment->handle, user, (gid_t)-1);
}

/* Any user can create names in the directory, so links are not followed and the open file is
 * checked. */
static void chown_entry(int folder, const char *name, unsigned user) {
  struct stat info;
  int file = openat(folder, name, O_PATH | O_NOFOLLOW | O_CLOEXEC);
  if (file < 0) return;
  if (fstat(file, &info) == 0 && S_ISREG(info.st_mode) && info.st_uid == geteuid())
    (void)!fchownat(file, "", user, (gid_t)-1, AT_EMPTY_PATH);
  close(file);
}

void dsm_os_segments_chown(const char *name, unsigned user) {
  if (!dsm_os_may_call(DSM_OS_CALL_CHOWN)) return;
  const char *stem = name + 1;
  size_t length = strlen(stem), skipped = strlen(SEMAPHORE_PREFIX);
  DIR *folder = opendir(SHM_FOLDER);
  if (!folder) return;
  for (const struct dirent *entry; (entry = readdir(folder));) {
    const char *rest = entry->d_name;
    if (strncmp(rest, SEMAPHORE_PREFIX, skipped) == 0) rest += skipped;
    if (strncmp(rest, stem, length) == 0 && rest[length] == '-')
      chown_entry(dirfd(folder), entry->d_name, user);
  }
  closedir(folder);
}
