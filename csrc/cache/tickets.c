/* The queues of tickets: allocation, adaptive S3-FIFO, and rebuilding after a kill. */
#include "tickets.h"

#include "../base/crash.h"
#include "../mem/lock.h"
#include "../mem/region_record.h"
#include "../mem/backing.h"

#define NUMBER_MASK ((1u << DSM_TICKET_BITS) - 1)
#define SMALL_SHARE 10u /* SMALL may always hold a tenth of the evictable weight */
#define SHARE_ONE (1u << 30)
#define GHOST_MASK 0x3FFFu
#define GHOST_SAMPLES 8u
#define BATCH_SHARE 8u   /* a batch of victims is at most an eighth of SMALL */
#define BATCH_RAMP 4u    /* batches in a row after which they grow by one */
#define STALE_SHARE 4u   /* a batch is dropped after SMALL has turned by a quarter */
#define STEPS_MAX 512u   /* per victim, however many entries were read */
#define VICTIMS_MAX 256u /* more than these were left by dead or blocked processes */
#define PAGES_AT_ONCE 8u /* backed together in a large cache */

/* A cache whose lock is held. */
typedef struct locked {
  const dsm_space *space;
  dsm_cache *cache;
  dsm_cache_shm *record;
} locked;

static inline dsm_ticket_shm *at(const locked *self, uint32_t number) {
  return dsm_ticket(self->space, self->cache, number);
}

static inline uint32_t first_of(const locked *self, dsm_queue queue) {
  return dsm_load_relaxed_u32(&self->record->queues[queue].first);
}

static inline uint32_t count_of(const locked *self, dsm_queue queue) {
  return dsm_load_relaxed_u32(&self->record->queues[queue].count);
}

static inline uint64_t weight_of(const locked *self, dsm_queue queue) {
  return dsm_load_relaxed_u64(&self->record->queues[queue].weight);
}

static inline void account(const locked *self, dsm_queue queue, int count, uint64_t weight) {
  dsm_store_relaxed_u32(&self->record->queues[queue].count,
                        count_of(self, queue) + (uint32_t)count);
  dsm_store_relaxed_u64(&self->record->queues[queue].weight, weight_of(self, queue) + weight);
}

static inline uint32_t previous_of(const dsm_ticket_shm *ticket) {
  return dsm_load_relaxed_u32(&ticket->previous) & NUMBER_MASK;
}

static inline void set_previous(dsm_ticket_shm *ticket, dsm_queue queue, uint32_t number) {
  dsm_store_relaxed_u32(&ticket->previous, (uint32_t)queue << DSM_TICKET_BITS | number);
}

static inline void set_reads(dsm_ticket_shm *ticket, uint32_t reads) {
  dsm_store_relaxed_u32(&ticket->usage,
                        (dsm_load_relaxed_u32(&ticket->usage) & ~DSM_READS_MASK) | reads);
}

/* Corrupt links or sums are rebuilt by the next process that takes the lock. */
static void request_rebuild(const locked *self) {
  dsm_fetch_or_acq_rel_u32(&self->record->lock.pending, DSM_PENDING_REPAIR);
}

static void append(const locked *self, dsm_queue queue, uint32_t number) {
  dsm_ticket_shm *ticket = at(self, number);
  uint32_t first = first_of(self, queue), last = number;
  if (first) {
    dsm_ticket_shm *head = at(self, first);
    last = previous_of(head);
    dsm_store_relaxed_u32(&at(self, last)->next, number);
    set_previous(head, dsm_ticket_queue(head), number);
  } else {
    dsm_store_relaxed_u32(&self->record->queues[queue].first, first = number);
  }
  DSM_CRASH_POINT("ticket.appending");
  dsm_store_relaxed_u32(&ticket->next, first);
  set_previous(ticket, queue, last);
  account(self, queue, 1, dsm_size_unpack(&ticket->weight));
}

/* The ticket keeps naming its queue until it is appended to another. */
static void detach(const locked *self, uint32_t number) {
  dsm_ticket_shm *ticket = at(self, number);
  dsm_queue queue = dsm_ticket_queue(ticket);
  uint32_t next = dsm_load_relaxed_u32(&ticket->next), previous = previous_of(ticket);
  dsm_ticket_shm *before = at(self, previous), *after = at(self, next);
  if (DSM_UNLIKELY(previous_of(after) != number || dsm_load_relaxed_u32(&before->next) != number))
    request_rebuild(self);
  dsm_store_relaxed_u32(&before->next, next);
  set_previous(after, dsm_ticket_queue(after), previous);
  DSM_CRASH_POINT("ticket.detaching");
  if (first_of(self, queue) == number)
    dsm_store_relaxed_u32(&self->record->queues[queue].first, next == number ? 0 : next);
  account(self, queue, -1, -dsm_size_unpack(&ticket->weight));
}

