/* Call queues: one process sends calls in order, and the first idle worker takes each.
 *
 * A queue consists of mailbox rings and attempt records in zeroed shared memory, and needs no
 * cluster. All workers read the ring of calls. Each writes its own ring of outcomes. There is no
 * lock, so a killed or stopped worker delays only its own call.
 *
 *   I  a serial identifies one attempt, whose record is number `serial % slots`
 *   I  a worker names a call in `wanted` before it removes it from the ring, and in `taken` before
 *      it claims the attempt. After its death, these two words lead to every call it can have had
 *   I  a ring of outcomes has one producer: the worker, or the owner between two of its processes.
 *      The report of a death therefore follows all results of that process
 *
 *   a worker dies              dsm_call_queue_recover reports
 *   before the claim           DSM_CALL_UNSTARTED, unless another worker has claimed the call
 *   before its last reply      DSM_CALL_LOST
 *   after its last reply       nothing, or DSM_CALL_LOST with a serial that is no longer in use
 *
 * Two of the owner's threads can wait for outcomes. The leader needs one itself, and has priority.
 * The collector reads what no leader does.
 */
#ifndef DSM_MEM_CALL_QUEUE_H
#define DSM_MEM_CALL_QUEUE_H

#include "mailbox.h"

#define DSM_CALL_INLINE_BYTES 8192u /* the largest payload of a record */

enum {
  DSM_CALL_REQUEST = 1,
  DSM_CALL_RESULT,
  DSM_CALL_ERROR,
  DSM_CALL_UNSTARTED,
  DSM_CALL_LOST,
  DSM_CALL_ISOLATED_REQUEST, /* each of its items gets its own outcome */
  DSM_CALL_EARLY_RESULT,     /* of such an item that is not the last one */
  DSM_CALL_EARLY_ERROR,
  DSM_CALL_UNREADABLE, /* the worker cannot unpickle the request */
  DSM_CALL_DECLINED,   /* the worker cannot map the file that the request names */
};

typedef struct dsm_call_worker_shm {
  dsm_atomic_u64 wanted, taken; /* serials, or 0 */
  dsm_atomic_u32 ready;
  dsm_mailbox_ring_shm outcomes;
} dsm_call_worker_shm;
_Static_assert(sizeof(dsm_call_worker_shm) == 64 + sizeof(dsm_mailbox_ring_shm), "one more line");

/* It is followed by the attempt records and by one futex word for each worker. */
typedef struct dsm_call_queue_shm {
  uint64_t owner_start_ticks;
  uint32_t owner_pid;
  dsm_atomic_u32 stopped;
  _Alignas(64) dsm_atomic_u32 replies; /* orders the outcomes of different workers */
  dsm_atomic_u32 leading;
  dsm_atomic_u32 leader_sleep, collector_sleep; /* futex words */
  dsm_mailbox_ring_shm calls;
  dsm_call_worker_shm workers[];
} dsm_call_queue_shm;
_Static_assert(sizeof(dsm_call_queue_shm) == 128 + sizeof(dsm_mailbox_ring_shm), "two more lines");

typedef struct dsm_call_outcome {
  dsm_record_shm record; /* `function` is its number in the order of replies */
  const uint8_t *payload;
  uint64_t end; /* in its ring; 0 if there is no outcome */
  uint32_t worker;
} dsm_call_outcome;

/* One process's view. The caller sets the first four fields and zeroes the others. */
typedef struct dsm_call_queue {
  dsm_call_queue_shm *shared;
  dsm_call_outcome *oldest; /* private zeros for each worker */
  uint32_t workers, slots;
  uint32_t next_worker, seen_leads;
  dsm_atomic_u32 notices, leads, urgent, spin_pause;
} dsm_call_queue;

uint64_t dsm_call_queue_bytes(uint32_t workers, uint32_t slots);

static inline dsm_mailbox_ring_shm *dsm_call_queue_calls(const dsm_call_queue *queue) {
  return &queue->shared->calls;
}

