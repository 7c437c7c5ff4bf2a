/* The stream, the slots and the waits of a FIFO. See fifo.h. */
#include "fifo.h"

#include <string.h>

#include "../base/crash.h"
#include "../os/os_memory_file.h"
#include "../os/os_mutex_holder.h"

#define CHUNK_BYTES (UINT64_C(256) << 10)
#define MAPPED_SLOTS 64u
#define MAPPED_BYTES ((1 + MAPPED_SLOTS) * CHUNK_BYTES)
#define UNTRIMMED_SLOTS 2u /* a short queue alternates between these */
#define TRIM_INTERVAL_NS UINT64_C(1000000000)
#define SPIN_NS 10000u /* about the cost of a sleep and its wake-up */
#define LOCK_SPINS 50u
#define SLEEPERS_MAX 4096u

_Static_assert(sizeof(dsm_fifo_shm) <= DSM_FIFO_BLOCKS_TABLE &&
                   DSM_FIFO_BLOCKS_TABLE + sizeof(dsm_blocks_shm) <= CHUNK_BYTES &&
                   DSM_FIFO_HEADER_BYTES == CHUNK_BYTES,
               "the header and the table of blocks take the place of one chunk");

bool dsm_fifo_open(dsm_fifo *fifo, int file, int event, uint64_t capacity) {
  bool is_limited = dsm_os_address_space_left() != UINT64_MAX;
  uint64_t bytes = is_limited ? (1 + UNTRIMMED_SLOTS) * CHUNK_BYTES : MAPPED_BYTES;
  /* A process that maps more must not have to resize the file while another one writes. */
  if (capacity && is_limited && !dsm_os_memory_file_write(file, MAPPED_BYTES - 1, "", 1))
    return false;
  dsm_fifo_shm *shared = dsm_os_memory_file_map(file, bytes);
  *fifo = (dsm_fifo){.shared = shared, .file = file, .event = event, .mapped_bytes = bytes};
  if (!shared || !capacity) return shared != NULL;
  shared->capacity = capacity;
  return dsm_os_mutex_init(&shared->ends[DSM_FIFO_PUT].mutex) == DSM_OK &&
         dsm_os_mutex_init(&shared->ends[DSM_FIFO_GET].mutex) == DSM_OK;
}

void dsm_fifo_close(dsm_fifo *fifo) {
  if (fifo->shared) dsm_os_memory_file_unmap(fifo->shared, fifo->mapped_bytes);
  fifo->shared = NULL;
}

static uint64_t count_at(const dsm_fifo *fifo, dsm_fifo_role end) {
  return dsm_load_acquire_u64(&fifo->shared->ends[end].count);
}

uint64_t dsm_fifo_length(const dsm_fifo *fifo) {
  for (;;) {
    uint64_t taken = count_at(fifo, DSM_FIFO_GET), added = count_at(fifo, DSM_FIFO_PUT);
    if (taken == count_at(fifo, DSM_FIFO_GET)) return added - taken;
  }
}

/* A reservation ends before its message is committed, so this order counts no message twice. */
static uint64_t count_taken_places(const dsm_fifo *fifo) {
  uint64_t taken = dsm_fifo_length(fifo);
  for (uint32_t index = dsm_load_acquire_u32(&fifo->shared->reservation_count); index--;)
    taken += dsm_load_acquire_u64(&fifo->shared->reservations[index]) != 0;
  return taken;
}

bool dsm_fifo_ready(const dsm_fifo *fifo, dsm_fifo_role role) {
  if (role == DSM_FIFO_PUT) return count_taken_places(fifo) < fifo->shared->capacity;
  if (role == DSM_FIFO_GET) return dsm_fifo_length(fifo) > 0;
  uint64_t ended = dsm_load_acquire_u64(&fifo->shared->done_tasks);
  ended += dsm_load_acquire_u64(&fifo->shared->lost_tasks);
  return ended >= count_at(fifo, DSM_FIFO_PUT);
}