static void move(const locked *self, dsm_queue queue, uint32_t number) {
  detach(self, number);
  append(self, queue, number);
}

/* A dirty entry that alone exceeds max_bytes weighs nothing. It is deleted as soon as it is saved,
 * and evicting the others could not make it fit. */
static inline uint64_t weight_in(dsm_queue queue, dsm_bound bound, uint64_t bytes) {
  bool oversized =
      dsm_queue_is_dirty(queue) && bound.kind == DSM_BOUND_BYTES && bytes > bound.limit;
  if (queue == DSM_QUEUE_FREE || queue == DSM_QUEUE_LOADING || oversized) return 0;
  return dsm_bound_weight(bound, bytes);
}

/* Derives links and sums from the tickets. The order within each queue is lost. */
static void rebuild(const locked *self) {
  dsm_bound bound = dsm_cache_bound(self->space, self->cache);
  for (unsigned queue = 0; queue < DSM_QUEUE_COUNT; queue++) {
    dsm_store_relaxed_u32(&self->record->queues[queue].first, 0);
    dsm_store_relaxed_u32(&self->record->queues[queue].count, 0);
    dsm_store_relaxed_u64(&self->record->queues[queue].weight, 0);
  }
  for (uint32_t high = dsm_tickets_refresh(self->space, self->cache), i = 1; i < high; i++) {
    dsm_ticket_shm *ticket = at(self, i);
    dsm_queue queue = dsm_ticket_queue(ticket);
    if (!dsm_ticket_hash(ticket))
      queue = DSM_QUEUE_FREE;
    else if (queue == DSM_QUEUE_FREE || queue == DSM_QUEUE_VICTIMS)
      queue = DSM_QUEUE_SMALL;
    uint64_t weight = weight_in(queue, bound, dsm_size_unpack(&ticket->bytes));
    dsm_store_relaxed_u32(&ticket->weight, dsm_size_pack(weight));
    append(self, queue, i);
  }
  dsm_cache_note_due(self->space, self->cache, 0);
}

static dsm_status lock(dsm_call *call, dsm_cache *cache, locked *self) {
  bool must_repair;
  *self = (locked){call->space, cache, dsm_cache_record(call->space, cache)};
  dsm_fetch_for_write(&self->record->queues[DSM_QUEUE_SMALL]);
  DSM_TRY(dsm_lock_take_any(call, &self->record->lock, &must_repair));
  if (DSM_UNLIKELY(must_repair)) {
    rebuild(self);
    dsm_lock_repaired(&self->record->lock, DSM_OK);
  }
  return DSM_OK;
}

static dsm_status unlock(const locked *self, dsm_status status) {
  dsm_lock_drop(&self->record->lock);
  return status;
}

/* ---- the record and its chunks ---- */

uint32_t dsm_tickets_refresh(const dsm_space *space, dsm_cache *cache) {
  const dsm_cache_shm *record = dsm_cache_record(space, cache);
  uint64_t high = dsm_cache_word(space, &record->high), covered = 0;
  uint32_t known = dsm_load_acquire_u32(&cache->high);
  if (high <= known) return known;
  for (unsigned chunk = 0; chunk < DSM_TICKET_CHUNKS && covered < high; chunk++) {
    uint64_t page = dsm_cache_word(space, &record->chunks[chunk]), pages = 1ull << chunk;
    if (!page || page + pages - 1 > space->layout.cache_pool_pages) break;
    dsm_store_relaxed_u64(&cache->chunks[chunk], dsm_cache_page_offset(space, page));
    covered += pages * DSM_TICKETS_PER_PAGE;
  }
  if (covered < high) high = covered;
  while (known < high && !dsm_cas_acq_rel_u32(&cache->high, &known, (uint32_t)high)) {
  }
  return known < high ? (uint32_t)high : known;
}

static dsm_status populate_pages(dsm_call *call, uint64_t page, uint64_t pages) {
  uint64_t offset = dsm_cache_page_offset(call->space, page), bytes = pages * DSM_PAGE_BYTES;
  return dsm_fail_if_full(call, dsm_backing_acquire(call, &call->space->control, offset, bytes),
                          "no space for the cache's metadata", -1, bytes);
}

