/* Mailboxes: carry tasks to a node and results back, without a system call on the hot path.
 *
 * Any participant may send tasks to any node. Each sender-node pair has a mailbox with one ring of
 * byte records per direction and one attempt (attempt.h) per task in flight. Each node and each
 * sender has one wakeup.
 *
 *   I  a ring has one producer and one consumer process, each using one thread at a time
 *   I  a record is complete before the tail that publishes it is stored, so a kill never exposes
 *      part of one
 *   I  every record that is read is bounds-checked and verified by a checksum salted with its
 *      position (I-10)
 *   I  a signal to a node's process applies to its main task, if that attempt is interrupted
 *   I  a process whose incarnation is in `doomed` claims no further attempt
 *   I  a mailbox belongs to one session, identified by the incarnations of both ends. A node reads
 *      nothing from another session (I-8). Only the sender starts a session, and it empties only
 *      the rings of a dead process
 *
 *   operation            caller        blocks   if killed
 *   open                 sender        no       the next sender starts again
 *   append, publish      producer      no       nothing is visible before the publish
 *   next, consume        consumer      no       the record is read again (never at the sender)
 *   ring, wait           any process   ≤ 50 ms  the sleeper polls after that time
 *
 * A pipe would cost two system calls and two context switches per message. One queue for all nodes
 * would need a lock, and a second implementation of placement, retries and cancellation. A wakeup
 * is a futex word, which needs no name or cleanup, and shows whether a thread is asleep.
 */
#ifndef DSM_MEM_MAILBOX_H
#define DSM_MEM_MAILBOX_H

#include "../base/limits.h"
#include "../os/os.h"
#include "attempt.h"

#define DSM_MAILBOX_RING_BYTES 65536u
#define DSM_MAILBOX_RECORD_BYTES_MAX (DSM_MAILBOX_RING_BYTES / 2) /* always fits an empty ring */
#define DSM_MAILBOX_SLOTS 256u

typedef struct dsm_mailbox_ring_shm {
  _Alignas(64) dsm_atomic_u64 head; /* bytes consumed since the ring was emptied */
  _Alignas(64) dsm_atomic_u64 tail; /* bytes published */
  _Alignas(64) uint8_t bytes[DSM_MAILBOX_RING_BYTES];
} dsm_mailbox_ring_shm;
_Static_assert(sizeof(dsm_mailbox_ring_shm) == 128 + DSM_MAILBOX_RING_BYTES,
               "two lines and the bytes");

/* A mailbox end has one or two listening threads. The second takes over while the first is busy. */
typedef enum dsm_listener { DSM_LISTENER_FIRST = 0, DSM_LISTENER_SECOND = 1 } dsm_listener;

typedef struct dsm_wakeup_shm {
  dsm_atomic_u32 asleep;  /* 0: a listener is awake and will poll; else 1 + the listener to wake */
  dsm_atomic_u32 leading; /* 1: the first listener is listening */
  dsm_atomic_u32 rung[2]; /* futex word per listener; incremented by each wake-up */
  dsm_atomic_u32 changes; /* senders only: counts node starts, node exits and interrupted waits */
  dsm_atomic_u32 rung_on; /* hint: 1 + the CPU of the last signaler */
  dsm_atomic_u64 rung_ns; /* CLOCK_MONOTONIC of the last wake-up; only tunes the spin time */
  dsm_atomic_u64 stay_ns; /* the listener does not leave the signaler's CPU before this time */
  dsm_atomic_u32 called;  /* number of direct calls to the second listener */
  dsm_atomic_u32 map_items; /* a sender: known items of its maps; a node: its program */
  dsm_atomic_u32 map_done;  /* a sender: the items that are done; a node: its invocation */
  uint32_t reserved[3];
} dsm_wakeup_shm;
_Static_assert(sizeof(dsm_wakeup_shm) == 64, "one wakeup, one line");

/* The progress of an attempt that runs several calls (_native/tasks/bundle_format.pxi). */
typedef struct dsm_bundle_shm {
  dsm_atomic_u64 progress;
  dsm_atomic_u64 item_ns; /* the measured time per call */
} dsm_bundle_shm;

/* The mailbox between one sender and one node. */
typedef struct dsm_mailbox_shm {
  _Alignas(64) dsm_atomic_u64 session; /* incarnations: the sender's << 32 | the node's */
  uint64_t reserved[7];
  dsm_attempt_shm attempts[DSM_MAILBOX_SLOTS];
  dsm_bundle_shm bundles[DSM_MAILBOX_SLOTS];
  dsm_mailbox_ring_shm to_node, to_sender;
} dsm_mailbox_shm;

#define DSM_SENDER_WORDS ((DSM_PARTICIPANTS_MAX + 63) / 64)

