/* The steps and the waits of call queues. */
#include "call_queue.h"

#include <string.h>

#include "../base/crash.h"
#include "attempt.h"

#define SPIN_NS 100000u
#define SLOW_YIELD_NS 1000000u /* the CPU went to a long computation */
#define SPIN_PAUSE_WAITS 8u
#define DEFER_US 1000u /* how long the collector leaves outcomes to a returning leader */

enum { AWAKE, ASLEEP, DEFERRING }; /* the states of a futex word */

static dsm_attempt_shm *attempt_of(const dsm_call_queue *queue, uint64_t serial) {
  return (dsm_attempt_shm *)&queue->shared->workers[queue->workers] + serial % queue->slots;
}

static dsm_atomic_u32 *sleep_of(const dsm_call_queue *queue, uint32_t worker) {
  return (dsm_atomic_u32 *)(attempt_of(queue, 0) + queue->slots) + worker;
}

uint64_t dsm_call_queue_bytes(uint32_t workers, uint32_t slots) {
  return sizeof(dsm_call_queue_shm) + slots * sizeof(dsm_attempt_shm) +
         workers * (sizeof(dsm_call_worker_shm) + sizeof(dsm_atomic_u32));
}

bool dsm_call_queue_fits(const dsm_mailbox_ring_shm *ring, uint64_t bytes) {
  uint64_t used = dsm_mailbox_ring_tail(ring) - dsm_mailbox_ring_head(ring);
  return bytes <= DSM_CALL_INLINE_BYTES && used + bytes <= DSM_MAILBOX_RING_BYTES / 2;
}

/* ---- waits ---- */

typedef bool condition(const dsm_call_queue *queue, uint32_t notices);

/* The caller has made the sleeper's condition true, and then issued a full fence. */
static bool wake(dsm_atomic_u32 *word, uint32_t state) {
  if (dsm_load_relaxed_u32(word) != state || !dsm_cas_acq_rel_u32(word, &state, AWAKE))
    return false;
  DSM_CRASH_POINT("call_queue.waking");
  dsm_os_word_wake(word, 1);
  return true;
}

static void sleep_once(const dsm_call_queue *queue, dsm_atomic_u32 *word, uint32_t state,
                       condition *holds, uint32_t notices, uint32_t wait_us) {
  dsm_store_relaxed_u32(word, state);
  dsm_fence_seq_cst();
  if (!holds(queue, notices)) dsm_os_word_wait(word, state, wait_us);
  dsm_store_seq_cst_u32(word, AWAKE);
}

/* A pool usually has one more process than there are CPUs, so a spinning thread yields. That is
 * slower than a wake-up if the CPU goes to a long computation, and spinning then pauses. */
static bool spin(dsm_call_queue *queue, condition *holds, uint32_t notices) {
  uint32_t pause = dsm_load_relaxed_u32(&queue->spin_pause);
  if (pause) {
    dsm_store_relaxed_u32(&queue->spin_pause, pause - 1);
    return false;
  }
  for (uint64_t start = dsm_os_monotonic_ns(), spent = 0; !holds(queue, notices);) {
    if (spent > SPIN_NS) return false;
    dsm_os_yield();
    spent = dsm_os_monotonic_ns() - start;
    if (spent > SLOW_YIELD_NS) dsm_store_relaxed_u32(&queue->spin_pause, SPIN_PAUSE_WAITS);
  }
  return true;
}

static bool has_outcome(const dsm_call_queue *queue) {
  for (uint32_t worker = 0; worker < queue->workers; worker++)
    if (dsm_mailbox_ring_has_input(dsm_call_queue_outcomes(queue, worker))) return true;
  return false;
}

static bool leader_has_work(const dsm_call_queue *queue, uint32_t notices) {
  return dsm_call_queue_notices(queue) != notices || has_outcome(queue);
}

static bool collector_has_work(const dsm_call_queue *queue, uint32_t notices) {
  if (dsm_call_queue_notices(queue) != notices) return true;
  return !dsm_load_acquire_u32(&queue->shared->leading) && has_outcome(queue);
}

static bool collector_is_needed(const dsm_call_queue *queue, uint32_t notices) {
  return dsm_call_queue_notices(queue) != notices || dsm_load_acquire_u32(&queue->urgent);
}