static dsm_status create(dsm_call *call, uint32_t region, uint32_t traits, uint64_t *page) {
  const dsm_space *space = call->space;
  DSM_TRY(dsm_cache_pool_take(call, 2, page));
  DSM_TRY(populate_pages(call, *page, 2));
  dsm_cache_shm *record = (dsm_cache_shm *)(void *)dsm_cache_link(space, *page);
  DSM_TRY(dsm_os_mutex_init(&record->lock.mutex));
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &record->link.traits, traits);
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &record->bound, DSM_BOUND_NONE);
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &record->chunks[0], *page + 1);
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &record->high, 1);
  *page = dsm_cache_directory_add(space, region, *page);
  return DSM_OK;
}

static bool attach(const dsm_space *space, uint64_t page, uint32_t region, uint32_t replicas,
                   dsm_cache *out) {
  *out = (dsm_cache){.page = page, .region = region, .replicas = replicas};
  return dsm_tickets_refresh(space, out) > 0;
}

dsm_status dsm_cache_open(dsm_call *call, uint32_t region, uint32_t replicas, uint32_t traits,
                          dsm_cache *out) {
  uint64_t page = dsm_cache_directory_find(call->space, region);
  if (!page) DSM_TRY(create(call, region, traits, &page));
  if (attach(call->space, page, region, replicas, out)) return DSM_OK;
  return dsm_fail(call, DSM_CORRUPT, "the cache's record is corrupt", -1, -1, page, region);
}

bool dsm_cache_open_page(const dsm_space *space, uint64_t page, dsm_cache *out) {
  uint64_t region = dsm_cache_word(space, &dsm_cache_link(space, page)->region) - 1;
  if (region >= space->layout.region_max) return false;
  const dsm_region_shm *record = dsm_region_record(space, (uint32_t)region);
  if (!record || !attach(space, page, (uint32_t)region, record->replicas, out)) return false;
  const dsm_cache_shm *shared = dsm_cache_record(space, out);
  uint64_t shift = dsm_load_relaxed_u64(&shared->shift);
  /* With an unknown clock, no entry may appear to have expired. */
  out->shift = dsm_load_relaxed_u64(&shared->shift_check) == ~shift ? (int64_t)shift : INT64_MAX;
  return true;
}

void dsm_cache_set_shift(const dsm_space *space, dsm_cache *cache, int64_t shift) {
  dsm_cache_shm *record = dsm_cache_record(space, cache);
  cache->shift = shift;
  dsm_store_relaxed_u64(&record->shift, (uint64_t)shift);
  dsm_store_relaxed_u64(&record->shift_check, ~(uint64_t)shift);
}

void dsm_cache_set_traits(const dsm_space *space, const dsm_cache *cache, uint32_t traits) {
  dsm_sealed_store(space, DSM_CONTROL_SEGMENT, &dsm_cache_link(space, cache->page)->traits, traits);
}

dsm_status dsm_cache_set_bound(dsm_call *call, dsm_cache *cache, dsm_bound bound) {
  locked self;
  DSM_TRY(lock(call, cache, &self));
  dsm_bound before = dsm_cache_bound(call->space, cache);
  uint64_t limit = bound.limit < DSM_BOUND_MAX ? bound.limit : DSM_BOUND_MAX;
  dsm_sealed_store(call->space, DSM_CONTROL_SEGMENT, &self.record->bound, limit << 2 | bound.kind);
  if (before.kind != bound.kind) rebuild(&self);
  return unlock(&self, DSM_OK);
}

uint64_t dsm_cache_weight(const dsm_space *space, const dsm_cache *cache) {
  const dsm_cache_shm *record = dsm_cache_record(space, cache);
  uint64_t weight = 0;
  for (unsigned queue = DSM_QUEUE_DIRTY; queue < DSM_QUEUE_COUNT; queue++)
    weight += dsm_load_relaxed_u64(&record->queues[queue].weight);
  return weight;
}

static void lower(dsm_atomic_u32 *word, uint32_t value) {
  uint32_t seen = dsm_load_relaxed_u32(word);
  while (value < seen && !dsm_cas_acq_rel_u32(word, &seen, value)) {
  }
}

void dsm_cache_note_due(const dsm_space *space, const dsm_cache *cache, uint32_t tick) {
  dsm_cache_shm *record = dsm_cache_record(space, cache);
  lower(&record->earliest_seen, tick);
  lower(&record->earliest, tick);
}

