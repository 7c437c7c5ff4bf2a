/* A FIFO of messages in its own memory file, for any number of producers and consumers.
 *
 * The messages form one endless stream of bytes, which is cut into chunks. A chunk is stored in the
 * first free slot, whose pages are reused. If no slot is free, the chunk is stored behind the slots
 * at its position in the stream, and its pages are freed once it has been read. Only the header and
 * the first slots are mapped, and fewer of those in a process whose address space is limited.
 *
 * Each end has a robust mutex, so one producer and one consumer copy at the same time. Large
 * buffers are in blocks (blocks.h), which are filled and read without a mutex. Their ticket is the
 * number of their message, from 1. A put sends them before its commit, and a get claims them after.
 *
 *   I  one store to `count` commits a put or a get. After a kill, the next holder of the mutex only
 *      drops the ticket of the uncommitted put, or of the last get
 *   I  the messages and the reservations together do not exceed the capacity
 *   I  a slot is free if its chunk is below `read_chunks`. Only the producers' end changes slots
 *   I  `sleepers` is at least the number of sleeping threads. A kill can lose a wake-up, so each
 *      sleep is limited
 */
#ifndef DSM_MEM_FIFO_H
#define DSM_MEM_FIFO_H

#include "blocks.h"

#define DSM_FIFO_SLOTS 512u
#define DSM_FIFO_CONSUMERS 4096u
#define DSM_FIFO_RESERVATIONS 256u
#define DSM_FIFO_BLOCKS_TABLE (3 * DSM_BLOCKS_TABLE_ALIGNMENT) /* its offset in the file */
#define DSM_FIFO_HEADER_BYTES (4 * DSM_BLOCKS_TABLE_ALIGNMENT)

/* An end, or the event that a thread waits for: space, a message, or the end of all tasks. */
typedef enum dsm_fifo_role { DSM_FIFO_PUT, DSM_FIFO_GET, DSM_FIFO_JOIN } dsm_fifo_role;

typedef struct dsm_fifo_end_shm {
  _Alignas(64) dsm_os_mutex_shm mutex;
  uint64_t positions[2];             /* in the stream; the parity of `count` selects one */
  _Alignas(64) dsm_atomic_u64 count; /* of messages that have passed this end */
} dsm_fifo_end_shm;

typedef struct dsm_fifo_signal_shm {
  _Alignas(64) dsm_atomic_u32 word;
  dsm_atomic_u32 sleepers;
} dsm_fifo_signal_shm;

typedef struct dsm_fifo_consumer_shm {
  uint64_t pid, start_ticks;
  uint64_t open_tasks;
} dsm_fifo_consumer_shm;

typedef struct dsm_fifo_shm {
  dsm_fifo_end_shm ends[2];
  dsm_fifo_signal_shm signals[3];
  uint64_t capacity;                         /* in messages */
  dsm_atomic_u32 is_shut, reservation_count; /* no later reservation has ever been used */
  _Alignas(64) dsm_atomic_u64 read_chunks;
  uint64_t overflow_end;     /* 1 + the latest chunk behind the slots, or 0 after a truncation */
  dsm_atomic_u64 trim_ns;    /* when the next trim is due, or 0 */
  dsm_atomic_u32 is_polled;  /* whether any process watches the event descriptor */
  dsm_atomic_u32 is_closing; /* whether a process has closed it since it was last drained */
  uint32_t recent_slots;     /* no slot from this one on has got a chunk since the last trim */
  dsm_atomic_u64 slots[DSM_FIFO_SLOTS]; /* the chunk's number plus 1, or 0 without pages */
  dsm_atomic_u64 reservations[DSM_FIFO_RESERVATIONS]; /* a result of dsm_blocks_self, or 0 */
  /* The rest belongs to fifo_tasks.h. */
  dsm_atomic_u64 done_tasks, lost_tasks, completions;
  uint32_t consumer_count, is_delegated;
  dsm_fifo_consumer_shm consumers[DSM_FIFO_CONSUMERS];
} dsm_fifo_shm;

