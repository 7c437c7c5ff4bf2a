/* A queue that grows as memory allows, unless it has a bound. Plain items leave in the order of
 * their puts. sync_queue_ranked.h describes the items that have a priority or a delay.
 *
 *   I  A put fills the slots behind the tail and commits by storing the tail. A get copies those
 *      at the head and commits by storing the head. Positions count slots, and only grow.
 *   I  An item occupies one slot, followed by up to 31 continuation slots. Two derived words count
 *      the continuation slots that were put and taken, which turns positions into item counts.
 *   I  With acknowledgement, an item occupies one slot. A get first copies it to a claim that is
 *      marked with its position and its consumer. The claim is valid once the head has passed that
 *      position. An acknowledgement frees the claim. If the consumer dies or requeues the item, it
 *      is the next one of its priority to be delivered.
 *   I  A *reference* is an item that names an object in the store. A claim covers every time in
 *      which the object may exist while its reference is not waiting, so a kill leaks no object.
 *      Its consumer gets a claim even without acknowledgement. Its producer first takes a
 *      *reservation*, which is a claim that counts toward the bound, and then stores the object.
 *   I  The reservation of a dead producer is *abandoned*, and so is the claim of a dead consumer
 *      without acknowledgement. Such a claim takes no space. The next get or reservation returns
 *      it, so that the caller deletes the object.
 *   I  The numbers of claims in use, of items to be redelivered and of reservations are derived.
 *   I  One store commits a shutdown. After an immediate one, the remaining items are in no count,
 *      and gets return them as dropped.
 *   I  Each slot has a checksum, salted with the queue and the position. A corrupted item is
 *      reported once and skipped.
 *
 * Sleepers on word 0 wait for items. Those on word 1 wait for space, or for all items to be done.
 */
#ifndef DSM_SYNC_SYNC_QUEUE_H
#define DSM_SYNC_SYNC_QUEUE_H

#include "sync.h"

#define DSM_SYNC_QUEUE_MAXSIZE 0u /* settings; 0: no bound */
#define DSM_SYNC_QUEUE_ACKNOWLEDGE 1u
#define DSM_SYNC_QUEUE_REPLICAS 2u /* of the objects that references name; 0: the default */
#define DSM_SYNC_SLOT_BYTES 240u
#define DSM_SYNC_ITEM_SLOTS 32u
#define DSM_SYNC_ITEM_BYTES (DSM_SYNC_ITEM_SLOTS * DSM_SYNC_SLOT_BYTES)
#define DSM_SYNC_CONTINUATION 254u   /* the codec of every slot of an item but the first */
#define DSM_SYNC_CONTINUED 255u      /* the length of a full slot that a continuation follows */
#define DSM_SYNC_REFERENCE 255u      /* the codec of a reference */
#define DSM_SYNC_REFERENCE_BYTES 48u /* at most, so that it fits a slot of any size */
#define DSM_SYNC_DELAY_NS_MAX (1ll << 62) /* 146 years */
#define DSM_SYNC_NEVER INT64_MAX

typedef struct dsm_sync_slot_shm {
  dsm_atomic_u64 head;  /* sealed: bytes 8 | codec 8 | low 28 bits of the position */
  dsm_atomic_u64 check; /* checksum of the bytes, salted with queue and position */
  uint8_t bytes[DSM_SYNC_SLOT_BYTES];
} dsm_sync_slot_shm;
_Static_assert(sizeof(dsm_sync_slot_shm) == 256, "four lines");

/* The sum of two doubles, of which `high` is the one nearest to it. An integer of up to 106 bits,
 * such as a time in nanoseconds, is thus exact. Neither is NaN. */
typedef struct dsm_sync_priority {
  double high, low;
} dsm_sync_priority;

/* The arguments that make an item a ranked one. */
typedef struct dsm_sync_rank {
  dsm_sync_priority priority;
  int64_t delay_ns; /* from 0 to DSM_SYNC_DELAY_NS_MAX */
} dsm_sync_rank;

/* The order of ranked items. An item without a delay is due at the time of its put. */
typedef struct dsm_sync_key {
  dsm_sync_priority priority;
  int64_t due_ns; /* on the monotonic clock; a restored one may be negative */
  uint64_t serial;
} dsm_sync_key;
_Static_assert(sizeof(dsm_sync_key) == 32, "no padding enters a checksum or a file");

/* A claim holds an item that was delivered but not yet acknowledged, or a reservation. */
typedef struct dsm_sync_claim_shm {
  dsm_atomic_u64 state;    /* sealed: state 2 | party 11 + 11 | serial 20 */
  dsm_atomic_u64 position; /* sealed */
  dsm_atomic_u64 times;    /* sealed: the delivery count; of a reservation, 1 during its put */
  dsm_atomic_u64 child;    /* sealed: first child in the redelivery heap, or the tail of a put */
  dsm_atomic_u64 next;     /* next sibling in that heap (sync_queue_again.c) */
  dsm_sync_priority priority;
  uint64_t turn; /* orders the claims that come from the tree; 0 for all others */
} dsm_sync_claim_shm;
_Static_assert(sizeof(dsm_sync_claim_shm) == 64, "one line");