/* The per-node state that all senders share. */
typedef struct dsm_worker_shm {
  dsm_wakeup_shm wakeup;
  _Alignas(64) dsm_atomic_u64 done; /* tasks finished by all processes of this node */
  dsm_atomic_u64 busy_ns;           /* time spent in them */
  dsm_atomic_u32 running;           /* hint: running tasks that are not waiting for other tasks */
  dsm_atomic_u32 traced;            /* long tasks written to the node's trace */
  dsm_atomic_u64 main_task;         /* serial of the task in the process's main thread, or 0 */
  dsm_atomic_u32 sender_words;      /* later words of `senders` were never used */
  dsm_atomic_u32 doomed;            /* the latest incarnation that is killed to end its main task */
  dsm_atomic_u64 senders[DSM_SENDER_WORDS]; /* a bit per participant that may have sent a record */
} dsm_worker_shm;
_Static_assert(sizeof(dsm_worker_shm) == 320, "a wakeup, the counts and the senders");

#define DSM_TRACE_TASKS 64u
#define DSM_TRACE_NS_MIN 1000000u /* shorter tasks are only counted */
#define DSM_TRACE_NAME_BYTES 32u

/* A finished long task. These records serve monitoring only. */
typedef struct dsm_task_trace_shm {
  dsm_atomic_u64 number;       /* starts at 1; 0 while the other fields are being written */
  dsm_atomic_u64 started_ns;   /* CLOCK_MONOTONIC */
  dsm_atomic_u64 lasted_ns;    /* duration << 1 | whether the task raised */
  dsm_atomic_u64 processor_ns; /* CPU time of its thread */
  dsm_atomic_u64 name[DSM_TRACE_NAME_BYTES / 8];
} dsm_task_trace_shm;
_Static_assert(sizeof(dsm_task_trace_shm) == 64, "one task, one line");

typedef struct dsm_task_trace {
  uint64_t started_ns, lasted_ns, processor_ns;
  bool failed;
  char name[DSM_TRACE_NAME_BYTES]; /* the function's name, padded with zeros */
} dsm_task_trace;

typedef struct dsm_mailboxes_shm {
  dsm_atomic_u64 senders[DSM_SENDER_WORDS]; /* a bit for each participant that sends tasks */
  _Alignas(64) dsm_wakeup_shm wakeups[DSM_PARTICIPANTS_MAX]; /* backed with the sender's slot */
  dsm_worker_shm workers[DSM_WORKERS_MAX];
  dsm_task_trace_shm traces[DSM_WORKERS_MAX][DSM_TRACE_TASKS]; /* rings; backed on demand */
  /* A row per sender, with a column per node. A mailbox is backed at its sender's first task
   * (node/sender.h). */
  dsm_mailbox_shm boxes[];
} dsm_mailboxes_shm;

static inline dsm_mailbox_shm *dsm_mailbox_at(dsm_mailboxes_shm *all, uint32_t columns,
                                              uint32_t sender, uint32_t node) {
  return &all->boxes[sender * columns + node];
}

/* The receiving end: a sender that listens to all nodes below `nodes`, or a node (sender < 0). */
typedef struct dsm_mailbox_end {
  dsm_mailboxes_shm *all;
  uint32_t rows, columns; /* of all->boxes */
  uint32_t nodes;
  int sender, node;
  uint32_t changes;     /* sender: the changes of its wakeup that it has processed */
  uint32_t incarnation; /* node: the incarnation of its process */
} dsm_mailbox_end;

/* A record without its payload. `bytes` is the payload's length. */
typedef struct dsm_record_shm {
  uint32_t bytes;
  uint32_t check;
  uint8_t kind; /* 0: padding before the ring's end; callers define the other kinds */
  uint8_t codec;
  uint8_t slot;
  uint8_t depth; /* nesting depth of a task: 0, or its parent's depth + 1 */
  uint32_t function;
  uint64_t serial;
} dsm_record_shm;
_Static_assert(sizeof(dsm_record_shm) == 24, "records begin at multiples of eight");

/* Appends a record at *at, which starts as the tail, without publishing it. Returns DSM_TOO_MANY if
 * the ring is currently full, DSM_USAGE if the payload is too large for any ring, or DSM_CORRUPT if
 * the head or tail is corrupt. */
dsm_status dsm_mailbox_ring_append(dsm_mailbox_ring_shm *ring, uint64_t *at,
                                   const dsm_record_shm *record, const void *payload);
/* Reads the record at *at, which starts as the head. The payload stays in the ring until it is
 * consumed. Returns DSM_NOT_FOUND at the end, or DSM_CORRUPT if the record is invalid. */
dsm_status dsm_mailbox_ring_next(const dsm_mailbox_ring_shm *ring, uint64_t *at,
                                 dsm_record_shm *record, const uint8_t **payload);

static inline uint64_t dsm_mailbox_ring_tail(const dsm_mailbox_ring_shm *ring) {
  return dsm_load_relaxed_u64(&ring->tail);
}

