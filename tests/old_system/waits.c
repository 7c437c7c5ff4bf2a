/* The timed waits across processes. run.py loads one build of this file under both C libraries. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../../csrc/os/os.h"
#include "../c/check_main.h"

#define LONG_WAIT_MS 1000000 /* a lost wake-up exceeds the timeout of run.py */
#define SHORT_WAIT_MS 30
#define CHILDREN 4
#define ROUNDS 5000

extern void pthread_mutex_clocklock(void) __attribute__((weak));
extern void sem_clockwait(void) __attribute__((weak));

typedef struct {
  dsm_os_mutex_shm mutex;
  dsm_os_semaphore_shm request, reply;
  uint64_t count;
} shared_state;

static void await_sleep(pid_t pid) {
  dsm_os_process process;
  dsm_os_process_of((uint32_t)pid, &process);
  while (dsm_os_process_state(&process) != 'S') dsm_os_pause(1000);
}

static void add_under_lock(shared_state *state, uint32_t wait_ms) {
  for (int round = 0; round < ROUNDS; round++) {
    while (dsm_os_mutex_wait(&state->mutex, wait_ms) == DSM_OS_LOCK_BUSY) continue;
    uint64_t count = state->count;
    if (round % 50 == 0) dsm_os_pause(1000);
    state->count = count + 1;
    dsm_os_mutex_unlock(&state->mutex);
  }
}

/* The first child often gives up, which must not leave the others asleep. */
static void check_contention(shared_state *state) {
  for (int child = 0; child < CHILDREN; child++) {
    if (fork()) continue;
    add_under_lock(state, child ? LONG_WAIT_MS : 1);
    _exit(0);
  }
  while (wait(NULL) > 0) continue;
  CHECK_EQUAL(state->count, CHILDREN * ROUNDS);
}

/* One unlock wakes one sleeper, and each of them must wake the next. */
static void check_chain_of_sleepers(shared_state *state) {
  CHECK_EQUAL(dsm_os_mutex_try(&state->mutex), DSM_OS_LOCK_TAKEN);
  for (int child = 0; child < CHILDREN; child++) {
    pid_t pid = fork();
    if (!pid) {
      dsm_os_mutex_wait(&state->mutex, LONG_WAIT_MS);
      dsm_os_mutex_unlock(&state->mutex);
      _exit(0);
    }
    await_sleep(pid);
  }
  dsm_os_mutex_unlock(&state->mutex);
  for (int status; wait(&status) > 0;) CHECK_EQUAL(status, 0);
}

/* The child holds the mutex and answers posts. After the last one, it dies once we sleep. */
static void hold_and_answer(shared_state *state) {
  dsm_os_mutex_try(&state->mutex);
  for (int round = 0; round <= ROUNDS; round++) {
    dsm_os_semaphore_post(&state->reply);
    while (!dsm_os_semaphore_wait(&state->request, LONG_WAIT_MS * 1000)) continue;
  }
  await_sleep(getppid());
  raise(SIGKILL);
}

static void check_posts_timeouts_and_death(shared_state *state) {
  CHECK(!dsm_os_semaphore_wait(&state->request, 0) && !dsm_os_semaphore_wait(&state->reply, 0));
  if (!fork()) hold_and_answer(state);
  for (int round = 0; round <= ROUNDS; round++) {
    if (round) dsm_os_semaphore_post(&state->request);
    while (!dsm_os_semaphore_wait(&state->reply, LONG_WAIT_MS * 1000)) continue;
  }
  uint64_t start_ns = dsm_os_monotonic_ns();
  CHECK(!dsm_os_semaphore_wait(&state->reply, SHORT_WAIT_MS * 1000));
  CHECK(dsm_os_monotonic_ns() - start_ns >= SHORT_WAIT_MS * 1000000);
  start_ns = dsm_os_monotonic_ns();
  CHECK_EQUAL(dsm_os_mutex_wait(&state->mutex, SHORT_WAIT_MS), DSM_OS_LOCK_BUSY);
  CHECK(dsm_os_monotonic_ns() - start_ns >= SHORT_WAIT_MS * 1000000);
  dsm_os_semaphore_post(&state->request);
  CHECK_EQUAL(dsm_os_mutex_wait(&state->mutex, LONG_WAIT_MS), DSM_OS_LOCK_OWNER_DIED);
  wait(NULL);
}

int check_waits(bool has_calls) {
  /* A reference without a version must bind to the default one. */
  CHECK((void *)pthread_mutex_clocklock == dlsym(RTLD_DEFAULT, "pthread_mutex_clocklock"));
  CHECK((void *)sem_clockwait == dlsym(RTLD_DEFAULT, "sem_clockwait"));
  CHECK_EQUAL(pthread_mutex_clocklock != NULL, has_calls);
  CHECK_EQUAL(sem_clockwait != NULL, has_calls);
  shared_state *state =
      mmap(NULL, sizeof *state, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  CHECK_EQUAL(dsm_os_mutex_init(&state->mutex), DSM_OK);
  check_contention(state);
  check_chain_of_sleepers(state);
  check_posts_timeouts_and_death(state);
  return check_result(has_calls ? "waits of glibc" : "fallback waits");
}
