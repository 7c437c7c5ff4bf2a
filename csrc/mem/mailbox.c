/* The record rings and wakeups of mailboxes. */
#include "mailbox.h"

#include <string.h>

#include "../base/check.h"
#include "../base/crash.h"
#include "../base/hash.h"
#include "mailbox_words.h"

#define SENDER_SPIN_NS 150000u /* a spinning sender takes a CPU from working nodes */
#define NODE_SPIN_NS 400000u   /* longer than a sender takes to wake and to copy a MiB */
#define SPIN_NS_MIN 4000u
#define SPIN_POLLS 24u /* ring polls per clock read */
#define MOVE_NS_MAX 300000u
#define STAY_NS 500000u
#define STAY_CROWDED_NS 200000000u
#define KIND_PADDING 0u
#define PREFETCH_BYTES 512u /* the other process has these lines, and a bundle soon needs them */

/* A record's header as words, with a check of 0. Building them in registers avoids wide loads from
 * the narrow stores that filled the header, each of which would stall the CPU. */
static inline void header_words(const dsm_record_shm *record, uint64_t words[3]) {
  const volatile dsm_record_shm *fields = record;
  words[0] = fields->bytes;
  words[1] = fields->kind | (uint64_t)fields->codec << 8 | (uint64_t)fields->slot << 16 |
             (uint64_t)fields->depth << 24 | (uint64_t)fields->function << 32;
  words[2] = fields->serial;
}
_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "the words have the header's bytes");

static inline __attribute__((always_inline)) uint32_t check_of(const dsm_record_shm *record,
                                                               const void *payload, uint64_t at) {
  uint64_t words[3];
  header_words(record, words);
  uint64_t salt = dsm_hash64(words, sizeof words, at);
  return (uint32_t)dsm_hash64(payload, record->bytes, salt);
}

static uint64_t padded_bytes(uint32_t payload_bytes) {
  return sizeof(dsm_record_shm) + (((uint64_t)payload_bytes + 7) & ~7ull);
}

static void write_record(dsm_mailbox_ring_shm *ring, uint64_t at, const dsm_record_shm *record,
                         const void *payload) {
  uint64_t words[3];
  uint8_t *place = ring->bytes + at % DSM_MAILBOX_RING_BYTES;
  __builtin_prefetch(ring->bytes + (at + PREFETCH_BYTES) % DSM_MAILBOX_RING_BYTES, 1);
  header_words(record, words);
  words[0] |= (uint64_t)check_of(record, payload, at) << 32;
  if (record->bytes == sizeof(uint64_t)) {
    memcpy(place + sizeof words, payload, sizeof(uint64_t));
  } else if (record->bytes) {
    memcpy(place + sizeof words, payload, record->bytes);
  }
  for (unsigned i = 0; i < 3; i++) memcpy(place + i * sizeof *words, &words[i], sizeof *words);
}

dsm_status dsm_mailbox_ring_append(dsm_mailbox_ring_shm *ring, uint64_t *at,
                                   const dsm_record_shm *record, const void *payload) {
  uint64_t need = padded_bytes(record->bytes), start = *at % DSM_MAILBOX_RING_BYTES;
  uint64_t used = *at - dsm_load_acquire_u64(&ring->head);
  if (need > DSM_MAILBOX_RECORD_BYTES_MAX) return DSM_USAGE;
  if (used > DSM_MAILBOX_RING_BYTES || start % 8 != 0) return DSM_CORRUPT;
  uint64_t to_end = DSM_MAILBOX_RING_BYTES - start;
  uint64_t padding = need > to_end ? to_end : 0;
  if (used + padding + need > DSM_MAILBOX_RING_BYTES) return DSM_TOO_MANY;
  /* If less than a header fits before the ring's end, the reader skips that space without a
   * filler. */
  if (padding >= sizeof(dsm_record_shm)) {
    dsm_record_shm filler = {.kind = KIND_PADDING};
    write_record(ring, *at, &filler, "");
  }
  DSM_CRASH_POINT("mailbox.padded");
  write_record(ring, *at + padding, record, payload);
  DSM_CRASH_POINT("mailbox.written");
  *at += padding + need;
  return DSM_OK;
}

