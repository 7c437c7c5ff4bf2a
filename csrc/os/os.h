/* The interface to the kernel. No other part of csrc/ makes a system call.
 *
 * One of two implementations is chosen at link time: os_linux.c or os_sim.c. In the simulation,
 * segments are plain memory, the clock is virtual, free space is a budget, and the test decides
 * when processes die.
 *
 *   segments    named shared memory at its full reserved size; backed before use (I-9); mode 0600
 *   presence    a shared file lock on a segment, held until exit; the sweeper takes it exclusively
 *   file locks  numbered, shared or exclusive; they belong to a segment's mapping and end with it
 *   mutex       process-shared and robust; the next owner learns of the previous owner's death
 *   words       waits for a segment word to change; a wakeup can be lost, so waits are time-sliced
 *   semaphore   POSIX, process-shared; it is only a signal, so these waits are time-sliced too
 *   processes   identified by (pid, start time), which detects a reused pid
 *   fork        a flag that is 1 in the process that opened it and 0 in its forked children
 *
 *   I  a function reports "missing", "dead" or "truncated" only if the kernel said so. A call that
 *      is interrupted, or lacks descriptors, memory or permission, proves nothing about other
 *      processes. It returns DSM_OS, or the answer that takes nothing away from any process
 */
#ifndef DSM_OS_OS_H
#define DSM_OS_OS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "../base/atomic.h"
#include "../base/status.h"

/* Closes a descriptor that any call here has given; nothing for -1. */
void dsm_os_close(int descriptor);

typedef struct dsm_os_process {
  uint32_t pid;
  uint64_t start_ticks; /* clock ticks since boot at which the process started */
} dsm_os_process;

typedef struct dsm_os_segment {
  uint8_t *base;
  uint64_t bytes;
  uint64_t file; /* identity of what the handle meant: the program may have closed it */
  int handle;
} dsm_os_segment;

/* Creates a segment of zero bytes and maps it. When its name appears we are present, its first word
 * is `mark`, and, if wanted, file lock 0 is ours alone. DSM_EXISTS, DSM_STORE_FULL. */
dsm_status dsm_os_segment_create(const char *name, uint64_t bytes, uint64_t mark, bool exclusive,
                                 dsm_os_segment *out);
/* Maps an existing segment and takes the shared presence lock. DSM_NO_CLUSTER if there is none of
 * that name; DSM_CORRUPT if it was cut to nothing; DSM_OS. */
dsm_status dsm_os_segment_open(const char *name, dsm_os_segment *out);
void dsm_os_segment_close(dsm_os_segment *segment);
/* Closes the file but keeps the address range, which then holds private zeros. Other threads may
 * access the range meanwhile. Returns false, and changes nothing, if that is not possible. */
bool dsm_os_segment_vacate(dsm_os_segment *segment);
/* Moves a mapping into a vacated range of the same size, which it then owns. False as above. */
bool dsm_os_segment_move(dsm_os_segment *segment, const dsm_os_segment *vacant);

/* A named POSIX semaphore is a segment called "/sem.NAME", which others open by sem_open("/NAME").
 * Creation fails as dsm_os_segment_create does. A post to a missing semaphore does nothing. */
dsm_status dsm_os_named_semaphore_create(const char *name, dsm_os_segment *out);
void dsm_os_named_semaphore_post(const char *name);

typedef enum dsm_os_lock_mode { DSM_OS_UNLOCKED, DSM_OS_SHARED, DSM_OS_EXCLUSIVE } dsm_os_lock_mode;
/* Changes this mapping's lock at one instant. False, and nothing is changed, if another mapping's
 * is in the way. Forked children share the mapping's locks, until they have an heir's. */
bool dsm_os_file_lock(const dsm_os_segment *segment, uint32_t number, dsm_os_lock_mode mode);
/* Whether another mapping has that file lock; true if it cannot be told. */
bool dsm_os_file_locked(const dsm_os_segment *segment, uint32_t number);
/* Before a fork: an heir, a second presence with the shared lock, for the child; -1 if there can
 * be none. Afterwards the child inherits: it puts the heir in the place of what it shares; the
 * parent closes it. */
