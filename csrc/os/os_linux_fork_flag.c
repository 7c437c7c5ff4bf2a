/* Fork flags on Linux: a page that the kernel wipes in a forked child.
 *
 * gVisor lacks MADV_WIPEONFORK. A fork handler then clears the flags. Their list only grows and has
 * no lock, so a fork finds it intact at any moment. A closed flag stays listed and is reused.
 */
#define _GNU_SOURCE
#include <pthread.h>
#include <sys/mman.h>

#include "../base/limits.h"
#include "os.h"
#include "os_failure.h"

enum { UNLISTED, LISTED_OPEN, LISTED_CLOSED };

typedef struct fork_flag {
  uint32_t value;
  dsm_atomic_u32 state;
  struct fork_flag *next;
} fork_flag;

static dsm_atomic_u64 newest_flag; /* a fork handler has no argument */

static fork_flag *first_listed(void) {
  return (fork_flag *)(uintptr_t)dsm_load_acquire_u64(&newest_flag);
}

static void clear_listed(void) {
  for (fork_flag *flag = first_listed(); flag; flag = flag->next) flag->value = 0;
}

static fork_flag *reuse_listed(void) {
  for (fork_flag *flag = first_listed(); flag; flag = flag->next) {
    uint32_t closed = LISTED_CLOSED;
    if (dsm_cas_acq_rel_u32(&flag->state, &closed, LISTED_OPEN)) return flag;
  }
  return NULL;
}

/* Two threads may both register the handler, which is harmless. */
static dsm_status add_to_list(fork_flag *flag) {
  uint64_t newest = dsm_load_acquire_u64(&newest_flag);
  int error = newest ? 0 : pthread_atfork(NULL, NULL, clear_listed);
  if (error) return dsm_os_fail_with("pthread_atfork", error);
  dsm_store_relaxed_u32(&flag->state, LISTED_OPEN);
  do flag->next = (fork_flag *)(uintptr_t)newest;
  while (!dsm_cas_acq_rel_u64(&newest_flag, &newest, (uintptr_t)flag));
  return DSM_OK;
}

static fork_flag *create_flag(void) {
  fork_flag *flag =
      mmap(NULL, DSM_PAGE_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (flag == MAP_FAILED) {
    dsm_os_fail("mmap");
    return NULL;
  }
  if (madvise(flag, DSM_PAGE_BYTES, MADV_WIPEONFORK) == 0 || add_to_list(flag) == DSM_OK)
    return flag;
  munmap(flag, DSM_PAGE_BYTES);
  return NULL;
}

const volatile uint32_t *dsm_os_fork_flag_open(void) {
  fork_flag *flag = reuse_listed();
  if (!flag && !(flag = create_flag())) return NULL;
  flag->value = 1;
  return &flag->value;
}

void dsm_os_fork_flag_close(const volatile uint32_t *value) {
  fork_flag *flag = (fork_flag *)(uintptr_t)value;
  if (!flag) return;
  if (dsm_load_relaxed_u32(&flag->state) == UNLISTED)
    munmap(flag, DSM_PAGE_BYTES);
  else
    dsm_store_release_u32(&flag->state, LISTED_CLOSED);
}