_Static_assert(sizeof(dsm_fifo_end_shm) == 128, "the other end reads only the second cache line");

/* A process's handle. The mutex of an end protects its `cursors` and `hints`. */
typedef struct dsm_fifo {
  dsm_fifo_shm *shared;
  const dsm_blocks *blocks; /* the caller sets it after dsm_fifo_open */
  int file, event;          /* the caller owns both descriptors */
  uint64_t mapped_bytes;
  uint64_t cursors[2];
  uint32_t hints[2]; /* the slot that was used last */
} dsm_fifo;

/* Maps the file. A capacity other than 0 initializes a new one. A failure sets errno. */
bool dsm_fifo_open(dsm_fifo *fifo, int file, int event, uint64_t capacity);
void dsm_fifo_close(dsm_fifo *fifo);
uint64_t dsm_fifo_length(const dsm_fifo *fifo);
/* Whether the role's event has occurred. For the holder of an end, it stays so. */
bool dsm_fifo_ready(const dsm_fifo *fifo, dsm_fifo_role role);
/* Waits at most wait_us for the event. May return early, and does so at a shutdown. */
void dsm_fifo_wait(dsm_fifo *fifo, dsm_fifo_role role, uint32_t wait_us);
void dsm_fifo_wake(dsm_fifo *fifo, dsm_fifo_role role);

/* A put or a get is: lock, check readiness, transfer the parts, commit, unlock, wake the other end.
 * Unlocking without a commit abandons it. A failed transfer sets errno. A get skips the bytes that
 * it transfers to NULL. */
bool dsm_fifo_lock(dsm_fifo *fifo, dsm_fifo_role end, uint32_t wait_ms);
bool dsm_fifo_transfer(dsm_fifo *fifo, dsm_fifo_role end, void *data, uint64_t bytes);
void dsm_fifo_commit(dsm_fifo *fifo, dsm_fifo_role end);
void dsm_fifo_unlock(dsm_fifo *fifo, dsm_fifo_role end);
/* The ticket of the message that the holder of an end transfers. */
uint64_t dsm_fifo_ticket(const dsm_fifo *fifo, dsm_fifo_role end);
/* Whether a stopped process holds the end. */
bool dsm_fifo_stalled(const dsm_fifo *fifo, dsm_fifo_role end);

/* A producer reserves space before it prepares a costly message. That needs the mutex and
 * readiness, and returns DSM_FIFO_RESERVATIONS if all are in use. Under the mutex, a put can follow
 * the end of a reservation. The last function ends those of dead processes, if it finds any. */
uint32_t dsm_fifo_reserve(dsm_fifo *fifo);
void dsm_fifo_end_reservation(dsm_fifo *fifo, uint32_t reservation);
bool dsm_fifo_end_dead_reservations(dsm_fifo *fifo);

/* Refuses further puts for good, and wakes both ends. It needs the producers' mutex. */
void dsm_fifo_shut(dsm_fifo *fifo);
bool dsm_fifo_is_shut(const dsm_fifo *fifo);

/* A trim frees the pages of the slots that have been unused since the previous one, and trims the
 * blocks. It needs no lock, and leaves the slots alone while a producer is at work. */
bool dsm_fifo_trim_due(const dsm_fifo *fifo);
void dsm_fifo_trim(dsm_fifo *fifo);
/* Records that a process has finished with the FIFO. Once that is empty, a trim is due that frees
 * all unused slots. */
void dsm_fifo_note_closing(dsm_fifo *fifo);

/* Makes the event descriptor readable exactly if a get would not wait. It needs the producers'
 * mutex. From then on, the FIFO counts as polled, and this must follow each put and get. */
void dsm_fifo_update_event(dsm_fifo *fifo);
bool dsm_fifo_polled(const dsm_fifo *fifo);

#endif