dsm_status dsm_mailbox_ring_next(const dsm_mailbox_ring_shm *ring, uint64_t *at,
                                 dsm_record_shm *record, const uint8_t **payload) {
  uint64_t left = dsm_load_acquire_u64(&ring->tail) - *at;
  for (;;) {
    if (left == 0) return DSM_NOT_FOUND;
    uint64_t start = *at % DSM_MAILBOX_RING_BYTES, to_end = DSM_MAILBOX_RING_BYTES - start;
    if (left > DSM_MAILBOX_RING_BYTES || start % 8 != 0) return DSM_CORRUPT;
    uint64_t skip = to_end;
    if (to_end >= sizeof *record) {
      if (left < sizeof *record) return DSM_CORRUPT;
      memcpy(record, ring->bytes + start, sizeof *record);
      *payload = ring->bytes + start + sizeof *record;
      uint64_t need = padded_bytes(record->bytes);
      if (need > left || need > to_end || record->check != check_of(record, *payload, *at))
        return DSM_CORRUPT;
      if (record->kind != KIND_PADDING) {
        *at += need;
        return DSM_OK;
      }
    }
    if (skip > left) return DSM_CORRUPT;
    *at += skip;
    left -= skip;
  }
}

static inline uint64_t first_word_of(const uint64_t header[3], int64_t word, uint64_t at) {
  return header[0] | dsm_hash64(&word, sizeof word, dsm_hash64(header, 3 * sizeof *header, at))
                         << 32;
}

bool dsm_mailbox_ring_send_word(dsm_mailbox_ring_shm *ring, const dsm_record_shm *like,
                                int64_t word) {
  const uint64_t last = DSM_MAILBOX_RING_BYTES - DSM_MAILBOX_WORD_RECORD_BYTES;
  uint64_t at = dsm_mailbox_ring_tail(ring), start = at % DSM_MAILBOX_RING_BYTES, header[3];
  if (at - dsm_load_acquire_u64(&ring->head) > last || start > last || start % 8 != 0) return false;
  __builtin_prefetch(ring->bytes + (at + PREFETCH_BYTES) % DSM_MAILBOX_RING_BYTES, 1);
  header_words(like, header);
  uint64_t record[4] = {first_word_of(header, word, at), header[1], header[2], (uint64_t)word};
  for (unsigned i = 0; i < 4; i++) memcpy(ring->bytes + start + 8 * i, &record[i], 8);
  dsm_mailbox_ring_publish(ring, at + sizeof record);
  return true;
}

uint32_t dsm_mailbox_ring_read_words(const dsm_mailbox_ring_shm *ring, uint64_t at,
                                     const dsm_record_shm *like, int64_t *words, uint32_t most) {
  uint64_t left = dsm_load_acquire_u64(&ring->tail) - at, header[3], record[4];
  uint64_t to_end = DSM_MAILBOX_RING_BYTES - at % DSM_MAILBOX_RING_BYTES;
  if (left > DSM_MAILBOX_RING_BYTES) return 0;
  uint64_t available = (left < to_end ? left : to_end) / sizeof record;
  header_words(like, header);
  uint32_t count = 0;
  for (; count < most && count < available; count++, at += sizeof record) {
    memcpy(record, ring->bytes + at % DSM_MAILBOX_RING_BYTES, sizeof record);
    words[count] = (int64_t)record[3];
    if (record[1] != header[1] || record[2] != header[2] ||
        record[0] != first_word_of(header, words[count], at))
      break;
  }
  return count;
}

static dsm_wakeup_shm *wakeup_of(const dsm_mailbox_end *end) {
  return end->sender < 0 ? &end->all->workers[end->node].wakeup : &end->all->wakeups[end->sender];
}

void dsm_wakeup_signal(dsm_wakeup_shm *wakeup) {
  dsm_store_relaxed_u32(&wakeup->rung_on, dsm_os_processor() + 1);
  /* Pairs with the sleeper's fence: either this thread sees it asleep, or it sees this record. */
  dsm_fence_seq_cst();
  uint32_t asleep = dsm_load_relaxed_u32(&wakeup->asleep);
  if (asleep == 0 || asleep > 2) return;
  if (!dsm_cas_acq_rel_u32(&wakeup->asleep, &asleep, 0)) return;
  DSM_CRASH_POINT("mailbox.ringing");
  dsm_store_relaxed_u64(&wakeup->rung_ns, dsm_os_monotonic_ns());
  dsm_fetch_add_relaxed_u32(&wakeup->rung[asleep - 1], 1);
  dsm_os_word_wake(&wakeup->rung[asleep - 1], 1);
}

void dsm_wakeup_signal_second(dsm_wakeup_shm *wakeup) {
  dsm_fence_release(); /* publish earlier stores before the call */
  dsm_fetch_add_relaxed_u32(&wakeup->called, 1);
  dsm_fence_release(); /* a listener that sees the new futex word sees the call */
  dsm_fetch_add_relaxed_u32(&wakeup->rung[DSM_LISTENER_SECOND], 1);
  dsm_os_word_wake(&wakeup->rung[DSM_LISTENER_SECOND], 1);
}