int dsm_os_segment_hand_over(const dsm_os_segment *segment, uint32_t number);
void dsm_os_segment_inherit(const dsm_os_segment *segment, int successor);
dsm_status dsm_os_segment_unlink(const char *name);
/* Gives the segment one more name. DSM_NO_CLUSTER if it has none any more, DSM_EXISTS. */
dsm_status dsm_os_segment_link(const dsm_os_segment *segment, const char *name);
/* Maps a segment that bore the name before it was unlinked, if that process still has it open; it
 * may have several: `nth` counts from 0. DSM_NOT_FOUND if it has not, DSM_NOT_OWNER if we may not
 * look, DSM_OS. */
dsm_status dsm_os_segment_borrow(const char *name, const dsm_os_process *process, uint32_t nth,
                                 dsm_os_segment *out);
/* A file that was cut gets this size again, with memory; what was cut is zero. Who has it mapped no
 * longer ends by touching it. DSM_STORE_FULL. */
dsm_status dsm_os_segment_regrow(const char *name, uint64_t bytes);
/* Size of the named segment's file. DSM_NO_CLUSTER if there is none; DSM_OS. */
dsm_status dsm_os_segment_size(const char *name, uint64_t *bytes);
/* The same, but only if the name still means this segment, and not a later one. */
dsm_status dsm_os_segment_unlink_own(const char *name, const dsm_os_segment *segment);
/* Takes memory for the range from the kernel, or fails with DSM_STORE_FULL and takes nothing. */
dsm_status dsm_os_segment_back(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes);
/* Gives the whole pages inside the range back to the kernel and zeroes what the range holds of its
 * first and last page. */
void dsm_os_segment_discard(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes);
/* Shows the range, which must not change meanwhile, in a place of its own, where the process may
 * write and nobody else sees it: a page is copied by the first write to it. DSM_OS. */
dsm_status dsm_os_private_open(const dsm_os_segment *segment, uint64_t offset, uint64_t bytes,
                               uint8_t **out);
void dsm_os_private_close(uint8_t *start, uint64_t bytes);
/* True if the file was cut below the mapped size: touching the rest would raise SIGBUS. */
bool dsm_os_segment_truncated(const dsm_os_segment *segment);
/* DSM_OK if the name still means this segment, DSM_NO_CLUSTER once it was unlinked or replaced;
 * DSM_OS. */
dsm_status dsm_os_segment_named(const char *name, const dsm_os_segment *segment);
/* DSM_OK and *alone if no other process holds the presence lock of the named segment.
 * DSM_NO_CLUSTER if there is none; DSM_OS. */
dsm_status dsm_os_segment_alone(const char *name, bool *alone);
/* Unlinks the named segment if no process holds its presence lock; *removed tells. */
dsm_status dsm_os_segment_sweep(const char *name, bool *removed);
/* Room that the file system of the segments has left, in bytes. */
uint64_t dsm_os_available_bytes(void);
/* Size of that file system, or of the machine's memory if that is less. */
uint64_t dsm_os_capacity_bytes(void);
/* The effective user id, the real user id and the effective group id of this process. */
unsigned dsm_os_user(void);
unsigned dsm_os_real_user(void);
unsigned dsm_os_group(void);
/* Permanently changes the ids of all threads of this process, if it is permitted to. It does
 * nothing if that user cannot reach this process's program, whose libraries it may still need. */
void dsm_os_user_switch(unsigned user, unsigned group);
/* Reads the owner of a segment's file. False if there is no such file or it cannot be queried. */
bool dsm_os_name_owner(const char *name, unsigned *user);
bool dsm_os_segment_owner(const dsm_os_segment *segment, unsigned *user);
/* Changes the owner of a segment's file, if this process is permitted to. */
void dsm_os_segment_give(const dsm_os_segment *segment, unsigned user);
/* Does so for all of our segments and named semaphores whose names start with `name` and "-". */
void dsm_os_segments_give(const char *name, unsigned user);

#define DSM_OS_MUTEX_BYTES 48
typedef struct dsm_os_mutex_shm {
  uint64_t words[DSM_OS_MUTEX_BYTES / 8];
} dsm_os_mutex_shm;

typedef enum dsm_os_lock {
  DSM_OS_LOCK_TAKEN,      /* ours */
  DSM_OS_LOCK_OWNER_DIED, /* ours, and what it protects must be repaired first */
  DSM_OS_LOCK_BUSY,       /* another thread's, still after the wait */
} dsm_os_lock;

