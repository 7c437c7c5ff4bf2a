/* Tickets: the eviction, expiry and write-back metadata of one cache, in the control segment.
 *
 * Every entry has a ticket that names its key by hash. Every ticket is in one circular queue. SMALL
 * and MAIN are the queues of S3-FIFO (Yang et al., SOSP 2023), and its ghost queues are a table of
 * fingerprints. As in ARC (Megiddo and Modha, FAST 2003), a key that returns after leaving a queue
 * enlarges that queue's share. The bound applies to the sum of the tickets' weights.
 *
 *   I  A ticket names its key, carries its weight and is in DIRTY before the object that needs this
 *      is published. It gives these up only after the object is deleted or replaced. Both steps
 *      happen under the key's stripe lock. A kill therefore leaves at most a ticket that claims too
 *      much, and reclaim.h settles it.
 *   I  The cache's lock protects links, queues and weights for a few stores. It is taken after a
 *      stripe's lock, never before. Links and sums are derived from each ticket's own queue and
 *      weight, so the process that inherits the lock from a dead owner rebuilds them.
 *   I  An evicted entry's ticket is RESERVED and keeps its position and weight. The evicting call
 *      hands it to its new key by one compare-and-swap, so most evicting puts need no cache lock.
 *      Any other process that meets a reserved ticket revokes the reservation and may free it.
 *   I  `due`, `usage`, `paused_until` and the sweep words are hints, stored without a lock.
 *   I  Ticket numbers are input (I-10). A number out of range means the spare ticket 0.
 *
 * The queues cover the whole cache, because most stripes of a small one are empty, and a victim
 * from the put's own stripe would be random. LRU would make every hit take a lock. A fixed share
 * loses many hits when the working set moves. Lock-free queues would let the total drift after
 * kills.
 */
#ifndef DSM_CACHE_TICKETS_H
#define DSM_CACHE_TICKETS_H

#include "../stripe/fetch.h"
#include "../mem/cache_directory.h"

#define DSM_TICKET_BITS 28u
#define DSM_TICKETS_PER_PAGE 128u
#define DSM_TICKET_CHUNKS 21u /* chunk n has 2^n pages */
#define DSM_TICKET_READS_MAX 3u
#define DSM_TICKET_RESERVED 1u /* in place of a hash */
#define DSM_VICTIM_BATCH 16u
#define DSM_TICKET_NEVER UINT32_MAX
#define DSM_TICK_SHIFT 27u         /* a tick of `due` is 134 ms; 32 bits last 18 years */
#define DSM_CACHE_ENTRY_BYTES 256u /* what max_bytes counts for an entry beside its value */
#define DSM_CACHE_KEY_BYTES 64u    /* the part of a key that this includes */
#define DSM_CACHE_RESTORING 4u /* a trait: a restore is loading entries, which have no tickets */
#define DSM_READS_MASK 0xFu

typedef enum dsm_queue {
  DSM_QUEUE_FREE,
  DSM_QUEUE_DIRTY,   /* in order of the first unsaved change; `due` is its time in ms */
  DSM_QUEUE_RETRY,   /* dirty, and saving has failed; `due` is the next attempt in ms */
  DSM_QUEUE_LOADING, /* entries without a value; their weight is 0 */
  DSM_QUEUE_SMALL,
  DSM_QUEUE_MAIN,
  DSM_QUEUE_VICTIMS, /* chosen for eviction, so that two processes choose different ones */
  DSM_QUEUE_COUNT,
} dsm_queue;