typedef struct dsm_sync_item {
  uint8_t codec;
  uint32_t length;
  uint32_t claim;   /* 0 if there is none */
  uint64_t receipt; /* proves that the consumer still owns the claim */
  uint32_t times;   /* deliveries, this one included */
  bool more;        /* more items are available; after a reservation, more space */
  bool is_dropped;  /* the caller must delete its object, if any, and acknowledge its claim */
  uint64_t position;
  int64_t due_ns; /* after DSM_RETRY: the time at which an item is due, or DSM_SYNC_NEVER */
  uint8_t bytes[DSM_SYNC_ITEM_BYTES];
} dsm_sync_item;

typedef struct dsm_sync_queue_counts {
  uint64_t waiting;    /* including those that are delayed or to be redelivered */
  uint64_t unfinished; /* items that are neither acknowledged nor marked as done */
  uint64_t reserved;   /* reservations of live producers */
  uint64_t claimed;    /* claims of all kinds */
  int64_t due_ns;      /* the lowest due time of a ranked item, or DSM_SYNC_NEVER */
} dsm_sync_queue_counts;

/* DSM_RETRY if full, DSM_SHUT_DOWN, DSM_STORE_FULL. *more: there is space for another item. The
 * length is at most DSM_SYNC_ITEM_BYTES, or DSM_SYNC_SLOT_BYTES with acknowledgement. Returns
 * DSM_OVERFLOW if the item exceeds one slot while ranked items wait, and needs a reference. */
dsm_status dsm_sync_queue_put(dsm_call *call, const dsm_sync *sync, uint8_t codec,
                              const void *bytes, uint32_t length, bool *more);
/* Puts an item of at most DSM_SYNC_SLOT_BYTES. Here and below, a NULL `rank` is a plain put. */
dsm_status dsm_sync_queue_put_ranked(dsm_call *call, const dsm_sync *sync, uint8_t codec,
                                     const void *bytes, uint32_t length, const dsm_sync_rank *rank,
                                     bool *more);
/* Returns the status with which a put would be refused, and changes nothing. */
dsm_status dsm_sync_queue_check_space(dsm_call *call, const dsm_sync *sync, bool *more);
/* Checks the same without the lock. The result may be wrong in both ways. */
bool dsm_sync_queue_may_refuse(dsm_space *space, const dsm_sync *sync);
/* Reserves the space for a reference, and fails as a put does. If out->is_dropped, it has returned
 * an abandoned claim instead. Acknowledging a reservation cancels it, and requeuing abandons
 * it. */
dsm_status dsm_sync_queue_reserve(dsm_call *call, const dsm_sync *sync, const void *bytes,
                                  uint32_t length, dsm_sync_item *out);
/* Puts a reserved reference. The reservation stays after DSM_SHUT_DOWN or DSM_STORE_FULL. */
dsm_status dsm_sync_queue_put_reserved(dsm_call *call, const dsm_sync *sync,
                                       const dsm_sync_item *reservation, const dsm_sync_rank *rank);
/* Returns DSM_RETRY if no item is due, DSM_SHUT_DOWN if no item can follow, or DSM_STORE_FULL.
 * On DSM_CORRUPT, a corrupt item was discarded. */
dsm_status dsm_sync_queue_get(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out);
/* Like a get for which all items are due. */
dsm_status dsm_sync_queue_get_early(dsm_call *call, const dsm_sync *sync, dsm_sync_item *out);
/* Refuses all later puts, and wakes all waiters. `immediate` also drops the waiting items. */
dsm_status dsm_sync_queue_shut_down(dsm_call *call, const dsm_sync *sync, bool immediate);
/* These two read without the lock. The second reports whether the shutdown was immediate. */
dsm_status dsm_sync_queue_is_shut_down(dsm_call *call, const dsm_sync *sync, bool *is_shut_down);
dsm_status dsm_sync_queue_is_dropping(dsm_call *call, const dsm_sync *sync, bool *is_dropping);
/* Spins for a few microseconds, without the lock, until an item appears to be available. A consumer
 * that keeps up thus saves its producer one system call per item. */
bool dsm_sync_queue_poll(const dsm_space *space, const dsm_sync *sync);
/* Returns DSM_NOT_OWNER if the receipt is stale, for example because the item was redelivered. */
dsm_status dsm_sync_queue_acknowledge(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                      uint64_t receipt);
dsm_status dsm_sync_queue_requeue(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                  uint64_t receipt);
/* With acknowledgement: requeues an item as if it were put with its priority and that delay. It
 * ignores the bound and a shutdown. The claim stays after DSM_STORE_FULL or DSM_TOO_MANY. */
dsm_status dsm_sync_queue_postpone(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                   uint64_t receipt, int64_t delay_ns);
/* Without acknowledgement: marks one item as done. Returns DSM_USAGE if all are already done. */
dsm_status dsm_sync_queue_done(dsm_call *call, const dsm_sync *sync);
dsm_status dsm_sync_queue_count(dsm_call *call, const dsm_sync *sync, dsm_sync_queue_counts *out);

#endif