dsm_status dsm_os_mutex_init(dsm_os_mutex_shm *mutex);
dsm_os_lock dsm_os_mutex_try(dsm_os_mutex_shm *mutex);
dsm_os_lock dsm_os_mutex_wait(dsm_os_mutex_shm *mutex, uint32_t wait_ms);
/* After a repair: the mutex is an ordinary one again. Must precede the unlock. */
void dsm_os_mutex_consistent(dsm_os_mutex_shm *mutex);
void dsm_os_mutex_unlock(dsm_os_mutex_shm *mutex);
/* Whether its bytes were damaged: nobody holds it, or it is of no kind. Then it is made what it
 * was, with an owner that died. One that a living thread may hold is left as it is. */
bool dsm_os_mutex_repair(dsm_os_mutex_shm *mutex);

/* Sleeps while the word holds `expected`, until a wake, at most wait_us microseconds; may return
 * early. Who changes the word wakes afterwards; the word tells what happened, the wake only when to
 * look (I-4). */
void dsm_os_word_wait(const dsm_atomic_u32 *word, uint32_t expected, uint32_t wait_us);
/* Wakes up to `waiters` threads of any process that sleep on the word. */
void dsm_os_word_wake(const dsm_atomic_u32 *word, uint32_t waiters);

/* A process-shared POSIX semaphore. Zeroed or corrupted bytes count as a semaphore with no post. */
#define DSM_OS_SEMAPHORE_BYTES 32
typedef struct dsm_os_semaphore_shm {
  uint64_t words[DSM_OS_SEMAPHORE_BYTES / 8];
} dsm_os_semaphore_shm;

/* Wakes one waiter, now or at its next wait. Does nothing while an earlier post is pending. */
void dsm_os_semaphore_post(dsm_os_semaphore_shm *semaphore);
/* Takes a post, waiting at most wait_us microseconds. False after a timeout or a signal. */
bool dsm_os_semaphore_wait(dsm_os_semaphore_shm *semaphore, uint32_t wait_us);

/* DSM_OS if the kernel does not tell: nobody can join as a process that others would take for dead.
 */
dsm_status dsm_os_process_self(dsm_os_process *out);
/* Identity of the process that has that pid now; start_ticks 0 if there is none, or unknown. */
void dsm_os_process_of(uint32_t pid, dsm_os_process *out);
/* False only if it has ended; true as well if it cannot be told. */
bool dsm_os_process_alive(const dsm_os_process *process);
/* The kernel's letter for its state: R, S, D, T (stopped), Z …; '?' if there is no such process, or
 * if it cannot be told. For messages, and for sparing somebody; never for a verdict of death. */
char dsm_os_process_state(const dsm_os_process *process);
/* Identity of the pid namespace, since pids of two namespaces must not be compared. */
uint64_t dsm_os_pid_namespace(void);
/* A descriptor that becomes readable when whoever has that pid now ends; -1 and errno. */
int dsm_os_pidfd_open(uint32_t pid);
/* A descriptor that becomes readable when the process ends; -1 if it has ended or cannot be
 * watched, which dsm_os_process_alive tells. */
int dsm_os_process_watch(const dsm_os_process *process);
/* Asks the kernel to run this thread soon after it wakes, in exchange for short turns: for threads
 * that sleep, look and sleep again. A hint, which older kernels (before Linux 6.12) ignore. */
void dsm_os_thread_prompt(void);
/* The running thread's number, as the kernel counts threads. */
uint32_t dsm_os_thread_number(void);
/* Whether some thread of some process has that number; true if it cannot be told. */
bool dsm_os_thread_exists(uint32_t number);
/* A descriptor that becomes readable when that thread of the process ends; -1 if there is none, or
 * where the kernel cannot tell (before Linux 6.9). */
int dsm_os_thread_watch(const dsm_os_process *process, uint32_t thread);

typedef enum dsm_os_signal {
  DSM_OS_SIGNAL_KILL,     /* ends it, whatever it does */
  DSM_OS_SIGNAL_STOP,     /* it does nothing until … */
  DSM_OS_SIGNAL_CONTINUE, /* … this */
  DSM_OS_SIGNAL_INTERRUPT,
} dsm_os_signal;

/* Signals the process that a descriptor watches, and never another that got its number. False if it
 * has ended or is not ours to signal. To kill it kills the process group that it leads, too: the
 * programs that it has started, unless they have a group or session of their own. */