typedef struct dsm_ticket_shm {
  dsm_atomic_u64 hash;     /* of the key; 0 once the object is gone */
  dsm_atomic_u32 previous; /* queue << DSM_TICKET_BITS | ticket */
  dsm_atomic_u32 next;
  dsm_atomic_u32 due;    /* tick of the monotonic clock from which a sweep checks the entry */
  dsm_atomic_u32 bytes;  /* packed size of the entry; under the stripe's lock */
  dsm_atomic_u32 weight; /* packed share of the queue's sum */
  dsm_atomic_u32 usage;  /* ghost of MAIN 14 | ghost of SMALL 14 | reads of this entry 4 */
} dsm_ticket_shm;
_Static_assert(sizeof(dsm_ticket_shm) * DSM_TICKETS_PER_PAGE == DSM_PAGE_BYTES, "one ticket");

typedef struct dsm_queue_shm {
  dsm_atomic_u32 first, count;
  dsm_atomic_u64 weight;
} dsm_queue_shm;

typedef enum dsm_bound_kind { DSM_BOUND_NONE, DSM_BOUND_ENTRIES, DSM_BOUND_BYTES } dsm_bound_kind;
#define DSM_BOUND_MAX ((1ull << (DSM_SEAL_VALUE_BITS - 2)) - 1)

typedef struct dsm_cache_shm {
  dsm_cache_link_shm link;
  dsm_atomic_u64 bound;             /* sealed: limit << 2 | dsm_bound_kind */
  dsm_atomic_u32 listened;          /* 1: a process has asked for the cache's messages */
  dsm_atomic_u32 ghosts;            /* size of the ghost table */
  dsm_atomic_u32 earliest;          /* no ticket is due before this tick */
  dsm_atomic_u32 earliest_seen;     /* the running sweep's partial value of `earliest` */
  dsm_atomic_u32 paused_until;      /* 0, or the time in ms until which puts wait (make_space.h) */
  _Alignas(64) dsm_atomic_u64 high; /* sealed: tickets below this number exist */
  dsm_atomic_u32 sweep_cursor;
  dsm_atomic_u32 swept_at; /* tick at which the latest sweep ended */
  _Alignas(64) dsm_lock_shm lock;
  dsm_atomic_u32 turns;       /* wrapping count of the tickets that SMALL has rotated past */
  dsm_atomic_u32 small_extra; /* what SMALL may hold beyond a tenth, in units of 2^-30 */
  uint32_t reserved[2];       /* so that the queues of an evicting put share one line */
  dsm_queue_shm queues[DSM_QUEUE_COUNT];
  dsm_atomic_u64 chunks[DSM_TICKET_CHUNKS]; /* sealed first page of each chunk; 0: not allocated */
  dsm_atomic_u64 shift, shift_check;        /* as in dsm_cache; its complement once it is known */
} dsm_cache_shm;
_Static_assert(offsetof(dsm_cache_shm, queues[DSM_QUEUE_LOADING]) == 256, "a line of four queues");
_Static_assert(sizeof(dsm_cache_shm) <= DSM_PAGE_BYTES, "a cache's record fits one page");

/* What this process last learned about the free memory (headroom.h). Sizes are in bytes. */
typedef struct dsm_pressure {
  dsm_atomic_u64 credit;       /* may be put before the next check */
  dsm_atomic_u64 free_pages;   /* to keep in each arena; 0: the arenas may grow */
  dsm_atomic_u64 until_review; /* may be put after the credit, before the kernel is asked again */
  dsm_atomic_u64 source;       /* the page of the cache to evict from */
  dsm_atomic_u64 backed;       /* the size of the arenas at the last check */
  dsm_atomic_u64 debt;         /* still to be examined for compaction */
  dsm_atomic_u64 quota;        /* see quota.h; 0: not computed yet */
  dsm_atomic_u32 shrinks;      /* 1: other data has taken the headroom */
} dsm_pressure;

