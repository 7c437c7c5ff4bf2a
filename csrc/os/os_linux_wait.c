/* Robust mutexes, waits on words, events and threads on Linux.
 *
 * The mutexes are process-shared robust pthread mutexes. The kernel walks an exiting thread's
 * robust list before it tears down the process's memory. The next locker thus learns of the death
 * immediately, without a service thread and without false positives (I-4, I-6).
 */
#define _GNU_SOURCE
#include "os.h"
#include "os_mutex_holder.h"

#include <errno.h>
#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include "../base/check.h"
#include "os_failure.h"
#include "os_linux_thread.h"
#include "../base/copy.h"
#include "../base/limits.h"

#define POLLED_MAX 64

_Static_assert(sizeof(pthread_mutex_t) <= DSM_OS_MUTEX_BYTES, "the mutex fits its room");

static pthread_mutex_t *as_mutex(dsm_os_mutex_shm *mutex) {
  return (pthread_mutex_t *)(void *)mutex;
}

dsm_status dsm_os_mutex_init(dsm_os_mutex_shm *mutex) {
  pthread_mutexattr_t attributes;
  if (pthread_mutexattr_init(&attributes) != 0)
    return dsm_os_fail_with("pthread_mutexattr_init", ENOMEM);
  pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
  pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
  int result = pthread_mutex_init(as_mutex(mutex), &attributes);
  pthread_mutexattr_destroy(&attributes);
  return result == 0 ? DSM_OK : dsm_os_fail_with("pthread_mutex_init", result);
}

static dsm_os_lock outcome(int result) {
  if (result == 0) return DSM_OS_LOCK_TAKEN;
  if (result == EOWNERDEAD) return DSM_OS_LOCK_OWNER_DIED;
  return DSM_OS_LOCK_BUSY;
}

dsm_os_lock dsm_os_mutex_try(dsm_os_mutex_shm *mutex) {
  return outcome(pthread_mutex_trylock(as_mutex(mutex)));
}

/* ThreadSanitizer does not intercept pthread_mutex_clocklock, and would consider such locks not
 * held. It does intercept the call that uses the realtime clock. */
#ifdef DSM_COPY_ATOMIC
#define WAIT_CLOCK CLOCK_REALTIME
#define LOCK_UNTIL(mutex, until) pthread_mutex_timedlock(mutex, until)
#else
#define WAIT_CLOCK CLOCK_MONOTONIC
#define LOCK_UNTIL(mutex, until) pthread_mutex_clocklock(mutex, WAIT_CLOCK, until)
#endif

#if defined(__GLIBC__) && __GLIBC__ == 2 && __GLIBC_MINOR__ < 30
#define MAY_LACK_CLOCKLOCK
/* The loader binds this if the running glibc has it. */
extern int pthread_mutex_clocklock(pthread_mutex_t *, clockid_t, const struct timespec *)
    __attribute__((weak));

/* pthread_mutex_timedlock would oversleep by as much as the wall clock is set back. So this sleeps
 * on the lock word, by the kernel's protocol for robust futexes. An unlock clears FUTEX_WAITERS and
 * wakes one thread, which must set the bit again for the others, even if it then gives up. */
static dsm_os_lock wait_on_lock_word(dsm_os_mutex_shm *mutex, uint32_t wait_ms) {
  dsm_atomic_u32 *word = (dsm_atomic_u32 *)(void *)&as_mutex(mutex)->__data.__lock;
  uint64_t deadline_ns = dsm_os_monotonic_ns() + (uint64_t)wait_ms * 1000000;
  for (;;) {
    int result = pthread_mutex_trylock(as_mutex(mutex));
    uint32_t seen = dsm_load_acquire_u32(word);
    while (seen && !dsm_cas_acq_rel_u32(word, &seen, seen | FUTEX_WAITERS)) continue;
    if (result != EBUSY) return outcome(result);
    if (!seen) continue;
    uint64_t now_ns = dsm_os_monotonic_ns();
    if (now_ns >= deadline_ns) return DSM_OS_LOCK_BUSY;
    uint64_t left_us = (deadline_ns - now_ns + 999) / 1000;
    if (!(seen & FUTEX_OWNER_DIED))
      dsm_os_word_wait(word, seen | FUTEX_WAITERS, left_us < INT_MAX ? (uint32_t)left_us : INT_MAX);
  }
}
#endif

dsm_os_lock dsm_os_mutex_wait(dsm_os_mutex_shm *mutex, uint32_t wait_ms) {
#ifdef MAY_LACK_CLOCKLOCK
  if (!pthread_mutex_clocklock) return wait_on_lock_word(mutex, wait_ms);
#endif
  struct timespec until;
  clock_gettime(WAIT_CLOCK, &until);
  until.tv_nsec += (long)(wait_ms % 1000) * 1000000;
  until.tv_sec += wait_ms / 1000 + until.tv_nsec / 1000000000;
  until.tv_nsec %= 1000000000;
  return outcome(LOCK_UNTIL(as_mutex(mutex), &until));
}

void dsm_os_mutex_consistent(dsm_os_mutex_shm *mutex) {
  pthread_mutex_consistent(as_mutex(mutex));
}

void dsm_os_mutex_unlock(dsm_os_mutex_shm *mutex) {
  int result = pthread_mutex_unlock(as_mutex(mutex));
  DSM_ASSERT(result == 0);
}

/* The kernel marks a thread's locks before its id is freed, so a lock with a nonexistent holder is
 * corrupt. This relies on glibc's layout. With another C library, nothing is repaired. */