/* Adds one ticket, which is in no queue yet. */
static dsm_status grow(dsm_call *call, const locked *self, uint32_t *number) {
  *number = dsm_tickets_refresh(self->space, self->cache);
  if (*number % DSM_TICKETS_PER_PAGE == 0) {
    uint32_t shifted = *number / DSM_TICKETS_PER_PAGE + 1;
    unsigned chunk = 31u - (unsigned)__builtin_clz(shifted);
    if (chunk >= DSM_TICKET_CHUNKS)
      return dsm_fail(call, DSM_STORE_FULL, "no space for the cache's metadata", -1, -1, 0, 0);
    uint64_t pages = 1ull << chunk, within = shifted - pages;
    uint64_t page = dsm_cache_word(self->space, &self->record->chunks[chunk]);
    if (!page) {
      DSM_TRY(dsm_cache_pool_take(call, pages, &page));
      dsm_sealed_store(self->space, DSM_CONTROL_SEGMENT, &self->record->chunks[chunk], page);
    }
    uint64_t batch = pages < PAGES_AT_ONCE ? pages : PAGES_AT_ONCE;
    if (within % batch == 0) DSM_TRY(populate_pages(call, page + within, batch));
  }
  dsm_sealed_store(self->space, DSM_CONTROL_SEGMENT, &self->record->high, *number + 1);
  return DSM_OK;
}

/* ---- the ghost table ---- */

static uint32_t fingerprint(uint64_t hash) {
  uint32_t bits = hash >> 36 & GHOST_MASK;
  return bits ? bits : 1;
}

/* The position in `usage` of the ghost that has left SMALL or MAIN. */
static unsigned ghost_shift(dsm_queue queue) {
  return queue == DSM_QUEUE_SMALL ? 4 : 18;
}

static uint32_t ghost_of(const dsm_atomic_u32 *word, dsm_queue queue) {
  return dsm_load_relaxed_u32(word) >> ghost_shift(queue) & GHOST_MASK;
}

static void set_ghost(dsm_atomic_u32 *word, dsm_queue queue, uint32_t ghost) {
  unsigned shift = ghost_shift(queue);
  dsm_store_relaxed_u32(word,
                        (dsm_load_relaxed_u32(word) & ~(GHOST_MASK << shift)) | ghost << shift);
}

void dsm_tickets_remember(const dsm_space *space, dsm_cache *cache, uint64_t hash,
                          bool from_small) {
  set_ghost(dsm_ghost_word(space, cache, hash), from_small ? DSM_QUEUE_SMALL : DSM_QUEUE_MAIN,
            fingerprint(hash));
}

/* The queue that the key has recently left, or FREE. */
static dsm_queue find_ghost(const dsm_space *space, dsm_cache *cache, uint64_t hash) {
  const dsm_atomic_u32 *word = dsm_ghost_word(space, cache, hash);
  if (ghost_of(word, DSM_QUEUE_SMALL) == fingerprint(hash)) return DSM_QUEUE_SMALL;
  return ghost_of(word, DSM_QUEUE_MAIN) == fingerprint(hash) ? DSM_QUEUE_MAIN : DSM_QUEUE_FREE;
}

/* Forgets a ghost that has returned, and enlarges the queue that it left by one entry. If that
 * queue has fewer ghosts than the other, each return means more, and the step is their ratio. */
static void adapt(const locked *self, uint64_t hash, dsm_queue left) {
  dsm_queue other = left == DSM_QUEUE_SMALL ? DSM_QUEUE_MAIN : DSM_QUEUE_SMALL;
  uint32_t size = dsm_load_relaxed_u32(&self->record->ghosts), own = 1, others = 0;
  set_ghost(dsm_ghost_word(self->space, self->cache, hash), left, 0);
  if (!size) return;
  uint32_t first = (uint32_t)((hash & UINT32_MAX) * size >> 32) & ~(GHOST_SAMPLES - 1);
  for (uint32_t number = first; number < first + GHOST_SAMPLES && number < size; number++) {
    own += ghost_of(&at(self, number)->usage, left) != 0;
    others += ghost_of(&at(self, number)->usage, other) != 0;
  }
  int64_t step = (int64_t)(SHARE_ONE / size) * (others > own ? others : own) / own;
  int64_t extra = dsm_load_relaxed_u32(&self->record->small_extra);
  int64_t most = SHARE_ONE - SHARE_ONE / SMALL_SHARE;
  extra += left == DSM_QUEUE_SMALL ? step : -step;
  dsm_store_relaxed_u32(&self->record->small_extra, (uint32_t)(extra < 0      ? 0
                                                               : extra > most ? most
                                                                              : extra));
}

/* The table follows the number of entries loosely, because resizing it forgets every key. */
static void resize_ghosts(const locked *self) {
  uint32_t size = dsm_load_relaxed_u32(&self->record->ghosts);
  uint32_t count = count_of(self, DSM_QUEUE_SMALL) + count_of(self, DSM_QUEUE_MAIN);
  if (count > size + size / 4 || count < size / 2)
    dsm_store_relaxed_u32(&self->record->ghosts, count);
}

/* ---- placing and freeing ---- */