/* One cache in this process. Threads may share it. */
typedef struct dsm_cache {
  uint64_t page; /* page of the cache's record */
  uint32_t region, replicas;
  int64_t shift;          /* nanoseconds by which the monotonic clock is ahead of the cache clock */
  dsm_atomic_u32 inserts; /* counts new keys, to pace the sweep */
  dsm_atomic_u32 high;    /* tickets below this number are in verified chunks */
  dsm_atomic_u64 chunks[DSM_TICKET_CHUNKS]; /* offsets in the control segment */
  /* Victims that were chosen together, as hints: ticket << 32 | low half of the key's hash. */
  dsm_atomic_u64 batch[DSM_VICTIM_BATCH];
  dsm_atomic_u32 batch_left;
  dsm_atomic_u32 batch_turns; /* the record's `turns` when they were chosen */
  dsm_atomic_u32 batch_size;  /* grows while batches are consumed in time */
  dsm_pressure pressure;
} dsm_cache;

typedef struct dsm_bound {
  dsm_bound_kind kind;
  uint64_t limit; /* UINT64_MAX if there is no bound */
} dsm_bound;

static inline dsm_cache_shm *dsm_cache_record(const dsm_space *space, const dsm_cache *cache) {
  return (dsm_cache_shm *)(void *)dsm_cache_link(space, cache->page);
}

static inline dsm_bound dsm_cache_bound(const dsm_space *space, const dsm_cache *cache) {
  uint64_t word = dsm_cache_word(space, &dsm_cache_record(space, cache)->bound);
  return (dsm_bound){(dsm_bound_kind)(word & 3), word & 3 ? word >> 2 : UINT64_MAX};
}

/* What an entry counts for max_bytes. Long keys also pay for the rounding of their extents. */
static inline uint64_t dsm_entry_bytes(uint64_t key_bytes, uint64_t value_bytes) {
  uint64_t long_key = key_bytes > DSM_CACHE_KEY_BYTES ? key_bytes - DSM_CACHE_KEY_BYTES : 0;
  uint64_t rounding = (long_key < DSM_ARENA_PAGE_BYTES ? long_key : DSM_ARENA_PAGE_BYTES) / 2;
  return value_bytes + long_key + rounding + DSM_CACHE_ENTRY_BYTES;
}

/* Without a bound, the unit is DSM_CACHE_ENTRY_BYTES (quota.h). A value of a similar size then has
 * the same weight, and replaces another without the cache's lock. */
static inline uint64_t dsm_bound_weight(dsm_bound bound, uint64_t bytes) {
  if (bound.kind == DSM_BOUND_NONE)
    return (bytes + DSM_CACHE_ENTRY_BYTES / 2) / DSM_CACHE_ENTRY_BYTES;
  return bound.kind == DSM_BOUND_BYTES ? bytes : 1;
}

static inline uint32_t dsm_cache_count(const dsm_space *space, const dsm_cache *cache,
                                       dsm_queue queue) {
  return dsm_load_relaxed_u32(&dsm_cache_record(space, cache)->queues[queue].count);
}

static inline uint32_t dsm_cache_evictable_count(const dsm_space *space, const dsm_cache *cache) {
  return dsm_cache_count(space, cache, DSM_QUEUE_SMALL) +
         dsm_cache_count(space, cache, DSM_QUEUE_MAIN) +
         dsm_cache_count(space, cache, DSM_QUEUE_VICTIMS);
}

static inline bool dsm_cache_yields(const dsm_space *space, const dsm_cache *cache) {
  return dsm_cache_word(space, &dsm_cache_link(space, cache->page)->traits) & DSM_CACHE_YIELDS;
}

static inline bool dsm_cache_listened(const dsm_space *space, const dsm_cache *cache) {
  return dsm_load_relaxed_u32(&dsm_cache_record(space, cache)->listened);
}

static inline void dsm_cache_listen(const dsm_space *space, const dsm_cache *cache) {
  dsm_store_seq_cst_u32(&dsm_cache_record(space, cache)->listened, 1);
}

static inline uint32_t dsm_cache_tick(void) {
  return (uint32_t)(dsm_os_recent_ns() >> DSM_TICK_SHIFT);
}