void dsm_fifo_wait(dsm_fifo *fifo, dsm_fifo_role role, uint32_t wait_us) {
  dsm_fifo_signal_shm *signal = &fifo->shared->signals[role];
  for (uint64_t until = dsm_os_monotonic_ns() + SPIN_NS; dsm_os_monotonic_ns() < until;) {
    if (dsm_fifo_ready(fifo, role)) return;
    dsm_cpu_relax();
  }
  /* Only a waker lowers the count. A timeout or a kill therefore costs one needless wake-up. */
  uint32_t word = dsm_load_acquire_u32(&signal->word);
  if (dsm_load_relaxed_u32(&signal->sleepers) < SLEEPERS_MAX)
    dsm_fetch_add_relaxed_u32(&signal->sleepers, 1);
  dsm_fence_seq_cst();
  if (role != DSM_FIFO_JOIN && dsm_fifo_is_shut(fifo)) return;
  if (!dsm_fifo_ready(fifo, role)) dsm_os_word_wait(&signal->word, word, wait_us);
}

void dsm_fifo_wake(dsm_fifo *fifo, dsm_fifo_role role) {
  dsm_fifo_signal_shm *signal = &fifo->shared->signals[role];
  dsm_fence_seq_cst();
  for (uint32_t sleepers = dsm_load_relaxed_u32(&signal->sleepers); sleepers;) {
    uint32_t woken = role == DSM_FIFO_JOIN || dsm_fifo_is_shut(fifo) ? sleepers : 1;
    if (!dsm_cas_acq_rel_u32(&signal->sleepers, &sleepers, sleepers - woken)) continue;
    dsm_fetch_add_relaxed_u32(&signal->word, 1);
    dsm_os_word_wake(&signal->word, woken);
    return;
  }
}

bool dsm_fifo_lock(dsm_fifo *fifo, dsm_fifo_role end, uint32_t wait_ms) {
  dsm_fifo_end_shm *own = &fifo->shared->ends[end];
  dsm_os_lock outcome = dsm_os_mutex_try(&own->mutex);
  for (unsigned spin = 0; outcome == DSM_OS_LOCK_BUSY && spin < LOCK_SPINS; spin++) {
    dsm_cpu_relax();
    outcome = dsm_os_mutex_try(&own->mutex);
  }
  if (outcome == DSM_OS_LOCK_BUSY && wait_ms) outcome = dsm_os_mutex_wait(&own->mutex, wait_ms);
  if (outcome == DSM_OS_LOCK_BUSY) return false;
  if (outcome == DSM_OS_LOCK_OWNER_DIED) {
    dsm_blocks_drop(fifo->blocks, count_at(fifo, end) + (end == DSM_FIFO_PUT));
    dsm_os_mutex_consistent(&own->mutex);
  }
  fifo->cursors[end] = own->positions[count_at(fifo, end) & 1];
  return true;
}

void dsm_fifo_unlock(dsm_fifo *fifo, dsm_fifo_role end) {
  dsm_os_mutex_unlock(&fifo->shared->ends[end].mutex);
}

uint64_t dsm_fifo_ticket(const dsm_fifo *fifo, dsm_fifo_role end) {
  return count_at(fifo, end) + 1;
}

uint32_t dsm_fifo_reserve(dsm_fifo *fifo) {
  dsm_fifo_shm *shared = fifo->shared;
  uint32_t index = 0;
  while (index < DSM_FIFO_RESERVATIONS && dsm_load_relaxed_u64(&shared->reservations[index]))
    index++;
  if (index == DSM_FIFO_RESERVATIONS) return index;
  if (index >= dsm_load_relaxed_u32(&shared->reservation_count))
    dsm_store_release_u32(&shared->reservation_count, index + 1);
  dsm_store_release_u64(&shared->reservations[index], dsm_blocks_self(fifo->blocks));
  DSM_CRASH_POINT("fifo.reserved");
  return index;
}

void dsm_fifo_end_reservation(dsm_fifo *fifo, uint32_t reservation) {
  if (reservation == DSM_FIFO_RESERVATIONS) return;
  uint64_t self = dsm_blocks_self(fifo->blocks);
  dsm_cas_acq_rel_u64(&fifo->shared->reservations[reservation], &self, 0);
}

bool dsm_fifo_end_dead_reservations(dsm_fifo *fifo) {
  bool is_found = false;
  for (uint32_t index = dsm_load_acquire_u32(&fifo->shared->reservation_count); index--;) {
    dsm_atomic_u64 *word = &fifo->shared->reservations[index];
    uint64_t holder = dsm_load_acquire_u64(word);
    is_found |= dsm_blocks_is_dead(fifo->blocks, holder) && dsm_cas_acq_rel_u64(word, &holder, 0);
  }
  return is_found;
}

