/* Single-steps the release build through the calls of a hash table.
 *
 * After each instruction that changes the table's file, a copy gets the marks that the kernel would
 * leave in the locks of a dead process, and a survivor verifies that copy.
 */
#define _GNU_SOURCE
#include <linux/futex.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/user.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../../csrc/os/os_growing_file.h"
#include "../../csrc/os/os_memory_file.h"
#include "../c/hashtable_scenario.h"
#include "snapshot.h"

#define BYTES_MAX (4u << 20)
#define BREAKPOINT_CODE 0xCC

static uint8_t shadow[BYTES_MAX];

static dsm_os_segment create_file(void) {
  dsm_os_segment file;
  if (dsm_os_growing_file_adopt(dsm_os_memory_file_open(), &file) != DSM_OK) give_up("no file");
  return file;
}

static void mark_owner_dead(dsm_ht_lock_shm *lock) {
  uint32_t word;
  memcpy(&word, &lock->mutex, sizeof word);
  if (word & FUTEX_TID_MASK) word = FUTEX_OWNER_DIED;
  memcpy(&lock->mutex, &word, sizeof word);
}

static const char *verify_copy(dsm_ht *copy, uint64_t bytes) {
  if (!dsm_os_memory_file_write(copy->file.handle, 0, shadow, bytes)) give_up("cannot copy");
  mark_owner_dead(&copy->shared->pool.lock);
  for (unsigned number = 0; number <= DSM_HT_REGISTRY; number++)
    mark_owner_dead(&copy->shared->shards[number].lock);
  return table_verify(copy);
}

/* Returns the address of the child's next instruction. */
static const uint8_t *resume(pid_t child, enum __ptrace_request how) {
  struct user_regs_struct registers;
  int status;
  if (how != PTRACE_TRACEME) ptrace(how, child, NULL, NULL);
  if (waitpid(child, &status, 0) < 0 || !WIFSTOPPED(status) || WSTOPSIG(status) != SIGTRAP)
    give_up("the stepped process ended");
  ptrace(PTRACE_GETREGS, child, NULL, &registers);
  return (const uint8_t *)registers.rip; /* the child is a fork, so the code is here too */
}

/* The request for memory reads files of the kernel and stores nothing, so it is one step. */
static const uint8_t *step_over_call(pid_t child) {
  struct user_regs_struct registers;
  ptrace(PTRACE_GETREGS, child, NULL, &registers);
  uint64_t back = (uint64_t)ptrace(PTRACE_PEEKDATA, child, registers.rsp, NULL);
  uint64_t code = (uint64_t)ptrace(PTRACE_PEEKDATA, child, back, NULL);
  ptrace(PTRACE_POKEDATA, child, back, (code & ~0xFFull) | BREAKPOINT_CODE);
  resume(child, PTRACE_CONT);
  ptrace(PTRACE_POKEDATA, child, back, code);
  ptrace(PTRACE_POKEUSER, child, offsetof(struct user_regs_struct, rip), back);
  return (const uint8_t *)back;
}

static pid_t start_victim(dsm_ht *table) {
  fflush(NULL);
  pid_t child = fork();
  if (child < 0) give_up("cannot fork");
  if (child) return child;
  if (ptrace(PTRACE_TRACEME, 0, NULL, NULL) < 0) give_up("cannot be traced");
  __asm__ volatile("int3" ::: "memory");
  table_operate(table);
  __asm__ volatile("int3" ::: "memory");
  _exit(0);
}

static bool step_through(const table_scenario *scenario) {
  dsm_os_segment file = create_file(), other = create_file();
  dsm_ht table, copy;
  uint8_t *live;
  table_prepare(scenario, &table, &file);
  if (dsm_os_growing_file_map(&file, 0, BYTES_MAX, &live) || dsm_ht_open(&copy, &other))
    give_up("cannot map");
  pid_t child = start_victim(&table);
  const uint8_t *next = resume(child, PTRACE_TRACEME);
  ptrace(PTRACE_SETOPTIONS, child, NULL, PTRACE_O_EXITKILL);
  unsigned steps = 0, states = 0;
  const char *wrong = NULL;
  for (; !wrong && *next != BREAKPOINT_CODE; steps++) {
    bool is_backing = (uintptr_t)next == (uintptr_t)dsm_os_growing_file_back;
    next = is_backing ? step_over_call(child) : resume(child, PTRACE_SINGLESTEP);
    uint64_t bytes = dsm_load_relaxed_u64(&table.shared->backed);
    if (!memcmp(shadow, live, bytes)) continue;
    memcpy(shadow, live, bytes);
    wrong = verify_copy(&copy, bytes);
    states++;
  }
  kill(child, SIGKILL);
  waitpid(child, NULL, 0);
  if (!wrong) wrong = states ? table_verify(&table) : "nothing has changed";
  printf("hash table, %s: %u instructions, %u states, %s\n", scenario->name, steps, states,
         wrong ? wrong : "all recovered");
  dsm_os_growing_file_unmap(live, BYTES_MAX);
  dsm_ht_close(&table);
  dsm_ht_close(&copy);
  close(file.handle);
  close(other.handle);
  return !wrong;
}

int main(void) {
  bool has_failed = false;
  for (const table_scenario *scenario = table_scenarios; scenario->name; scenario++)
    has_failed |= !step_through(scenario);
  return has_failed;
}