bool dsm_os_mutex_repair(dsm_os_mutex_shm *mutex) {
#ifdef __GLIBC__
  dsm_os_mutex_shm initial = {0};
  pthread_mutex_t *real = as_mutex(mutex);
  dsm_atomic_u32 *word = (dsm_atomic_u32 *)(void *)&real->__data.__lock;
  uint32_t seen = dsm_load_acquire_u32(word);
  if (dsm_os_mutex_init(&initial) != DSM_OK) return false;
  int kind = as_mutex(&initial)->__data.__kind;
  bool sound = real->__data.__kind == kind;
  /* A mutex of another kind stores its holder's id next to the lock word. */
  uint32_t holder = sound ? seen & FUTEX_TID_MASK : (uint32_t)real->__data.__owner & FUTEX_TID_MASK;
  bool idle = sound ? seen == 0 || seen & FUTEX_OWNER_DIED : seen != 0;
  if (holder ? dsm_os_thread_exists(holder) : idle) return false;
  /* If the holder of a sound mutex has just unlocked it and exited, the swap fails. */
  if (!sound) real->__data.__kind = kind;
  return dsm_cas_acq_rel_u32(word, &seen, (seen & FUTEX_WAITERS) | FUTEX_OWNER_DIED);
#else
  (void)mutex;
  return false;
#endif
}

bool dsm_os_mutex_holder_stopped(dsm_os_mutex_shm *mutex) {
#ifdef __GLIBC__
  dsm_atomic_u32 *word = (dsm_atomic_u32 *)(void *)&as_mutex(mutex)->__data.__lock;
  dsm_os_process holder;
  dsm_os_process_of(dsm_load_acquire_u32(word) & FUTEX_TID_MASK, &holder);
  char state = dsm_os_process_state(&holder);
  return state == 'T' || state == 't';
#else
  (void)mutex;
  return false;
#endif
}

void dsm_os_word_wait(const dsm_atomic_u32 *word, uint32_t expected, uint32_t wait_us) {
  struct timespec limit = {.tv_sec = wait_us / 1000000,
                           .tv_nsec = (long)(wait_us % 1000000) * 1000};
  syscall(SYS_futex, word, FUTEX_WAIT, expected, &limit, NULL, 0);
}

void dsm_os_word_wake(const dsm_atomic_u32 *word, uint32_t waiters) {
  int count = waiters > INT_MAX ? INT_MAX : (int)waiters;
  syscall(SYS_futex, word, FUTEX_WAKE, count, NULL, NULL, 0);
}

int dsm_os_poller_open(void) {
  return dsm_os_check("epoll_create1", epoll_create1(EPOLL_CLOEXEC));
}

bool dsm_os_poller_add(int poller, int descriptor, uint32_t tag) {
  struct epoll_event event = {.events = EPOLLIN, .data = {.u32 = tag}};
  return dsm_os_check("epoll_ctl", epoll_ctl(poller, EPOLL_CTL_ADD, descriptor, &event)) == 0;
}

void dsm_os_poller_remove(int poller, int descriptor) {
  if (descriptor >= 0) epoll_ctl(poller, EPOLL_CTL_DEL, descriptor, NULL);
}

unsigned dsm_os_poller_wait(int poller, uint32_t *tags, unsigned capacity, uint32_t wait_ms) {
  struct epoll_event events[POLLED_MAX];
  int limit = capacity < POLLED_MAX ? (int)capacity : POLLED_MAX;
  int found = epoll_wait(poller, events, limit, (int)wait_ms);
  for (int i = 0; i < found; i++) tags[i] = events[i].data.u32;
  return found > 0 ? (unsigned)found : 0;
}

int dsm_os_event_open(void) {
  return dsm_os_check("eventfd", eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK));
}

void dsm_os_event_set(int event) {
  uint64_t one = 1;
  ssize_t written = write(event, &one, sizeof one);
  (void)written; /* a full counter is already readable */
}

void dsm_os_close(int descriptor) {
  if (descriptor >= 0) close(descriptor);
}

struct dsm_os_thread {
  pthread_t thread;
  void (*run)(void *);
  void *argument;
};

static void *thread_main(void *self) {
  struct dsm_os_thread *thread = self;
  thread->run(thread->argument);
  return NULL;
}

dsm_status dsm_os_thread_start(void (*run)(void *), void *argument, dsm_os_thread **out) {
  return dsm_os_thread_start_sized(run, argument, 0, out);
}

dsm_status dsm_os_thread_start_sized(void (*run)(void *), void *argument, uint64_t stack_bytes,
                                     dsm_os_thread **out) {
  struct dsm_os_thread *thread = malloc(sizeof *thread);
  if (!thread) return DSM_OS;
  *thread = (struct dsm_os_thread){.run = run, .argument = argument};
  sigset_t all, before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  pthread_attr_t attributes;
  pthread_attr_init(&attributes);
  if (stack_bytes) pthread_attr_setstacksize(&attributes, stack_bytes);
  int result = pthread_create(&thread->thread, &attributes, thread_main, thread);
  pthread_attr_destroy(&attributes);
  pthread_sigmask(SIG_SETMASK, &before, NULL);
  if (result != 0) {
    free(thread);
    return dsm_os_fail_with("pthread_create", result);
  }
  pthread_setname_np(thread->thread, "dsm_native"); /* Pool checks for foreign threads by name */
  *out = thread;
  return DSM_OK;
}

void dsm_os_thread_join(dsm_os_thread *thread) {
  if (!thread) return;
  pthread_join(thread->thread, NULL);
  free(thread);
}

void dsm_os_pause(uint32_t wait_us) {
  dsm_atomic_u32 never = 0;
  dsm_os_word_wait(&never, 0, wait_us);
}