static bool worker_has_work(const dsm_call_queue *queue, uint32_t notices) {
  (void)notices;
  return dsm_mailbox_ring_has_input(&queue->shared->calls) || dsm_call_queue_is_stopped(queue);
}

/* Workers take turns, as the readers of a pipe do. */
static void wake_worker(dsm_call_queue *queue) {
  dsm_fence_seq_cst();
  for (uint32_t i = 0; i < queue->workers; i++) {
    uint32_t worker = queue->next_worker;
    queue->next_worker = worker + 1 == queue->workers ? 0 : worker + 1;
    if (wake(sleep_of(queue, worker), ASLEEP)) return;
  }
}

static void wake_all_workers(dsm_call_queue *queue) {
  dsm_fence_seq_cst();
  for (uint32_t worker = 0; worker < queue->workers; worker++)
    wake(sleep_of(queue, worker), ASLEEP);
}

static void wake_owner(dsm_call_queue_shm *shared) {
  dsm_fence_seq_cst();
  bool leading = dsm_load_relaxed_u32(&shared->leading);
  wake(leading ? &shared->leader_sleep : &shared->collector_sleep, ASLEEP);
}

uint32_t dsm_call_queue_notices(const dsm_call_queue *queue) {
  return dsm_load_acquire_u32(&queue->notices);
}

void dsm_call_queue_notify(dsm_call_queue *queue) {
  dsm_fence_release(); /* a thread that sees the notice sees its cause */
  dsm_fetch_add_relaxed_u32(&queue->notices, 1);
  dsm_fence_seq_cst();
  wake(&queue->shared->leader_sleep, ASLEEP);
  wake(&queue->shared->collector_sleep, ASLEEP);
  wake(&queue->shared->collector_sleep, DEFERRING);
}

void dsm_call_queue_set_urgent(dsm_call_queue *queue, bool urgent) {
  if (dsm_exchange_acq_rel_u32(&queue->urgent, urgent) || !urgent) return;
  dsm_fence_seq_cst();
  wake(&queue->shared->collector_sleep, DEFERRING);
}

void dsm_call_queue_lead(dsm_call_queue *queue) {
  dsm_store_release_u32(&queue->shared->leading, 1);
}

void dsm_call_queue_leave(dsm_call_queue *queue) {
  if (!dsm_exchange_acq_rel_u32(&queue->shared->leading, 0)) return;
  dsm_fetch_add_relaxed_u32(&queue->leads, 1);
  dsm_fence_seq_cst();
  if (has_outcome(queue)) wake_owner(queue->shared);
}

void dsm_call_queue_wait_leading(dsm_call_queue *queue, uint32_t notices, uint32_t wait_us) {
  if (!spin(queue, leader_has_work, notices))
    sleep_once(queue, &queue->shared->leader_sleep, ASLEEP, leader_has_work, notices, wait_us);
}

bool dsm_call_queue_wait_collecting(dsm_call_queue *queue, uint32_t notices, uint32_t wait_us) {
  dsm_atomic_u32 *word = &queue->shared->collector_sleep;
  if (dsm_load_acquire_u32(&queue->urgent) && spin(queue, collector_has_work, notices)) return true;
  for (uint64_t start = dsm_os_monotonic_ns(); dsm_os_monotonic_ns() - start < wait_us * 1000ull;) {
    uint32_t leads = dsm_load_relaxed_u32(&queue->leads);
    if (leads != queue->seen_leads) {
      queue->seen_leads = leads;
      sleep_once(queue, word, DEFERRING, collector_is_needed, notices, DEFER_US);
    } else if (collector_has_work(queue, notices)) {
      return true;
    } else {
      sleep_once(queue, word, ASLEEP, collector_has_work, notices, wait_us);
    }
  }
  return false;
}

void dsm_call_queue_wait_working(dsm_call_queue *queue, uint32_t worker, uint32_t wait_us) {
  if (!spin(queue, worker_has_work, 0))
    sleep_once(queue, sleep_of(queue, worker), ASLEEP, worker_has_work, 0, wait_us);
}

/* ---- the owner ---- */