uint32_t dsm_wakeup_await_call(dsm_wakeup_shm *wakeup, uint32_t answered, uint32_t wait_us) {
  uint32_t seen = dsm_load_acquire_u32(&wakeup->rung[DSM_LISTENER_SECOND]);
  if (dsm_wakeup_calls(wakeup) == answered)
    dsm_os_word_wait(&wakeup->rung[DSM_LISTENER_SECOND], seen, wait_us);
  return dsm_wakeup_calls(wakeup);
}

void dsm_wakeup_pass(dsm_wakeup_shm *wakeup) {
  dsm_fetch_add_relaxed_u32(&wakeup->rung[DSM_LISTENER_FIRST], 1);
  dsm_os_word_wake(&wakeup->rung[DSM_LISTENER_FIRST], 1);
}

/* A mailbox of another session has no input until the sender opens it. */
static bool has_input(const dsm_mailbox_end *end, int sender) {
  const dsm_mailbox_shm *box =
      dsm_mailbox_at(end->all, end->columns, (uint32_t)sender, (uint32_t)end->node);
  return (uint32_t)dsm_load_acquire_u64(&box->session) == end->incarnation &&
         dsm_mailbox_ring_has_input(&box->to_node);
}

int dsm_mailbox_sender(const dsm_mailbox_end *end, int last) {
  const dsm_worker_shm *worker = &end->all->workers[end->node];
  uint32_t words = dsm_load_acquire_u32(&worker->sender_words);
  int first = -1;
  for (unsigned word = 0; word < words && word < DSM_SENDER_WORDS; word++) {
    uint64_t senders = dsm_load_acquire_u64(&worker->senders[word]);
    for (; senders; senders &= senders - 1) {
      int sender = (int)(word * 64) + __builtin_ctzll(senders);
      if (sender >= (int)end->rows) break; /* a corrupt bit */
      if ((sender <= last && first >= 0) || !has_input(end, sender)) continue;
      if (sender > last) return sender;
      first = sender;
    }
  }
  return first;
}

bool dsm_mailbox_has_input(const dsm_mailbox_end *end) {
  if (end->sender < 0) return dsm_mailbox_sender(end, -1) >= 0;
  const dsm_mailbox_shm *row = dsm_mailbox_at(end->all, end->columns, (uint32_t)end->sender, 0);
  for (uint32_t i = 0; i < end->nodes; i++)
    if (dsm_mailbox_ring_has_input(&row[i].to_sender)) return true;
  return dsm_load_acquire_u32(&end->all->wakeups[end->sender].changes) != end->changes;
}

/* Spinning helps if an answer arrives within microseconds, and otherwise wastes a CPU. After a wait
 * that a full spin would have covered, the next wait spins fully. Any other wait halves the spin
 * time. A wait is measured up to the signal, because spinning would have saved the wake-up
 * latency. */
static uint32_t next_spin_ns(const dsm_mailbox_end *end, uint32_t spin_ns, uint64_t waited_ns) {
  uint32_t full_ns = end->sender >= 0 ? SENDER_SPIN_NS : NODE_SPIN_NS;
  if (waited_ns < full_ns) return full_ns;
  return spin_ns / 2 < SPIN_NS_MIN ? 0 : spin_ns / 2;
}

/* Two threads that wait for each other on one CPU should not spin, because each delays the other.
 * The kernel tends to leave them there, since a sleeping virtual CPU does not look idle to it. The
 * node therefore migrates occasionally. A slow migration means that the new CPU is busy, so the
 * node then stays longer. Returns false if the caller should sleep immediately to let others
 * run. */
static bool move_away(dsm_wakeup_shm *wakeup, uint64_t now_ns) {
  if (now_ns < dsm_load_relaxed_u64(&wakeup->stay_ns)) return false;
  dsm_os_processor_leave();
  uint64_t after_ns = dsm_os_monotonic_ns();
  bool crowded = after_ns - now_ns > MOVE_NS_MAX;
  dsm_store_relaxed_u64(&wakeup->stay_ns, after_ns + (crowded ? STAY_CROWDED_NS : STAY_NS));
  return !crowded;
}

