/* A preloaded library that removes the time slices from the futex waits of chosen threads.
 *
 * A lost wake-up normally costs one slice, which a test cannot distinguish from a busy machine.
 * In these threads it blocks forever.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/futex.h>
#include <sys/syscall.h>

static _Thread_local int chosen;
static _Atomic int waits;

void choose_thread(void) {
  chosen = 1;
}

int count_waits(void) {
  return waits;
}

long syscall(long number, long word, long operation, long value, long limit, long fifth,
             long sixth) {
  long (*original)(long, ...) = dlsym(RTLD_NEXT, "syscall");
  if (chosen && number == SYS_futex && (int)operation == FUTEX_WAIT) {
    limit = 0;
    waits++;
  }
  return original(number, word, operation, value, limit, fifth, sixth);
}