/* Milliseconds of the monotonic clock. They wrap, so compare differences. */
static inline uint32_t dsm_cache_ms(void) {
  return (uint32_t)(dsm_os_monotonic_ns() / 1000000);
}

/* Sizes are packed into 32 bits: exactly below 2 GiB, and rounded up to 4 KiB above. */
static inline uint32_t dsm_size_pack(uint64_t size) {
  return (uint32_t)(size >> 31 ? (size + 4095) >> 12 | 1u << 31 : size);
}

static inline uint64_t dsm_size_unpack(const dsm_atomic_u32 *word) {
  uint32_t packed = dsm_load_relaxed_u32(word);
  return packed >> 31 ? (uint64_t)(packed & ~(1u << 31)) << 12 : packed;
}

/* Catches up with tickets that other processes have added. Returns how many there are. */
uint32_t dsm_tickets_refresh(const dsm_space *space, dsm_cache *cache);

static inline dsm_ticket_shm *dsm_ticket(const dsm_space *space, dsm_cache *cache,
                                         uint32_t number) {
  if (DSM_UNLIKELY(number >= dsm_load_acquire_u32(&cache->high)) &&
      number >= dsm_tickets_refresh(space, cache))
    number = 0;
  uint32_t shifted = number + DSM_TICKETS_PER_PAGE;
  unsigned chunk = 24u - (unsigned)__builtin_clz(shifted);
  uint8_t *base = space->control.base + dsm_load_relaxed_u64(&cache->chunks[chunk]);
  return (dsm_ticket_shm *)(void *)base + (shifted - (DSM_TICKETS_PER_PAGE << chunk));
}

static inline dsm_queue dsm_ticket_queue(const dsm_ticket_shm *ticket) {
  uint32_t queue = dsm_load_relaxed_u32(&ticket->previous) >> DSM_TICKET_BITS;
  return queue < DSM_QUEUE_COUNT ? (dsm_queue)queue : DSM_QUEUE_FREE;
}

/* The hash of the ticket's key, or 0 if it has none. Revokes a reservation. */
static inline uint64_t dsm_ticket_hash(dsm_ticket_shm *ticket) {
  uint64_t hash = dsm_load_acquire_u64(&ticket->hash);
  while (hash == DSM_TICKET_RESERVED)
    if (dsm_cas_acq_rel_u64(&ticket->hash, &hash, 0)) return 0;
  return hash;
}

/* The word of the ghost table that remembers this hash. */
static inline dsm_atomic_u32 *dsm_ghost_word(const dsm_space *space, dsm_cache *cache,
                                             uint64_t hash) {
  uint64_t size = dsm_load_relaxed_u32(&dsm_cache_record(space, cache)->ghosts);
  return &dsm_ticket(space, cache, (uint32_t)((hash & UINT32_MAX) * size >> 32))->usage;
}

static inline bool dsm_queue_is_dirty(dsm_queue queue) {
  return queue == DSM_QUEUE_DIRTY || queue == DSM_QUEUE_RETRY;
}

/* Counts a hit. A popular entry costs a load only. */
static inline void dsm_ticket_count_read(const dsm_space *space, dsm_cache *cache,
                                         uint32_t number) {
  dsm_atomic_u32 *word = &dsm_ticket(space, cache, number)->usage;
  uint32_t usage = dsm_load_relaxed_u32(word);
  if ((usage & DSM_READS_MASK) < DSM_TICKET_READS_MAX) dsm_store_relaxed_u32(word, usage + 1);
}

/* Opens the metadata of a region, and creates it with these traits if there is none. */
dsm_status dsm_cache_open(dsm_call *call, uint32_t region, uint32_t replicas, uint32_t traits,
                          dsm_cache *out);