static bool is_dead(dsm_ticket_shm *ticket) {
  return !dsm_ticket_hash(ticket) && dsm_ticket_queue(ticket) != DSM_QUEUE_FREE;
}

static void free_if_dead(const locked *self, uint32_t number) {
  dsm_ticket_shm *ticket = at(self, number);
  if (!number || !is_dead(ticket)) return;
  detach(self, number);
  dsm_store_relaxed_u32(&ticket->weight, 0);
  append(self, DSM_QUEUE_FREE, number);
}

void dsm_ticket_free(dsm_space *space, dsm_cache *cache, uint32_t number) {
  dsm_call call = dsm_call_make(space, 0);
  locked self;
  if (lock(&call, cache, &self) != DSM_OK) {
    dsm_cache_note_due(space, cache, 0);
    return;
  }
  free_if_dead(&self, number);
  unlock(&self, DSM_OK);
}

/* Takes the spare ticket if it is given, else a free or a new one. The result is in no queue. */
static dsm_status allocate(dsm_call *call, const locked *self, uint32_t spare, uint32_t *number) {
  *number = spare ? spare : first_of(self, DSM_QUEUE_FREE);
  if (!*number) return grow(call, self, number);
  if (DSM_UNLIKELY(at(self, *number) == at(self, 0) ||
                   dsm_load_relaxed_u64(&at(self, *number)->hash))) {
    request_rebuild(self);
    return grow(call, self, number);
  }
  detach(self, *number);
  return DSM_OK;
}

/* The queue for a ticket that is in `from`. An evictable entry keeps its position. */
static dsm_queue destination(dsm_queue from, dsm_queue wanted, bool is_ghost) {
  if (wanted != DSM_QUEUE_SMALL || from == DSM_QUEUE_SMALL) return wanted;
  return from == DSM_QUEUE_MAIN || from == DSM_QUEUE_VICTIMS || is_ghost ? DSM_QUEUE_MAIN : wanted;
}

static dsm_status place_locked(dsm_call *call, const locked *self, dsm_placement *placement,
                               dsm_queue ghost) {
  dsm_bound bound = dsm_cache_bound(self->space, self->cache);
  uint32_t number = placement->ticket, spare = placement->spare;
  uint64_t weight = weight_in(placement->queue, bound, placement->bytes);
  if (spare && (number || !is_dead(at(self, spare)))) {
    free_if_dead(self, spare);
    placement->spare = spare = 0;
  }
  uint64_t before = number | spare ? dsm_size_unpack(&at(self, number | spare)->weight) : 0;
  bool grows = weight > (number ? before : 0);
  if (grows && !placement->overdraw &&
      dsm_cache_weight(self->space, self->cache) - before + weight > bound.limit) {
    placement->needed = number ? weight - before : weight;
    return DSM_RETRY;
  }
  dsm_queue from = number ? dsm_ticket_queue(at(self, number)) : DSM_QUEUE_FREE;
  dsm_queue queue = destination(from, placement->queue, ghost != DSM_QUEUE_FREE);
  if (ghost != DSM_QUEUE_FREE) adapt(self, placement->hash, ghost);
  if (!number) {
    if (spare && queue == DSM_QUEUE_SMALL && dsm_ticket_queue(at(self, spare)) == queue)
      number = spare, from = queue; /* choosing it has made it one of the newest */
    else
      DSM_TRY(allocate(call, self, spare, &number));
    set_reads(at(self, number), 0);
    placement->spare = 0;
  } else if (queue != from) {
    detach(self, number);
  }
  dsm_ticket_shm *ticket = at(self, number);
  dsm_store_relaxed_u32(&ticket->bytes, dsm_size_pack(placement->bytes));
  dsm_store_relaxed_u32(&ticket->weight, dsm_size_pack(weight));
  if (queue == DSM_QUEUE_RETRY)
    dsm_store_relaxed_u32(&ticket->due, placement->due_ms);
  else if (queue != from)
    dsm_store_relaxed_u32(&ticket->due, queue == DSM_QUEUE_DIRTY ? dsm_cache_ms() : 0);
  if (queue == from)
    account(self, queue, 0, dsm_size_unpack(&ticket->weight) - before);
  else
    append(self, queue, number);
  if (queue == DSM_QUEUE_DIRTY && queue != from)
    placement->backlog_ms = dsm_load_relaxed_u32(&ticket->due) -
                            dsm_load_relaxed_u32(&at(self, first_of(self, queue))->due);
  DSM_CRASH_POINT("ticket.placed");
  dsm_store_release_u64(&ticket->hash, placement->hash);
  placement->ticket = number;
  return DSM_OK;
}

