/* Mailboxes: carry tasks to a node and results back, without a system call on the hot path.
 *
 * Any participant may send tasks to any node. Each sender-node pair has a mailbox with one ring of
 * byte records per direction and one claim per task in flight. Each node and each sender has one
 * wakeup.
 *
 *   I  a ring has one producer and one consumer process, each using one thread at a time
 *   I  a record is complete before the tail that publishes it is stored, so a kill never exposes
 *      part of one
 *   I  every record that is read is bounds-checked and verified by a checksum salted with its
 *      position (I-10)
 *   I  a claim is 0, the serial of a queued task, or the serial with DSM_CLAIM_STARTED. The first
 *      process to change a queued claim owns the task. After a node's death, the claims show the
 *      sender which tasks had started
 *   I  a signal to a node's process applies to the task whose claim has DSM_CLAIM_UNWANTED
 *   I  a mailbox belongs to one session, identified by the incarnations of both ends. A node reads
 *      nothing from another session (I-8). Only the sender starts a session, and it empties only
 *      the rings of a dead process
 *
 *   operation            caller        blocks   if killed
 *   open                 sender        no       the next sender starts again
 *   append, publish      producer      no       nothing is visible before the publish
 *   next, consume        consumer      no       the record is read again (never at the sender)
 *   claim/revoke/disown  node, sender  no       one compare-and-swap decides
 *   ring, wait           any process   ≤ 50 ms  the sleeper polls after that time
 */
#ifndef DSM_MEM_MAILBOX_H
#define DSM_MEM_MAILBOX_H

#include "../base/limits.h"
#include "../os/os.h"

#define DSM_MAILBOX_RING_BYTES 65536u
#define DSM_MAILBOX_RECORD_BYTES_MAX (DSM_MAILBOX_RING_BYTES / 2) /* so it fits an empty ring */
#define DSM_MAILBOX_SLOTS 256u
#define DSM_CLAIM_STARTED (1ull << 63)
#define DSM_CLAIM_UNWANTED (1ull << 62)
#define DSM_STARTED_PREPARES (1ull << 63)

typedef struct dsm_ring_shm {
  _Alignas(64) dsm_atomic_u64 head; /* bytes consumed since the ring was emptied */
  _Alignas(64) dsm_atomic_u64 tail; /* bytes published */
  _Alignas(64) uint8_t bytes[DSM_MAILBOX_RING_BYTES];
} dsm_ring_shm;
_Static_assert(sizeof(dsm_ring_shm) == 128 + DSM_MAILBOX_RING_BYTES, "two lines and the bytes");

/* Who listens has one or two threads: the second takes over while the first is elsewhere. */
typedef enum dsm_listener { DSM_LISTENER_FIRST = 0, DSM_LISTENER_SECOND = 1 } dsm_listener;

typedef struct dsm_wakeup_shm {
  dsm_atomic_u32 asleep;    /* 0: somebody is awake and will look; 1 + the listener to be woken */
  dsm_atomic_u32 leading;   /* 1: the first listener is at its post */
  dsm_atomic_u32 rung[2];   /* per listener: grows with each wake; what it sleeps on */
  dsm_atomic_u32 changes;   /* sender's wakeup: nodes' processes that have come or ended, so far */
  dsm_atomic_u32 rung_on;   /* 1 + the processor of who rang last: a hint */
  dsm_atomic_u64 rung_ns;   /* CLOCK_MONOTONIC of the latest wake; only patience depends on it */
  dsm_atomic_u64 stay_ns;   /* until then the listener does not move away from who rings */
  dsm_atomic_u32 called;    /* times that the second listener was called to look around */
  dsm_atomic_u32 map_items; /* sender's wakeup: of the maps that it runs, as far as is known … */
  dsm_atomic_u32 map_done;  /* … and of these, how many are done; for who looks */
  uint32_t reserved[3];
} dsm_wakeup_shm;
_Static_assert(sizeof(dsm_wakeup_shm) == 64, "one wakeup, one line");

/* Between one sender and one node. */
typedef struct dsm_mailbox_shm {
  _Alignas(64) dsm_atomic_u64 session; /* incarnations: the sender's << 32 | the node's */
  uint64_t reserved[7];
  dsm_atomic_u64 claims[DSM_MAILBOX_SLOTS];
  /* CLOCK_MONOTONIC at which the task's function began, from when on its time-out counts; before
   * that, of the claim, with DSM_STARTED_PREPARES; all ones: done, without room to say so */
  dsm_atomic_u64 started_ns[DSM_MAILBOX_SLOTS];
  dsm_ring_shm to_node, to_sender;
} dsm_mailbox_shm;

#define DSM_SENDER_WORDS (DSM_CLIENTS_END / 64)