/* Opens the record at a page of the directory. Returns false if it is corrupt. */
bool dsm_cache_open_page(const dsm_space *space, uint64_t page, dsm_cache *out);
void dsm_cache_set_traits(const dsm_space *space, const dsm_cache *cache, uint32_t traits);
/* Sets the clock, also for processes that open the record by its page. */
void dsm_cache_set_shift(const dsm_space *space, dsm_cache *cache, int64_t shift);
/* Sets the bound and recomputes all tickets' weights. Evicts nothing. */
dsm_status dsm_cache_set_bound(dsm_call *call, dsm_cache *cache, dsm_bound bound);
/* The sum of all weights. Exact only under the cache's lock. */
uint64_t dsm_cache_weight(const dsm_space *space, const dsm_cache *cache);

/* Schedules a sweep no later than `tick`, when a ticket becomes due. */
void dsm_cache_note_due(const dsm_space *space, const dsm_cache *cache, uint32_t tick);

/* The ticket state that an entry needs. */
typedef struct dsm_placement {
  uint32_t ticket; /* 0: allocate one, whose number is stored here */
  uint64_t hash, bytes;
  dsm_queue queue;     /* SMALL stands for any evictable queue */
  uint32_t due_ms;     /* for RETRY */
  bool overdraw;       /* the bound may be exceeded */
  uint32_t spare;      /* an evicted entry's ticket that is still to be freed, or 0 */
  uint64_t needed;     /* out, with DSM_RETRY: the weight that does not fit */
  uint32_t backlog_ms; /* out: age of the oldest ticket in DIRTY, if this one joined it */
} dsm_placement;

/* Assigns a ticket's queue and weight. The caller holds the key's stripe lock. Returns DSM_RETRY if
 * the bound would be exceeded. Can also fail with DSM_STORE_FULL or DSM_LOCK_TIMEOUT. */
dsm_status dsm_ticket_place(dsm_call *call, dsm_cache *cache, dsm_placement *placement);
/* Frees a ticket that names no key. If the cache's lock is busy, a later sweep frees it. */
void dsm_ticket_free(dsm_space *space, dsm_cache *cache, uint32_t number);

typedef struct dsm_victim {
  uint32_t ticket; /* 0: there is none */
  uint64_t hash;
  bool from_small;
  bool starts_batch; /* the next victims were chosen with it */
  bool fits;         /* no victim is needed */
  bool suffices;     /* evicting this victim frees enough space */
} dsm_victim;

#define DSM_ANY_VICTIM UINT64_MAX

/* Frees *spare, then chooses a victim unless `needed` more weight fits (DSM_ANY_VICTIM: always).
 * `refusals` counts the victims in a row that could not be evicted, and varies the queue. */
dsm_status dsm_tickets_choose(dsm_call *call, dsm_cache *cache, uint64_t needed, uint32_t refusals,
                              uint32_t *spare, dsm_victim *out);
/* Lists the key hashes of the victims that this process will probably evict next. Returns their
 * number. */
uint32_t dsm_tickets_list_victims(const dsm_space *space, dsm_cache *cache,
                                  uint64_t hashes[DSM_VICTIM_BATCH]);
/* Records that a key was evicted from SMALL or MAIN. If it returns soon, it enters MAIN. */
void dsm_tickets_remember(const dsm_space *space, dsm_cache *cache, uint64_t hash, bool from_small);

/* Lists up to `capacity` dirty tickets: those in DIRTY for at least `delay_ms`, oldest first, and
 * those in RETRY whose time has come. With `all` it lists every dirty ticket. */
dsm_status dsm_tickets_list_dirty(dsm_call *call, dsm_cache *cache, uint32_t delay_ms, bool all,
                                  uint32_t *numbers, uint32_t capacity, uint32_t *count);

/* Compares links and sums with the tickets, and rebuilds them if they differ. *used: tickets that
 * name a key. Returns DSM_CORRUPT after a rebuild. */
dsm_status dsm_tickets_check(dsm_call *call, dsm_cache *cache, uint32_t *used);

#endif