/* Whether the ticket already has the queue and weight that the placement asks for. */
static bool matches_placement(const dsm_space *space, const dsm_cache *cache,
                              const dsm_ticket_shm *ticket, const dsm_placement *placement) {
  dsm_queue from = dsm_ticket_queue(ticket);
  uint64_t weight = weight_in(placement->queue, dsm_cache_bound(space, cache), placement->bytes);
  return from == destination(from, placement->queue, false) && from != DSM_QUEUE_RETRY &&
         dsm_size_unpack(&ticket->weight) == weight;
}

/* Hands the reserved spare ticket to a new key, if it is in SMALL and has the right weight. */
static void recycle(const dsm_space *space, dsm_cache *cache, dsm_placement *placement) {
  dsm_ticket_shm *ticket = dsm_ticket(space, cache, placement->spare);
  uint64_t reserved = DSM_TICKET_RESERVED;
  if (dsm_ticket_queue(ticket) != DSM_QUEUE_SMALL ||
      !matches_placement(space, cache, ticket, placement) ||
      !dsm_cas_acq_rel_u64(&ticket->hash, &reserved, placement->hash))
    return;
  DSM_CRASH_POINT("ticket.recycled");
  set_reads(ticket, 0);
  placement->ticket = placement->spare;
  placement->spare = 0;
}

dsm_status dsm_ticket_place(dsm_call *call, dsm_cache *cache, dsm_placement *placement) {
  const dsm_space *space = call->space;
  dsm_queue from = placement->ticket ? dsm_ticket_queue(dsm_ticket(space, cache, placement->ticket))
                                     : DSM_QUEUE_FREE;
  bool enters = placement->queue == DSM_QUEUE_SMALL && from < DSM_QUEUE_SMALL;
  dsm_queue ghost = enters ? find_ghost(space, cache, placement->hash) : DSM_QUEUE_FREE;
  if (!placement->ticket && placement->spare && ghost == DSM_QUEUE_FREE)
    recycle(space, cache, placement);
  dsm_ticket_shm *ticket = dsm_ticket(space, cache, placement->ticket);
  if (placement->ticket && matches_placement(space, cache, ticket, placement)) {
    dsm_store_relaxed_u32(&ticket->bytes, dsm_size_pack(placement->bytes));
    return DSM_OK;
  }
  locked self;
  DSM_TRY(lock(call, cache, &self));
  return unlock(&self, place_locked(call, &self, placement, ghost));
}

/* ---- choosing victims ---- */

static bool small_is_due(const locked *self) {
  uint64_t small = weight_of(self, DSM_QUEUE_SMALL);
  uint64_t share =
      SHARE_ONE / SMALL_SHARE + (uint64_t)dsm_load_relaxed_u32(&self->record->small_extra);
  return (double)small * SHARE_ONE >=
         (double)share * (double)(small + weight_of(self, DSM_QUEUE_MAIN));
}

/* The queue to evict from, or FREE if all are empty. */
static dsm_queue victim_queue(const locked *self, uint32_t refusals) {
  if (count_of(self, DSM_QUEUE_VICTIMS) > VICTIMS_MAX && first_of(self, DSM_QUEUE_VICTIMS))
    return DSM_QUEUE_VICTIMS;
  bool small_first = small_is_due(self) != (refusals % 3 == 1);
  dsm_queue order[] = {small_first ? DSM_QUEUE_SMALL : DSM_QUEUE_MAIN,
                       small_first ? DSM_QUEUE_MAIN : DSM_QUEUE_SMALL, DSM_QUEUE_VICTIMS};
  if (refusals % 3 == 2 && first_of(self, DSM_QUEUE_VICTIMS)) return DSM_QUEUE_VICTIMS;
  for (unsigned i = 0; i < 3; i++) {
    if (first_of(self, order[i])) return order[i];
    if (weight_of(self, order[i])) request_rebuild(self);
  }
  return DSM_QUEUE_FREE;
}

static inline uint32_t reads_of(const dsm_ticket_shm *ticket) {
  return dsm_load_relaxed_u32(&ticket->usage) & DSM_READS_MASK;
}

/* Rotates SMALL past its oldest ticket and the unread ones that follow it, which become this
 * process's next victims. Their tickets are then at the position where new keys belong. */