bool dsm_os_process_signal(const dsm_os_process *process, int descriptor, dsm_os_signal signal);
/* Starts a program that shares nothing with us: no descriptor but the null device, no signal mask,
 * a process group of its own. Lists end with NULL. It is our child, to be reaped. */
dsm_status dsm_os_process_start(char *const *command, char *const *environment,
                                dsm_os_process *out);
/* The same as nobody's child, so that our process reaps nothing and gets no signal, and in a
 * session of its own. As its descriptor DSM_OS_LOCK_DESCRIPTOR the program has the exclusive lock
 * `number` on the segment, until it closes that or ends. DSM_EXISTS, and nothing is started, if
 * another process has that lock, or if by the time that we have it the word is not `expected` any
 * more. */
#define DSM_OS_LOCK_DESCRIPTOR 3
dsm_status dsm_os_process_release(const dsm_os_segment *segment, uint32_t number,
                                  const dsm_atomic_u32 *word, uint32_t expected,
                                  char *const *command, char *const *environment);
/* True if our child has ended; *status is its exit status, or minus the signal. */
bool dsm_os_process_reap(const dsm_os_process *process, int32_t *status);

/* A wakeup socket: others of this user wake, and who polls the descriptor looks. Nothing is left of
 * it when its process ends. -1 where there are none: then nobody is woken, and looks by himself. */
int dsm_os_wakeup_socket_open(uint64_t number);
void dsm_os_wakeup_socket_wake(const uint64_t *numbers, unsigned count);
/* Takes back the wakes that have come. */
void dsm_os_wakeup_socket_clear(int wakeup);

/* A pipe of messages: who made it reads, any process of this user writes. A message arrives whole
 * or not at all, and nobody waits: one that finds no room is lost. Both ends are open here, so that
 * writing never tells who lives; the pipe ends with this process. */
#define DSM_OS_MESSAGE_BYTES 4096u
bool dsm_os_pipe_open(int *reader, int *writer);
/* The writing end of another's pipe, by the number that it has there; -1: it cannot be had. */
int dsm_os_pipe_reach(const dsm_os_process *process, int writer);
bool dsm_os_pipe_write(int writer, const void *message, size_t bytes);
/* As many bytes as there are, at most `capacity`: messages end to end, the last one perhaps in
 * part. */
size_t dsm_os_pipe_read(int reader, void *bytes, size_t capacity);

uint64_t dsm_os_monotonic_ns(void);
/* What the same clock showed at most 10 ms ago, in a fifth of the time. */
uint64_t dsm_os_recent_ns(void);
uint64_t dsm_os_realtime_ns(void);
uint64_t dsm_os_random_u64(void);
void dsm_os_yield(void);
/* Sleeps about that long. */
void dsm_os_pause(uint32_t wait_us);
/* The processor that the calling thread runs on; UINT32_MAX if that cannot be told. */
uint32_t dsm_os_processor(void);
/* Moves the calling thread to another processor, if it may run on one; where it may run stays. */
void dsm_os_processor_leave(void);
/* Waiting for many descriptors at once. The set is kept by the kernel, so a wait costs the same for
 * one as for hundreds. A descriptor is removed before it is closed: a forked child may hold a copy.
 */
int dsm_os_poller_open(void);
bool dsm_os_poller_add(int poller, int descriptor, uint32_t tag);
void dsm_os_poller_remove(int poller, int descriptor);
/* Waits until one is readable, at most wait_ms; the tags of up to `capacity` that are. Returns how
 * many.
 */
unsigned dsm_os_poller_wait(int poller, uint32_t *tags, unsigned capacity, uint32_t wait_ms);

/* A counter that is readable while it is above zero; used to wake and to stop a service thread. */
int dsm_os_event_open(void);
void dsm_os_event_set(int event);

/* A thread with all signals blocked. */
typedef struct dsm_os_thread dsm_os_thread;
dsm_status dsm_os_thread_start(void (*run)(void *), void *argument, dsm_os_thread **out);
void dsm_os_thread_join(dsm_os_thread *thread);

/* A word that reads 1 in this process and 0 in a child forked from it; NULL without memory. */
const volatile uint32_t *dsm_os_fork_flag_open(void);
void dsm_os_fork_flag_close(const volatile uint32_t *flag);

#endif
