/* Stores the latest failed system call in thread-specific data.
 *
 * Each binding links its own copy of the core, and one raises the errors of another. The keys are
 * therefore a GNU unique symbol, of which the dynamic linker keeps one per process. A thread-local
 * variable would not do, because glibc aborts if it cannot allocate one at its first use.
 */
#include <errno.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>

#include "os_failure.h"

typedef struct failure_keys {
  pthread_once_t once;
  pthread_key_t call, number;
  bool exist;
} failure_keys;
_Static_assert(sizeof(failure_keys) == 16 && PTHREAD_ONCE_INIT == 0, "as it is defined below");

/* C has no syntax for a unique symbol. */
extern __attribute__((visibility("default"))) failure_keys dsm_os_failure_keys;
__asm__(".pushsection .bss\n"
        ".weak dsm_os_failure_keys\n"
        ".type dsm_os_failure_keys, %gnu_unique_object\n"
        ".size dsm_os_failure_keys, 16\n"
        ".balign 8\n"
        "dsm_os_failure_keys: .zero 16\n"
        ".popsection");

static void create_keys(void) {
  failure_keys *keys = &dsm_os_failure_keys;
  keys->exist = !pthread_key_create(&keys->call, NULL) && !pthread_key_create(&keys->number, NULL);
}

static bool has_keys(void) {
  return pthread_once(&dsm_os_failure_keys.once, create_keys) == 0 && dsm_os_failure_keys.exist;
}

dsm_status dsm_os_fail_with(const char *call, int number) {
  if (has_keys()) {
    pthread_setspecific(dsm_os_failure_keys.call, call);
    pthread_setspecific(dsm_os_failure_keys.number, (void *)(intptr_t)number);
  }
  errno = number;
  return DSM_OS;
}

dsm_status dsm_os_fail(const char *call) {
  return dsm_os_fail_with(call, errno);
}

int dsm_os_check(const char *call, int result) {
  if (result < 0) dsm_os_fail(call);
  return result;
}

const char *dsm_os_failed_call(int *number) {
  const char *call = has_keys() ? pthread_getspecific(dsm_os_failure_keys.call) : NULL;
  int recorded = call ? (int)(intptr_t)pthread_getspecific(dsm_os_failure_keys.number) : 0;
  if (*number == ENOMEM && recorded != ENOMEM) return "malloc";
  if (!call) return "shm_open or mmap"; /* another thread has failed to map a node (mem/nodes.h) */
  *number = recorded;
  return call;
}