static void turn_small(const locked *self, bool batches) {
  uint32_t tickets[DSM_VICTIM_BATCH], count = 0;
  uint32_t most = count_of(self, DSM_QUEUE_SMALL) / BATCH_SHARE;
  uint32_t size = batches ? dsm_load_relaxed_u32(&self->cache->batch_size) : 0;
  if (batches && size < BATCH_RAMP * DSM_VICTIM_BATCH)
    dsm_store_relaxed_u32(&self->cache->batch_size, size + 1);
  if (most > size / BATCH_RAMP) most = size / BATCH_RAMP;
  uint32_t number = dsm_load_relaxed_u32(&at(self, first_of(self, DSM_QUEUE_SMALL))->next);
  while (count < most && count < DSM_VICTIM_BATCH && !reads_of(at(self, number))) {
    tickets[count++] = number;
    number = dsm_load_relaxed_u32(&at(self, number)->next);
  }
  dsm_store_relaxed_u32(&self->record->queues[DSM_QUEUE_SMALL].first, number);
  for (uint32_t i = 0; i < count; i++) {
    uint32_t hash = (uint32_t)dsm_load_relaxed_u64(&at(self, tickets[i])->hash);
    dsm_store_relaxed_u64(&self->cache->batch[count - 1 - i], (uint64_t)tickets[i] << 32 | hash);
  }
  uint32_t turns = dsm_load_relaxed_u32(&self->record->turns) + 1 + count;
  dsm_store_relaxed_u32(&self->record->turns, turns);
  dsm_store_relaxed_u32(&self->cache->batch_turns, turns);
  dsm_store_relaxed_u32(&self->cache->batch_left, count);
}

/* Returns the ticket of the next victim, or 0 if there is none. */
static uint32_t choose(const locked *self, uint32_t refusals, bool batches, bool *from_small) {
  resize_ghosts(self);
  for (unsigned step = 0;; step++) {
    dsm_queue queue = victim_queue(self, refusals);
    if (queue == DSM_QUEUE_FREE) return 0;
    uint32_t number = first_of(self, queue);
    dsm_ticket_shm *ticket = at(self, number);
    uint32_t reads = reads_of(ticket);
    if (DSM_UNLIKELY(dsm_ticket_queue(ticket) != queue)) {
      rebuild(self);
      if (step >= STEPS_MAX) return 0;
      step = STEPS_MAX;
    } else if (reads && queue != DSM_QUEUE_VICTIMS && step < STEPS_MAX) {
      set_reads(ticket, queue == DSM_QUEUE_SMALL ? 0 : (reads - 1) & DSM_TICKET_READS_MAX);
      move(self, DSM_QUEUE_MAIN, number);
    } else {
      *from_small = queue == DSM_QUEUE_SMALL;
      if (*from_small && !refusals) {
        turn_small(self, batches);
      } else {
        /* So that a sweep finds it if this process is killed. */
        dsm_store_relaxed_u32(&ticket->due, 0);
        move(self, DSM_QUEUE_VICTIMS, number);
      }
      return number;
    }
  }
}

/* The last ticket of the batch, or 0 if the batch is empty or that entry has been used since. */
static uint32_t peek_batch(const dsm_space *space, dsm_cache *cache, uint32_t left,
                           uint64_t *hash) {
  if (!left) return 0;
  uint64_t hint = dsm_load_relaxed_u64(&cache->batch[left - 1]);
  const dsm_ticket_shm *ticket = dsm_ticket(space, cache, (uint32_t)(hint >> 32));
  *hash = dsm_load_acquire_u64(&ticket->hash);
  bool unchanged = (uint32_t)*hash == (uint32_t)hint && *hash > DSM_TICKET_RESERVED &&
                   dsm_ticket_queue(ticket) == DSM_QUEUE_SMALL && !reads_of(ticket);
  return unchanged ? (uint32_t)(hint >> 32) : 0;
}

uint32_t dsm_tickets_list_victims(const dsm_space *space, dsm_cache *cache,
                                  uint64_t hashes[DSM_VICTIM_BATCH]) {
  uint32_t count = 0;
  for (uint32_t left = dsm_load_relaxed_u32(&cache->batch_left); left; left--)
    count += peek_batch(space, cache, left, &hashes[count]) != 0;
  return count;
}

/* Takes a victim of the batch without the lock, so everything that it reads is a hint. */
static bool take_from_batch(const dsm_space *space, dsm_cache *cache, dsm_victim *out) {
  locked unlocked = {space, cache, dsm_cache_record(space, cache)};
  uint32_t left = dsm_load_relaxed_u32(&cache->batch_left);
  if (!left || !small_is_due(&unlocked)) return false;
  /* If others have rotated SMALL much further, new keys in these positions would be evicted too
   * soon. */
  uint32_t turned =
      dsm_load_relaxed_u32(&unlocked.record->turns) - dsm_load_relaxed_u32(&cache->batch_turns);
  if (turned > count_of(&unlocked, DSM_QUEUE_SMALL) / STALE_SHARE) {
    dsm_store_relaxed_u32(&cache->batch_size, dsm_load_relaxed_u32(&cache->batch_size) / 2);
    left = 0;
  }
  *out = (dsm_victim){.from_small = true};
  while (left && !out->ticket) out->ticket = peek_batch(space, cache, left--, &out->hash);
  dsm_store_relaxed_u32(&cache->batch_left, left);
  return out->ticket != 0;
}