/* What a node has once, for all who send to it. */
typedef struct dsm_worker_shm {
  dsm_wakeup_shm wakeup;
  _Alignas(64) dsm_atomic_u64 done; /* tasks finished by all processes of this node */
  dsm_atomic_u64 busy_ns;           /* time spent in them */
  dsm_atomic_u32 running;           /* tasks under way that do not wait for others: a hint */
  dsm_atomic_u32 traced;            /* long tasks written to the node's trace, so far */
  dsm_atomic_u64 main_task;         /* serial of what runs in the process's main thread, or 0 */
  dsm_atomic_u64 senders[DSM_SENDER_WORDS]; /* a bit for each who may have sent something */
} dsm_worker_shm;
_Static_assert(sizeof(dsm_worker_shm) == 128, "a wakeup, and a line of counts");

#define DSM_TRACE_TASKS 64u
#define DSM_TRACE_NS_MIN 1000000u /* shorter tasks are only counted */
#define DSM_TRACE_NAME_BYTES 32u

/* A long task that has ended, for who looks how a node's time goes. Nothing depends on it. */
typedef struct dsm_task_trace_shm {
  dsm_atomic_u64 number;       /* from 1 on; 0 while the rest is written */
  dsm_atomic_u64 started_ns;   /* CLOCK_MONOTONIC */
  dsm_atomic_u64 lasted_ns;    /* << 1 | whether it raised */
  dsm_atomic_u64 processor_ns; /* of that, the time that its thread had a processor */
  dsm_atomic_u64 name[DSM_TRACE_NAME_BYTES / 8];
} dsm_task_trace_shm;
_Static_assert(sizeof(dsm_task_trace_shm) == 64, "one task, one line");

typedef struct dsm_task_trace {
  uint64_t started_ns, lasted_ns, processor_ns;
  bool failed;
  char name[DSM_TRACE_NAME_BYTES]; /* of the function; zeros behind it */
} dsm_task_trace;

typedef struct dsm_mailboxes_shm {
  dsm_atomic_u64 senders[DSM_SENDER_WORDS]; /* a bit for each participant that sends tasks */
  uint64_t reserved[8 - DSM_SENDER_WORDS];
  dsm_wakeup_shm wakeups[DSM_PARTICIPANTS_MAX]; /* the senders' */
  dsm_worker_shm workers[DSM_NODES_MAX];
  /* Address space; memory comes with the first task of a sender (node/sender.h). */
  dsm_mailbox_shm boxes[DSM_CLIENTS_END][DSM_NODES_MAX];
  dsm_task_trace_shm traces[DSM_NODES_MAX][DSM_TRACE_TASKS]; /* rings; memory as above */
} dsm_mailboxes_shm;

/* Who listens: a sender, for all nodes below `nodes`, or (sender < 0) a node's process. */
typedef struct dsm_mailbox_end {
  dsm_mailboxes_shm *all;
  uint32_t nodes;
  int sender, node;
  uint32_t changes;     /* sender: of its wakeup, as far as it has dealt with them */
  uint32_t incarnation; /* node: of the process */
} dsm_mailbox_end;

/* A record without its payload. `bytes` is the payload's length. */
typedef struct dsm_record_shm {
  uint32_t bytes;
  uint32_t check;
  uint8_t kind; /* 0 is the padding in front of the ring's end; others are the callers' */
  uint8_t codec;
  uint8_t slot;
  uint8_t depth; /* of a task: 0, or one more than the task that asked for it */
  uint32_t function;
  uint64_t serial;
} dsm_record_shm;
_Static_assert(sizeof(dsm_record_shm) == 24, "records begin at multiples of eight");

/* Appends behind *at, which begins as the tail and is not yet published. DSM_TOO_MANY without room
 * now, DSM_USAGE for a payload that no ring can hold, DSM_CORRUPT if the ring's ends are damaged.
 */
dsm_status dsm_ring_append(dsm_ring_shm *ring, uint64_t *at, const dsm_record_shm *record,
                           const void *payload);
/* The record at *at, which begins as the head; the payload lies in the ring until it is consumed.
 * DSM_NOT_FOUND at the end, DSM_CORRUPT if it does not verify. */
dsm_status dsm_ring_next(const dsm_ring_shm *ring, uint64_t *at, dsm_record_shm *record,
                         const uint8_t **payload);

static inline uint64_t dsm_ring_tail(const dsm_ring_shm *ring) {
  return dsm_load_relaxed_u64(&ring->tail);
}

static inline uint64_t dsm_ring_head(const dsm_ring_shm *ring) {
  return dsm_load_relaxed_u64(&ring->head);
}

static inline void dsm_ring_publish(dsm_ring_shm *ring, uint64_t at) {
  dsm_store_release_u64(&ring->tail, at);
}

static inline void dsm_ring_consume(dsm_ring_shm *ring, uint64_t at) {
  dsm_store_release_u64(&ring->head, at);
}

/* A reader that looks too early finds nothing and looks again: staleness is harmless. */
static inline bool dsm_ring_has_input(const dsm_ring_shm *ring) {
  return dsm_load_acquire_u64(&ring->tail) != dsm_load_relaxed_u64(&ring->head);
}