void dsm_call_queue_init(dsm_call_queue *queue) {
  dsm_os_process owner = {0};
  if (dsm_os_process_self(&owner) != DSM_OK) return;
  queue->shared->owner_pid = owner.pid;
  queue->shared->owner_start_ticks = owner.start_ticks;
}

bool dsm_call_queue_post(dsm_call_queue *queue, const dsm_record_shm *record, const void *payload) {
  dsm_mailbox_ring_shm *ring = &queue->shared->calls;
  uint64_t tail = dsm_mailbox_ring_tail(ring);
  if (dsm_mailbox_ring_append(ring, &tail, record, payload) != DSM_OK) return false;
  dsm_attempt_queue(attempt_of(queue, record->serial), record->serial);
  dsm_mailbox_ring_publish(ring, tail);
  wake_worker(queue);
  return true;
}

bool dsm_call_queue_revoke(dsm_call_queue *queue, uint64_t serial) {
  return dsm_attempt_revoke(attempt_of(queue, serial), serial);
}

dsm_status dsm_call_queue_peek(dsm_call_queue *queue, dsm_call_outcome *out) {
  const dsm_call_outcome *first = NULL;
  for (uint32_t worker = 0; worker < queue->workers; worker++) {
    dsm_call_outcome *oldest = &queue->oldest[worker];
    if (!oldest->end) {
      const dsm_mailbox_ring_shm *ring = dsm_call_queue_outcomes(queue, worker);
      uint64_t at = dsm_mailbox_ring_head(ring);
      dsm_status status = dsm_mailbox_ring_next(ring, &at, &oldest->record, &oldest->payload);
      if (status == DSM_NOT_FOUND) continue;
      if (status != DSM_OK) return status;
      oldest->end = at;
      oldest->worker = worker;
    }
    if (!first || (int32_t)(oldest->record.function - first->record.function) < 0) first = oldest;
  }
  if (!first) return DSM_NOT_FOUND;
  *out = *first;
  return DSM_OK;
}

void dsm_call_queue_consume(dsm_call_queue *queue, const dsm_call_outcome *outcome) {
  dsm_mailbox_ring_consume(dsm_call_queue_outcomes(queue, outcome->worker), outcome->end);
  queue->oldest[outcome->worker].end = 0;
}

bool dsm_call_queue_is_ready(const dsm_call_queue *queue, uint32_t worker) {
  return dsm_load_acquire_u32(&queue->shared->workers[worker].ready);
}

bool dsm_call_queue_is_busy(const dsm_call_queue *queue, uint32_t worker) {
  return dsm_call_queue_taken(queue, worker) != 0;
}

uint64_t dsm_call_queue_taken(const dsm_call_queue *queue, uint32_t worker) {
  return dsm_load_acquire_u64(&queue->shared->workers[worker].taken);
}

uint64_t dsm_call_queue_expire(dsm_call_queue *queue, uint32_t worker, uint64_t timeout_ns) {
  uint64_t serial = dsm_load_acquire_u64(&queue->shared->workers[worker].taken);
  return dsm_attempt_expire(attempt_of(queue, serial), serial, timeout_ns, dsm_os_monotonic_ns());
}

bool dsm_call_queue_recover(dsm_call_queue *queue, uint32_t worker, const void *payload,
                            uint32_t bytes) {
  dsm_call_worker_shm *place = &queue->shared->workers[worker];
  dsm_record_shm record = {.bytes = bytes, .serial = dsm_load_acquire_u64(&place->wanted)};
  if (record.serial) {
    uint64_t tail = dsm_mailbox_ring_tail(&place->outcomes);
    if (dsm_mailbox_ring_append(&place->outcomes, &tail, &record, payload) != DSM_OK) return false;
    record.kind = dsm_call_queue_revoke(queue, record.serial) ? DSM_CALL_UNSTARTED : DSM_CALL_LOST;
    if (record.kind == DSM_CALL_UNSTARTED || dsm_load_acquire_u64(&place->taken) == record.serial)
      dsm_call_queue_reply(queue, worker, &record, payload);
  }
  dsm_store_relaxed_u64(&place->wanted, 0);
  dsm_store_relaxed_u64(&place->taken, 0);
  dsm_store_relaxed_u32(&place->ready, 0);
  /* The process may have received a wake-up that it did not use, or died while it sent one. */
  dsm_store_relaxed_u32(sleep_of(queue, worker), AWAKE);
  if (dsm_mailbox_ring_has_input(&queue->shared->calls)) wake_all_workers(queue);
  if (has_outcome(queue)) {
    wake_owner(queue->shared);
    dsm_os_word_wake(&queue->shared->leader_sleep, 1);
    dsm_os_word_wake(&queue->shared->collector_sleep, 1);
  }
  return true;
}