static bool fits_without(const dsm_space *space, dsm_cache *cache, uint64_t needed,
                         uint32_t number) {
  uint64_t freed = number ? dsm_size_unpack(&dsm_ticket(space, cache, number)->weight) : 0;
  return needed != DSM_ANY_VICTIM &&
         dsm_cache_weight(space, cache) + needed - freed <= dsm_cache_bound(space, cache).limit;
}

dsm_status dsm_tickets_choose(dsm_call *call, dsm_cache *cache, uint64_t needed, uint32_t refusals,
                              uint32_t *spare, dsm_victim *out) {
  const dsm_space *space = call->space;
  if (*spare || refusals || fits_without(space, cache, needed, 0) ||
      !take_from_batch(space, cache, out)) {
    locked self;
    DSM_TRY(lock(call, cache, &self));
    free_if_dead(&self, *spare);
    *spare = 0;
    *out = (dsm_victim){.fits = fits_without(space, cache, needed, 0)};
    if (!out->fits && (refusals || !take_from_batch(space, cache, out))) {
      out->ticket =
          choose(&self, refusals, dsm_load_relaxed_u32(&cache->inserts) != 0, &out->from_small);
      if (out->ticket) out->hash = dsm_ticket_hash(at(&self, out->ticket));
      out->starts_batch = out->from_small && !refusals;
    }
    unlock(&self, DSM_OK);
  }
  out->suffices = fits_without(space, cache, needed, out->ticket);
  return DSM_OK;
}

/* ---- listing and checking ---- */

dsm_status dsm_tickets_list_dirty(dsm_call *call, dsm_cache *cache, uint32_t delay_ms, bool all,
                                  uint32_t *numbers, uint32_t capacity, uint32_t *count) {
  locked self;
  DSM_TRY(lock(call, cache, &self));
  uint32_t now = dsm_cache_ms(), high = dsm_tickets_refresh(call->space, cache);
  *count = 0;
  for (dsm_queue queue = DSM_QUEUE_DIRTY; queue <= DSM_QUEUE_RETRY; queue++) {
    uint32_t first = first_of(&self, queue), number = first;
    for (uint32_t step = 0; number && step < high && *count < capacity; step++) {
      const dsm_ticket_shm *ticket = at(&self, number);
      uint32_t age = now - dsm_load_relaxed_u32(&ticket->due);
      if (all || (queue == DSM_QUEUE_DIRTY ? age >= delay_ms : (int32_t)age >= 0))
        numbers[(*count)++] = number;
      else if (queue == DSM_QUEUE_DIRTY)
        break;
      number = dsm_load_relaxed_u32(&ticket->next);
      if (number == first) break;
    }
  }
  return unlock(&self, DSM_OK);
}

static bool queue_valid(const locked *self, dsm_queue queue, uint32_t high) {
  uint32_t first = first_of(self, queue), number = first, count = 0;
  uint64_t weight = 0;
  while (number) {
    const dsm_ticket_shm *ticket = at(self, number);
    uint32_t next = dsm_load_relaxed_u32(&ticket->next);
    if (number >= high || ++count >= high || !next || dsm_ticket_queue(ticket) != queue ||
        previous_of(at(self, next)) != number)
      return false;
    weight += dsm_size_unpack(&ticket->weight);
    number = next == first ? 0 : next;
  }
  return count == count_of(self, queue) && weight == weight_of(self, queue);
}

dsm_status dsm_tickets_check(dsm_call *call, dsm_cache *cache, uint32_t *used) {
  locked self;
  DSM_TRY(lock(call, cache, &self));
  uint32_t high = dsm_tickets_refresh(call->space, cache), listed = 0;
  bool valid = true;
  for (dsm_queue queue = 0; queue < DSM_QUEUE_COUNT; queue++) {
    valid &= queue_valid(&self, queue, high);
    listed += count_of(&self, queue);
  }
  *used = 0;
  for (uint32_t i = 1; i < high; i++) *used += dsm_ticket_hash(at(&self, i)) != 0;
  if (valid && listed == high - 1) return unlock(&self, DSM_OK);
  rebuild(&self);
  return unlock(&self, dsm_fail(call, DSM_CORRUPT,
                                "the cache's eviction queues were corrupt and have been rebuilt",
                                -1, -1, listed, high - 1));
}