/* True if the task was still queued and is this caller's now. */
static inline bool dsm_mailbox_claim(dsm_mailbox_shm *box, unsigned slot, uint64_t serial,
                                     uint64_t now_ns) {
  uint64_t expected = serial;
  dsm_store_relaxed_u64(&box->started_ns[slot], now_ns | DSM_STARTED_PREPARES);
  return dsm_cas_acq_rel_u64(&box->claims[slot], &expected, serial | DSM_CLAIM_STARTED);
}

/* The sender's side: true if the task runs; its node then finds that nobody wants it. */
static inline bool dsm_mailbox_disown(dsm_mailbox_shm *box, unsigned slot, uint64_t serial) {
  uint64_t expected = serial | DSM_CLAIM_STARTED;
  return dsm_cas_acq_rel_u64(&box->claims[slot], &expected, expected | DSM_CLAIM_UNWANTED);
}

static inline bool dsm_mailbox_unwanted(const dsm_mailbox_shm *box, unsigned slot,
                                        uint64_t serial) {
  return dsm_load_acquire_u64(&box->claims[slot]) ==
         (serial | DSM_CLAIM_STARTED | DSM_CLAIM_UNWANTED);
}

/* The sender's side: true if the task had not begun; it never will. */
static inline bool dsm_mailbox_revoke(dsm_mailbox_shm *box, unsigned slot, uint64_t serial) {
  uint64_t expected = serial;
  return dsm_cas_acq_rel_u64(&box->claims[slot], &expected, 0);
}

/* Wakes who sleeps, if somebody does. To be called after the publish. */
void dsm_wakeup_signal(dsm_wakeup_shm *wakeup);

/* Calls the second listener to look around, whatever the first one does, though there be nothing to
 * read: it is told by `called`, whose value it takes before it looks. */
void dsm_wakeup_signal_second(dsm_wakeup_shm *wakeup);

static inline uint32_t dsm_wakeup_calls(const dsm_wakeup_shm *wakeup) {
  return dsm_load_acquire_u32(&wakeup->called);
}

/* For a second listener that is only to hear such calls: sleeps once, at most wait_us, unless there
 * were more than `answered`. Returns how many there were. */
uint32_t dsm_wakeup_await_call(dsm_wakeup_shm *wakeup, uint32_t answered, uint32_t wait_us);

/* For a thread that listened at the first listener's post and is not to read: the other thread
 * that listens there looks now. */
void dsm_wakeup_pass(dsm_wakeup_shm *wakeup);

/* The sender's side, before the first record of a session: when it begins to send, and when the
 * node has another process. What an earlier sender of this slot had queued never begins. */
void dsm_mailbox_open(dsm_mailboxes_shm *all, uint32_t sender, uint32_t node, uint64_t session);
/* By the sender, now and then: sets its bits again if damage has cleared them. False if the session
 * is another one than it has begun: its node reads nothing. */
bool dsm_mailbox_valid(dsm_mailboxes_shm *all, uint32_t sender, uint32_t node, uint64_t session);
/* A sender that has gone, before its slot is anybody else's: nobody reads what it has sent. */
void dsm_mailboxes_forget(dsm_mailboxes_shm *all, uint32_t sender);
/* Whether what a node answers in that session is still for anybody. */
static inline bool dsm_mailbox_heard(const dsm_mailboxes_shm *all, uint32_t sender, uint32_t node,
                                     uint64_t session) {
  uint64_t senders = dsm_load_acquire_u64(&all->workers[node].senders[sender / 64]);
  return (senders >> (sender % 64) & 1) &&
         dsm_load_acquire_u64(&all->boxes[sender][node].session) == session;
}
/* The next after `last`, in a circle, who has sent something to this node's process; -1: nobody. */
int dsm_mailbox_sender(const dsm_mailbox_end *end, int last);

/* Adds to the node's trace. By the node, one thread at a time; once a sender has its mailbox. */
void dsm_task_trace_add(dsm_mailboxes_shm *all, uint32_t node, const dsm_task_trace *task);
/* The task of that number, from 1 to `traced`. False if a later one has its place, or is taking it:
 * of a damaged one nothing but its text and times is wrong. */
bool dsm_task_trace_read(const dsm_mailboxes_shm *all, uint32_t node, uint32_t number,
                         dsm_task_trace *out);

/* Whether there is something to read, or, for a sender, more changes than it knows of. */
bool dsm_mailbox_has_input(const dsm_mailbox_end *end);
/* Spins for *spin_ns, which it adapts to what waits last, then sleeps once, at most wait_us.
 * Returns whether there are news. The second listener leaves them to the first while that one
 * leads, but for what still lies there after a slice. */
bool dsm_mailbox_wait(const dsm_mailbox_end *end, dsm_listener listener, uint32_t *spin_ns,
                      uint32_t wait_us);
/* The first listener of a sender's wakeup comes to its post, and leaves it. */
void dsm_wakeup_lead(dsm_wakeup_shm *wakeup);
void dsm_wakeup_leave(const dsm_mailbox_end *end);

/* A node's process has come or ended, and its slot says so: all senders look. */
void dsm_mailboxes_notify(dsm_mailboxes_shm *all);
/* Calls the second listener of every sender to look around. */
void dsm_mailboxes_call(dsm_mailboxes_shm *all);

#endif