static bool spin(const dsm_mailbox_end *end, uint64_t until_ns) {
  dsm_wakeup_shm *wakeup = wakeup_of(end);
  for (;;) {
    for (unsigned i = 0; i < SPIN_POLLS; i++) {
      if (dsm_mailbox_has_input(end)) return true;
      dsm_cpu_relax();
    }
    uint64_t now_ns = dsm_os_monotonic_ns();
    if (now_ns >= until_ns) return false;
    if (dsm_load_relaxed_u32(&wakeup->rung_on) == dsm_os_processor() + 1 &&
        (end->sender >= 0 || !move_away(wakeup, now_ns)))
      return false;
  }
}

/* Sleeps once. True if it slept as the listener to be woken. *ended_ns is the end of the wait. */
static bool sleep_once(const dsm_mailbox_end *end, dsm_listener listener, uint32_t wait_us,
                       uint64_t *ended_ns) {
  dsm_wakeup_shm *wakeup = wakeup_of(end);
  uint32_t seen = dsm_load_acquire_u32(&wakeup->rung[listener]);
  bool second = listener == DSM_LISTENER_SECOND;
  bool led = second && dsm_load_acquire_u32(&wakeup->leading) == 1;
  if (!led) {
    dsm_store_seq_cst_u32(&wakeup->asleep, 1u + listener);
    dsm_fence_seq_cst();
  }
  if (led || !dsm_mailbox_has_input(end)) dsm_os_word_wait(&wakeup->rung[listener], seen, wait_us);
  bool rung = dsm_load_acquire_u32(&wakeup->rung[listener]) != seen;
  *ended_ns = rung ? dsm_load_relaxed_u64(&wakeup->rung_ns) : dsm_os_monotonic_ns();
  if (!second || dsm_load_acquire_u32(&wakeup->leading) != 1) {
    dsm_store_relaxed_u32(&wakeup->asleep, 0);
    return true;
  }
  /* Pass on a signal that arrived here while the first listener slept. */
  if (rung) dsm_wakeup_pass(wakeup);
  return false;
}

bool dsm_mailbox_wait(const dsm_mailbox_end *end, dsm_listener listener, uint32_t *spin_ns,
                      uint32_t wait_us) {
  uint64_t start = dsm_os_monotonic_ns(), ended;
  if (listener == DSM_LISTENER_FIRST && *spin_ns && spin(end, start + *spin_ns)) return true;
  /* Input that stays unread for a time slice means that the first listener is blocked elsewhere. */
  if (sleep_once(end, listener, wait_us, &ended))
    *spin_ns = next_spin_ns(end, *spin_ns, ended > start ? ended - start : 0);
  return dsm_mailbox_has_input(end);
}

void dsm_wakeup_lead(dsm_wakeup_shm *wakeup) {
  dsm_store_release_u32(&wakeup->leading, 1);
  dsm_store_seq_cst_u32(&wakeup->asleep, 0);
}

void dsm_wakeup_leave(const dsm_mailbox_end *end) {
  dsm_wakeup_shm *wakeup = wakeup_of(end);
  dsm_store_release_u32(&wakeup->leading, 0);
  dsm_store_seq_cst_u32(&wakeup->asleep, 1u + DSM_LISTENER_SECOND);
  dsm_fence_seq_cst();
  if (dsm_mailbox_has_input(end)) dsm_wakeup_signal(wakeup);
}

static void notify_senders(dsm_mailboxes_shm *all, bool changed) {
  for (unsigned word = 0; word < DSM_SENDER_WORDS; word++) {
    uint64_t senders = dsm_load_acquire_u64(&all->senders[word]);
    for (; senders; senders &= senders - 1) {
      unsigned sender = word * 64 + (unsigned)__builtin_ctzll(senders);
      if (sender >= DSM_PARTICIPANTS_MAX) break; /* a corrupt bit */
      dsm_wakeup_shm *wakeup = &all->wakeups[sender];
      if (changed) dsm_fetch_add_relaxed_u32(&wakeup->changes, 1);
      if (changed) dsm_wakeup_signal(wakeup);
      dsm_wakeup_signal_second(wakeup);
    }
  }
}

void dsm_mailboxes_notify(dsm_mailboxes_shm *all) {
  notify_senders(all, true);
}
void dsm_mailboxes_call(dsm_mailboxes_shm *all) {
  notify_senders(all, false);
}

static void empty(dsm_mailbox_ring_shm *ring) {
  dsm_store_relaxed_u64(&ring->head, 0);
  dsm_store_release_u64(&ring->tail, 0);
}