static inline uint64_t dsm_mailbox_ring_head(const dsm_mailbox_ring_shm *ring) {
  return dsm_load_relaxed_u64(&ring->head);
}

static inline void dsm_mailbox_ring_publish(dsm_mailbox_ring_shm *ring, uint64_t at) {
  dsm_store_release_u64(&ring->tail, at);
}

static inline void dsm_mailbox_ring_consume(dsm_mailbox_ring_shm *ring, uint64_t at) {
  dsm_store_release_u64(&ring->head, at);
}

/* A stale answer is harmless, because a reader that finds nothing polls again. */
static inline bool dsm_mailbox_ring_has_input(const dsm_mailbox_ring_shm *ring) {
  return dsm_load_acquire_u64(&ring->tail) != dsm_load_relaxed_u64(&ring->head);
}

/* Wakes the sleeping listener, if there is one. Call it after publishing. */
void dsm_wakeup_signal(dsm_wakeup_shm *wakeup);

/* Wakes the second listener, regardless of the first and even if there is no input. The listener
 * detects the call through `called`, which it reads before it polls. */
void dsm_wakeup_signal_second(dsm_wakeup_shm *wakeup);

static inline uint32_t dsm_wakeup_calls(const dsm_wakeup_shm *wakeup) {
  return dsm_load_acquire_u32(&wakeup->called);
}

/* For a second listener that waits only for such calls. Sleeps once for at most wait_us, unless the
 * number of calls differs from `answered`. Returns the number of calls. */
uint32_t dsm_wakeup_await_call(dsm_wakeup_shm *wakeup, uint32_t answered, uint32_t wait_us);

/* For a thread that was waiting as the first listener but will not read: wakes the other thread
 * that waits in that role. */
void dsm_wakeup_pass(dsm_wakeup_shm *wakeup);

/* Starts a session. The sender calls it before its first record, and again when the node has a new
 * process. Tasks that an earlier sender in this slot had queued never start. */
void dsm_mailbox_open(dsm_mailboxes_shm *all, dsm_mailbox_shm *box, uint32_t sender, uint32_t node,
                      uint64_t session);
/* The sender calls this periodically to restore its bits if corruption has cleared them. Returns
 * false if the stored session differs from `session`, in which case the node reads nothing. */
bool dsm_mailbox_valid(dsm_mailboxes_shm *all, const dsm_mailbox_shm *box, uint32_t sender,
                       uint32_t node, uint64_t session);
/* Unregisters a departed sender, so that no node reads its records. Call it before the participant
 * slot is reused. */
void dsm_mailboxes_forget(dsm_mailboxes_shm *all, uint32_t columns, uint32_t sender);
/* True if the sender still receives the node's results in that session. */
static inline bool dsm_mailbox_sender_listens(const dsm_mailboxes_shm *all,
                                              const dsm_mailbox_shm *box, uint32_t sender,
                                              uint32_t node, uint64_t session) {
  uint64_t senders = dsm_load_acquire_u64(&all->workers[node].senders[sender / 64]);
  return (senders >> (sender % 64) & 1) && dsm_load_acquire_u64(&box->session) == session;
}
/* Returns the next sender after `last`, in round-robin order, that has input for this node's
 * process. Returns -1 if there is none. */
int dsm_mailbox_sender(const dsm_mailbox_end *end, int last);

/* Appends to the node's trace. Only the node calls it, from one thread at a time, and only after a
 * sender has opened a mailbox. */
void dsm_task_trace_add(dsm_mailboxes_shm *all, uint32_t node, const dsm_task_trace *task);
/* Reads trace entry `number`, from 1 to `traced`. Returns false if a later entry has overwritten it
 * or is doing so. Corruption can affect only the name and the times. */
bool dsm_task_trace_read(const dsm_mailboxes_shm *all, uint32_t node, uint32_t number,
                         dsm_task_trace *out);

/* True if there is a record to read, or if a sender has unprocessed node changes. */
bool dsm_mailbox_has_input(const dsm_mailbox_end *end);
/* Spins for *spin_ns, then sleeps once for at most wait_us. Adapts *spin_ns to the observed wait
 * times. Returns whether there is input. While the first listener leads, the second handles only
 * input that is still unread after a time slice. */
bool dsm_mailbox_wait(const dsm_mailbox_end *end, dsm_listener listener, uint32_t *spin_ns,
                      uint32_t wait_us);
/* The first listener of a sender's wakeup starts and stops listening. */
void dsm_wakeup_lead(dsm_wakeup_shm *wakeup);
void dsm_wakeup_leave(const dsm_mailbox_end *end);

/* Notifies all senders that a node's process has started or exited. Its slot must be up to date. */
void dsm_mailboxes_notify(dsm_mailboxes_shm *all);
/* Wakes the second listener of every sender. */
void dsm_mailboxes_call(dsm_mailboxes_shm *all);

#endif
