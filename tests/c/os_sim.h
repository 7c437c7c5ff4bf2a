/* The test interface of the simulated kernel.
 *
 * os_sim*.c implement os.h in one thread of one real process. Segments are private memory whose
 * pages are inaccessible until they are backed, so an access to unbacked memory faults immediately.
 * The clock advances when a process waits, and memory has a budget. Simulated processes take turns,
 * and the test decides which one runs and which are dead. A kill during a call is a jump out of it
 * (base/crash.h), followed by dsm_sim_process_kill.
 *
 * I  the same seed and the same calls produce the same bytes
 * I  all processes map a segment at the same address. Closing it in one does not affect the others
 * I  a process that waits or yields a million times in one turn is considered hung, and aborts
 * I  a lock reports its owner's death once, and must be marked consistent before it is unlocked
 *
 * A thread runs when it is joined. It has been asked to stop by then, so it runs one round. The
 * world is a file-scope object because it represents the kernel and is not engine state.
 */
#ifndef OS_SIM_H
#define OS_SIM_H

#include "../../csrc/os/os.h"

/* Discards the previous world and starts an empty one with one running process. */
void dsm_sim_start(uint64_t seed);
/* Unmaps everything. */
void dsm_sim_stop(void);

/* Creates a live process and returns its pid. */
uint32_t dsm_sim_process_new(void);
/* Pid of the process that runs. */
uint32_t dsm_sim_process_pid(void);
/* That process makes all further calls. */
void dsm_sim_process_run(uint32_t pid);
/* The process is dead: its mappings and presence locks are gone, its mutexes report it. */
void dsm_sim_process_kill(uint32_t pid);
/* Starts the process's exit: its service thread is gone, but the process still exists. */
void dsm_sim_process_end(uint32_t pid);
/* As SIGSTOP and SIGCONT: the process is alive, and keeps what it holds. */
void dsm_sim_process_freeze(uint32_t pid, bool frozen);

void dsm_sim_clock_advance(uint64_t ns);
/* Selects the PID namespace of all later calls. The initial one is 0. */
void dsm_sim_namespace_set(uint64_t number);
/* Sets the running process's CPU. Each process starts on its own. */
void dsm_sim_processor_set(uint32_t processor);
/* The next pause or wait on a word runs this callback, which stands for other processes, instead
 * of sleeping. */
void dsm_sim_while_waiting(void (*call)(void *argument), void *argument);

/* Sets the unit in which memory is backed and released. Call it before a segment exists. */
void dsm_sim_page_bytes_set(uint64_t bytes);
/* Bytes that can still be backed. */
void dsm_sim_available_set(uint64_t bytes);
/* Lets that many more calls for backing through and refuses the rest; UINT64_MAX: never. */
void dsm_sim_refuse_after(uint64_t calls);
/* Calls for backing so far. */
uint64_t dsm_sim_back_calls(void);
/* Allows `calls` more calls that need a descriptor or memory, and then fails the next `count` with
 * their "unknown" result. UINT64_MAX disables the failures. */
void dsm_sim_fail_after(uint64_t calls, uint64_t count);
/* The number of such calls so far. */
uint64_t dsm_sim_calls(void);
/* Bytes backed now, over all segments. */
uint64_t dsm_sim_backed_bytes(void);
/* Segments that still have a name. */
unsigned dsm_sim_named_segments(void);
/* Cuts a named segment, as truncate(2) would: dsm_os_segment_truncated is true from now on. */
void dsm_sim_truncate(const char *name);

/* Whether the page at the offset may be touched. */
bool dsm_sim_backed(const dsm_os_segment *segment, uint64_t offset);

/* Takes a snapshot of the whole world, which can be restored any number of times. */
typedef struct dsm_sim_snapshot dsm_sim_snapshot;
dsm_sim_snapshot *dsm_sim_snapshot_take(void);
void dsm_sim_snapshot_restore(const dsm_sim_snapshot *snapshot);
void dsm_sim_snapshot_free(dsm_sim_snapshot *snapshot);

#endif