static void announce(dsm_mailboxes_shm *all, uint32_t sender, uint32_t node) {
  uint64_t bit = 1ull << (sender % 64);
  dsm_atomic_u32 *words = &all->workers[node].sender_words;
  for (uint32_t seen = dsm_load_relaxed_u32(words);
       seen <= sender / 64 && !dsm_cas_acq_rel_u32(words, &seen, sender / 64 + 1);) {
  }
  dsm_fetch_or_acq_rel_u64(&all->workers[node].senders[sender / 64], bit);
  dsm_fetch_or_acq_rel_u64(&all->senders[sender / 64], bit);
}

bool dsm_mailbox_valid(dsm_mailboxes_shm *all, const dsm_mailbox_shm *box, uint32_t sender,
                       uint32_t node, uint64_t session) {
  announce(all, sender, node);
  return dsm_load_acquire_u64(&box->session) == session;
}

void dsm_mailbox_open(dsm_mailboxes_shm *all, dsm_mailbox_shm *box, uint32_t sender, uint32_t node,
                      uint64_t session) {
  bool read_by_it = (uint32_t)dsm_load_relaxed_u64(&box->session) == (uint32_t)session;
  for (unsigned slot = 0; slot < DSM_MAILBOX_SLOTS; slot++) {
    dsm_attempt_release(&box->attempts[slot]);
    dsm_store_relaxed_u64(&box->bundles[slot].progress, 0);
  }
  DSM_CRASH_POINT("mailbox.unclaimed");
  /* The same node process continues at its ring positions. The old records are void. */
  if (!read_by_it) {
    empty(&box->to_node);
    empty(&box->to_sender);
  }
  dsm_store_release_u64(&box->session, session);
  DSM_CRASH_POINT("mailbox.opened");
  announce(all, sender, node);
}

void dsm_mailboxes_forget(dsm_mailboxes_shm *all, uint32_t columns, uint32_t sender) {
  uint64_t others = ~(1ull << (sender % 64));
  dsm_fetch_and_acq_rel_u64(&all->senders[sender / 64], others);
  dsm_store_relaxed_u32(&all->wakeups[sender].map_items, 0);
  /* It may have been killed while listening. */
  dsm_store_relaxed_u32(&all->wakeups[sender].leading, 0);
  dsm_store_relaxed_u32(&all->wakeups[sender].asleep, 0);
  for (unsigned node = 0; node < columns; node++)
    dsm_fetch_and_acq_rel_u64(&all->workers[node].senders[sender / 64], others);
}

void dsm_task_trace_add(dsm_mailboxes_shm *all, uint32_t node, const dsm_task_trace *task) {
  uint32_t number = dsm_load_relaxed_u32(&all->workers[node].traced) + 1;
  dsm_task_trace_shm *place = &all->traces[node][number % DSM_TRACE_TASKS];
  uint64_t words[DSM_TRACE_NAME_BYTES / 8];
  memcpy(words, task->name, sizeof words);
  dsm_store_relaxed_u64(&place->number, 0);
  dsm_fence_release();
  dsm_store_relaxed_u64(&place->started_ns, task->started_ns);
  dsm_store_relaxed_u64(&place->lasted_ns, task->lasted_ns << 1 | task->failed);
  dsm_store_relaxed_u64(&place->processor_ns, task->processor_ns);
  for (unsigned i = 0; i < DSM_TRACE_NAME_BYTES / 8; i++)
    dsm_store_relaxed_u64(&place->name[i], words[i]);
  dsm_store_release_u64(&place->number, number);
  dsm_store_release_u32(&all->workers[node].traced, number);
}

bool dsm_task_trace_read(const dsm_mailboxes_shm *all, uint32_t node, uint32_t number,
                         dsm_task_trace *out) {
  const dsm_task_trace_shm *place = &all->traces[node][number % DSM_TRACE_TASKS];
  uint64_t words[DSM_TRACE_NAME_BYTES / 8];
  if (dsm_load_acquire_u64(&place->number) != number) return false;
  uint64_t lasted = dsm_load_relaxed_u64(&place->lasted_ns);
  out->started_ns = dsm_load_relaxed_u64(&place->started_ns);
  out->lasted_ns = lasted >> 1;
  out->failed = lasted & 1;
  out->processor_ns = dsm_load_relaxed_u64(&place->processor_ns);
  for (unsigned i = 0; i < DSM_TRACE_NAME_BYTES / 8; i++)
    words[i] = dsm_load_relaxed_u64(&place->name[i]);
  memcpy(out->name, words, sizeof words);
  dsm_fence_acquire();
  return dsm_load_relaxed_u64(&place->number) == number;
}