void dsm_call_queue_stop(dsm_call_queue *queue) {
  dsm_store_release_u32(&queue->shared->stopped, 1);
  wake_all_workers(queue);
  dsm_call_queue_notify(queue);
}

/* ---- a worker ---- */

void dsm_call_queue_set_ready(dsm_call_queue *queue, uint32_t worker) {
  dsm_store_release_u32(&queue->shared->workers[worker].ready, 1);
}

bool dsm_call_queue_is_stopped(const dsm_call_queue *queue) {
  return dsm_load_acquire_u32(&queue->shared->stopped);
}

bool dsm_call_queue_has_owner(const dsm_call_queue *queue) {
  dsm_os_process owner = {queue->shared->owner_pid, queue->shared->owner_start_ticks};
  return !owner.pid || dsm_os_process_alive(&owner);
}

dsm_status dsm_call_queue_take(dsm_call_queue *queue, uint32_t worker, dsm_record_shm *record,
                               void *payload) {
  dsm_mailbox_ring_shm *ring = &queue->shared->calls;
  dsm_call_worker_shm *place = &queue->shared->workers[worker];
  for (;;) {
    /* If another worker moves the head meanwhile, the owner may overwrite what this one reads. */
    uint64_t head = dsm_load_acquire_u64(&ring->head), end = head;
    const uint8_t *source;
    dsm_status status = dsm_mailbox_ring_next(ring, &end, record, &source);
    if (status == DSM_OK && record->bytes > DSM_CALL_INLINE_BYTES) status = DSM_CORRUPT;
    if (status != DSM_OK) {
      dsm_fence_acquire();
      if (dsm_mailbox_ring_head(ring) == head) return status;
      continue;
    }
    memcpy(payload, source, record->bytes);
    dsm_store_release_u64(&place->wanted, record->serial);
    DSM_CRASH_POINT("call_queue.wanted");
    if (!dsm_cas_acq_rel_u64(&ring->head, &head, end)) continue;
    DSM_CRASH_POINT("call_queue.removed");
    dsm_store_release_u64(&place->taken, record->serial);
    DSM_CRASH_POINT("call_queue.taken");
    if (dsm_attempt_claim(attempt_of(queue, record->serial), record->serial, dsm_os_recent_ns()))
      return DSM_OK;
    dsm_store_release_u64(&place->taken, 0);
  }
}

bool dsm_call_queue_start_clock(dsm_call_queue *queue, uint64_t serial) {
  uint64_t now_ns = dsm_os_monotonic_ns();
  return dsm_attempt_start(attempt_of(queue, serial), serial, now_ns) == DSM_VERDICT_WANTED;
}

bool dsm_call_queue_finish(dsm_call_queue *queue, uint64_t serial) {
  return dsm_attempt_finish(attempt_of(queue, serial), serial) == DSM_VERDICT_WANTED;
}

bool dsm_call_queue_reply(dsm_call_queue *queue, uint32_t worker, dsm_record_shm *record,
                          const void *payload) {
  dsm_call_worker_shm *place = &queue->shared->workers[worker];
  uint64_t tail = dsm_mailbox_ring_tail(&place->outcomes);
  record->function = dsm_fetch_add_relaxed_u32(&queue->shared->replies, 1);
  if (dsm_mailbox_ring_append(&place->outcomes, &tail, record, payload) != DSM_OK) return false;
  dsm_mailbox_ring_publish(&place->outcomes, tail);
  DSM_CRASH_POINT("call_queue.replied");
  if (record->kind != DSM_CALL_EARLY_RESULT && record->kind != DSM_CALL_EARLY_ERROR)
    dsm_store_release_u64(&place->taken, 0);
  wake_owner(queue->shared);
  return true;
}