void dsm_fifo_shut(dsm_fifo *fifo) {
  dsm_store_release_u32(&fifo->shared->is_shut, 1);
  dsm_fifo_note_closing(fifo);
  dsm_fifo_wake(fifo, DSM_FIFO_PUT);
  dsm_fifo_wake(fifo, DSM_FIFO_GET);
}

bool dsm_fifo_is_shut(const dsm_fifo *fifo) {
  return dsm_load_acquire_u32(&fifo->shared->is_shut);
}

bool dsm_fifo_stalled(const dsm_fifo *fifo, dsm_fifo_role end) {
  return dsm_os_mutex_holder_stopped(&fifo->shared->ends[end].mutex);
}

static uint64_t slot_offset(uint64_t slot) {
  return (1 + slot) * CHUNK_BYTES;
}

/* Both return DSM_FIFO_SLOTS if there is none. */
static uint32_t find_slot(const dsm_fifo_shm *shared, uint64_t chunk, uint32_t hint) {
  for (uint32_t step = 0; step < DSM_FIFO_SLOTS; step++) {
    uint32_t slot = (hint + step) % DSM_FIFO_SLOTS;
    if (dsm_load_relaxed_u64(&shared->slots[slot]) == chunk + 1) return slot;
  }
  return DSM_FIFO_SLOTS;
}

static uint32_t assign_slot(const dsm_fifo *fifo, uint64_t chunk) {
  dsm_fifo_shm *shared = fifo->shared;
  uint64_t read_chunks = dsm_load_acquire_u64(&shared->read_chunks);
  /* A kernel that cannot punch holes has no blocks, and has retained the overflow. */
  if (shared->overflow_end && shared->overflow_end <= read_chunks) {
    uint64_t start = slot_offset(DSM_FIFO_SLOTS);
    if (!dsm_os_memory_file_discard(fifo->file, start, shared->overflow_end * CHUNK_BYTES) &&
        !dsm_load_acquire_u64(&fifo->blocks->shared->count))
      dsm_os_memory_file_truncate(fifo->file, start);
    shared->overflow_end = 0;
  }
  for (uint32_t slot = 0; slot < DSM_FIFO_SLOTS; slot++) {
    if (dsm_load_relaxed_u64(&shared->slots[slot]) > read_chunks) continue;
    if (slot >= shared->recent_slots) shared->recent_slots = slot + 1;
    if (slot >= UNTRIMMED_SLOTS && !dsm_load_relaxed_u64(&shared->trim_ns))
      dsm_store_relaxed_u64(&shared->trim_ns, dsm_os_recent_ns() + TRIM_INTERVAL_NS);
    dsm_store_release_u64(&shared->slots[slot], chunk + 1);
    return slot;
  }
  if (shared->overflow_end <= chunk) shared->overflow_end = chunk + 1;
  return DSM_FIFO_SLOTS;
}

/* The cursor's offset in the file. An abandoned put may have assigned a new chunk's slot. */
static uint64_t locate_cursor(dsm_fifo *fifo, dsm_fifo_role end) {
  uint64_t chunk = fifo->cursors[end] / CHUNK_BYTES, within = fifo->cursors[end] % CHUNK_BYTES;
  uint32_t slot = find_slot(fifo->shared, chunk, fifo->hints[end]);
  if (slot == DSM_FIFO_SLOTS && end == DSM_FIFO_PUT && within == 0) slot = assign_slot(fifo, chunk);
  fifo->hints[end] = slot;
  return slot_offset(slot == DSM_FIFO_SLOTS ? slot + chunk : slot) + within;
}

bool dsm_fifo_transfer(dsm_fifo *fifo, dsm_fifo_role end, void *data, uint64_t bytes) {
  bool is_put = end == DSM_FIFO_PUT;
  if (!data) fifo->cursors[end] += bytes;
  for (uint8_t *own = data; own && bytes;) {
    uint64_t offset = locate_cursor(fifo, end), piece = CHUNK_BYTES - offset % CHUNK_BYTES;
    if (piece > bytes) piece = bytes;
    if (offset < fifo->mapped_bytes) {
      uint8_t *mapped = (uint8_t *)fifo->shared + offset;
      memcpy(is_put ? mapped : own, is_put ? own : mapped, piece);
    } else if (!(is_put ? dsm_os_memory_file_write(fifo->file, offset, own, piece)
                        : dsm_os_memory_file_read(fifo->file, offset, own, piece))) {
      return false;
    }
    fifo->cursors[end] += piece;
    own += piece;
    bytes -= piece;
  }
  return true;
}