static inline dsm_mailbox_ring_shm *dsm_call_queue_outcomes(const dsm_call_queue *queue,
                                                            uint32_t worker) {
  return &queue->shared->workers[worker].outcomes;
}

/* Whether a payload should be in its record. Half of a ring is reserved for short references. */
bool dsm_call_queue_fits(const dsm_mailbox_ring_shm *ring, uint64_t bytes);

/* ---- the owner; one thread at a time posts, and one reads outcomes ---- */

void dsm_call_queue_init(dsm_call_queue *queue);
/* Queues an attempt and wakes a worker. False if the ring is full. */
bool dsm_call_queue_post(dsm_call_queue *queue, const dsm_record_shm *record, const void *payload);
/* True if the attempt had not started. It then never does. */
bool dsm_call_queue_revoke(dsm_call_queue *queue, uint64_t serial);
/* Finds the earliest unread outcome. Returns DSM_NOT_FOUND if there is none, or DSM_CORRUPT. */
dsm_status dsm_call_queue_peek(dsm_call_queue *queue, dsm_call_outcome *out);
void dsm_call_queue_consume(dsm_call_queue *queue, const dsm_call_outcome *outcome);

/* A wait ends at an outcome, or at a notice after the caller has read their count. */
uint32_t dsm_call_queue_notices(const dsm_call_queue *queue);
void dsm_call_queue_notify(dsm_call_queue *queue);
void dsm_call_queue_lead(dsm_call_queue *queue);
void dsm_call_queue_leave(dsm_call_queue *queue);
void dsm_call_queue_wait_leading(dsm_call_queue *queue, uint32_t notices, uint32_t wait_us);
/* Unless outcomes are urgent, this leaves them to a leader that keeps returning. False after
 * wait_us. */
bool dsm_call_queue_wait_collecting(dsm_call_queue *queue, uint32_t notices, uint32_t wait_us);
void dsm_call_queue_set_urgent(dsm_call_queue *queue, bool urgent);

bool dsm_call_queue_is_ready(const dsm_call_queue *queue, uint32_t worker);
bool dsm_call_queue_is_busy(const dsm_call_queue *queue, uint32_t worker);
/* Returns the serial of the call that the worker may have, or 0. */
uint64_t dsm_call_queue_taken(const dsm_call_queue *queue, uint32_t worker);
/* Returns the time until the worker's call can expire. At 0 it has expired and yields no result. */
uint64_t dsm_call_queue_expire(dsm_call_queue *queue, uint32_t worker, uint64_t timeout_ns);
/* Reports the call of a dead worker with that payload, and frees its place for a new process. If
 * its ring is full, this returns false and changes nothing. */
bool dsm_call_queue_recover(dsm_call_queue *queue, uint32_t worker, const void *payload,
                            uint32_t bytes);
void dsm_call_queue_stop(dsm_call_queue *queue);

/* ---- a worker ---- */

void dsm_call_queue_set_ready(dsm_call_queue *queue, uint32_t worker);
bool dsm_call_queue_is_stopped(const dsm_call_queue *queue);
bool dsm_call_queue_has_owner(const dsm_call_queue *queue);
/* Claims the next call, and copies its payload to a buffer of DSM_CALL_INLINE_BYTES. Returns
 * DSM_NOT_FOUND if there is none, or DSM_CORRUPT. */
dsm_status dsm_call_queue_take(dsm_call_queue *queue, uint32_t worker, dsm_record_shm *record,
                               void *payload);
void dsm_call_queue_wait_working(dsm_call_queue *queue, uint32_t worker, uint32_t wait_us);
/* Starts or restarts the time of an attempt. False if it has expired. */
bool dsm_call_queue_start_clock(dsm_call_queue *queue, uint64_t serial);
/* True if the worker may reply, and false if the attempt has expired. */
bool dsm_call_queue_finish(dsm_call_queue *queue, uint64_t serial);
/* False if the ring is full. After an early outcome, the worker still has the call. */
bool dsm_call_queue_reply(dsm_call_queue *queue, uint32_t worker, dsm_record_shm *record,
                          const void *payload);

#endif