void dsm_fifo_commit(dsm_fifo *fifo, dsm_fifo_role end) {
  dsm_fifo_shm *shared = fifo->shared;
  uint64_t count = count_at(fifo, end) + 1;
  shared->ends[end].positions[count & 1] = fifo->cursors[end];
  dsm_store_release_u64(&shared->ends[end].count, count);
  DSM_CRASH_POINT("fifo.committed");
  if (end == DSM_FIFO_PUT) return;
  /* After a kill at this point, the next get frees these chunks too. */
  uint64_t first = dsm_load_relaxed_u64(&shared->read_chunks);
  uint64_t chunks = fifo->cursors[end] / CHUNK_BYTES - first;
  if (!chunks) return;
  dsm_os_memory_file_discard(fifo->file, slot_offset(DSM_FIFO_SLOTS + first), chunks * CHUNK_BYTES);
  dsm_store_release_u64(&shared->read_chunks, first + chunks);
}

void dsm_fifo_note_closing(dsm_fifo *fifo) {
  dsm_store_relaxed_u32(&fifo->shared->is_closing, 1);
  dsm_fence_seq_cst();
}

static bool is_closed_and_drained(const dsm_fifo *fifo) {
  return dsm_load_relaxed_u32(&fifo->shared->is_closing) && !dsm_fifo_length(fifo);
}

static bool is_due(const dsm_fifo *fifo, const dsm_atomic_u64 *trim_ns) {
  uint64_t due_ns = dsm_load_relaxed_u64(trim_ns);
  return due_ns && (is_closed_and_drained(fifo) || dsm_os_recent_ns() >= due_ns);
}

bool dsm_fifo_trim_due(const dsm_fifo *fifo) {
  return is_due(fifo, &fifo->shared->trim_ns) || is_due(fifo, &fifo->blocks->shared->trim_ns);
}

void dsm_fifo_trim(dsm_fifo *fifo) {
  dsm_fifo_shm *shared = fifo->shared;
  if (is_due(fifo, &fifo->blocks->shared->trim_ns)) {
    for (dsm_fifo_role end = DSM_FIFO_PUT; end <= DSM_FIFO_GET; end++)
      if (dsm_fifo_lock(fifo, end, 0)) dsm_fifo_unlock(fifo, end); /* which repairs it */
    dsm_blocks_trim(fifo->blocks, is_closed_and_drained(fifo));
  }
  if (!dsm_fifo_lock(fifo, DSM_FIFO_PUT, 0)) return;
  uint64_t read_chunks = dsm_load_acquire_u64(&shared->read_chunks), due_ns = 0;
  if (is_closed_and_drained(fifo)) {
    read_chunks = fifo->cursors[DSM_FIFO_PUT] / CHUNK_BYTES; /* the last get may not have set it */
    shared->recent_slots = 0;
    dsm_store_relaxed_u32(&shared->is_closing, 0);
  }
  for (uint32_t slot = UNTRIMMED_SLOTS; slot < DSM_FIFO_SLOTS; slot++) {
    uint64_t word = dsm_load_relaxed_u64(&shared->slots[slot]);
    if (!word) continue;
    if (slot < shared->recent_slots || word > read_chunks) {
      due_ns = dsm_os_recent_ns() + TRIM_INTERVAL_NS;
    } else {
      dsm_os_memory_file_discard(fifo->file, slot_offset(slot), CHUNK_BYTES);
      dsm_store_release_u64(&shared->slots[slot], 0);
    }
  }
  shared->recent_slots = 0;
  dsm_store_relaxed_u64(&shared->trim_ns, due_ns);
  dsm_fifo_unlock(fifo, DSM_FIFO_PUT);
}

void dsm_fifo_update_event(dsm_fifo *fifo) {
  uint64_t counter;
  dsm_store_relaxed_u32(&fifo->shared->is_polled, 1);
  dsm_fence_seq_cst();
  if (dsm_fifo_length(fifo) || dsm_fifo_is_shut(fifo))
    dsm_os_event_set(fifo->event);
  else
    dsm_os_pipe_read(fifo->event, &counter, sizeof counter);
}

bool dsm_fifo_polled(const dsm_fifo *fifo) {
  return dsm_load_relaxed_u32(&fifo->shared->is_polled);
}
