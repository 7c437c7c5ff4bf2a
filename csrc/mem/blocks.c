/* The states of blocks, and the choice of the ones to reuse or empty. See blocks.h. */
#include "blocks.h"

#include "../base/crash.h"
#include "../base/sizes.h"
#include "../os/os_memory_file.h"

#define FREE UINT64_C(0)
#define SENT (UINT64_C(1) << 62)
#define HELD (UINT64_C(1) << 63) /* by itself: by a process that no other one can check */
#define PID_BITS 22
#define IDLE_NS UINT64_C(1000000000)
#define MISFIT_BYTES (16 * DSM_MIB) /* of idle blocks, beside which a new one may be allocated */
#define IDLE_BYTES (128 * DSM_MIB)  /* or as much as IDLE_BLOCKS take */
#define IDLE_BLOCKS 4
#define WASTE_SHARE 8 /* of a buffer, which is spent to complete its last huge page */

uint64_t dsm_blocks_self(const dsm_blocks *table) {
  dsm_holder *holder = table->holder;
  if (!dsm_load_acquire_u64(&holder->word)) {
    dsm_os_process self;
    uint64_t unread = 0, word = HELD; /* a failure is final too, as states must remain its own */
    if (dsm_os_process_self(&self) == DSM_OK) word |= self.start_ticks << PID_BITS | self.pid;
    dsm_store_relaxed_u64(&holder->pid_namespace, dsm_os_pid_namespace() + 1);
    dsm_cas_acq_rel_u64(&holder->word, &unread, word);
  }
  uint64_t own = dsm_load_relaxed_u64(&holder->pid_namespace);
  uint64_t first = dsm_load_relaxed_u64(&table->shared->pid_namespace);
  if (!first && dsm_cas_acq_rel_u64(&table->shared->pid_namespace, &first, own)) first = own;
  return first == own ? dsm_load_relaxed_u64(&holder->word) : HELD;
}

bool dsm_blocks_is_dead(const dsm_blocks *table, uint64_t holder) {
  uint64_t self = dsm_blocks_self(table);
  dsm_os_process process = {holder % (1u << PID_BITS), (holder & ~HELD) >> PID_BITS};
  return holder > HELD && self != HELD && holder != self && !dsm_os_process_alive(&process);
}

static uint32_t count_blocks(const dsm_blocks *table) {
  return (uint32_t)dsm_min(dsm_load_acquire_u64(&table->shared->count), DSM_BLOCKS);
}

static uint64_t state_of(const dsm_blocks *table, uint32_t index) {
  return dsm_load_acquire_u64(&table->shared->blocks[index].state);
}

static uint64_t bytes_of(const dsm_blocks *table, uint32_t index) {
  return dsm_load_relaxed_u64(&table->shared->blocks[index].bytes);
}

static uint64_t idle_bytes_of(const dsm_blocks *table, uint32_t index) {
  return state_of(table, index) == FREE ? bytes_of(table, index) : 0;
}

static uint64_t used_ns_of(const dsm_blocks *table, uint32_t index) {
  return dsm_load_relaxed_u64(&table->shared->blocks[index].used_ns);
}

static bool change(const dsm_blocks *table, uint32_t index, uint64_t state, uint64_t next) {
  return dsm_cas_acq_rel_u64(&table->shared->blocks[index].state, &state, next);
}

static void schedule_trim(const dsm_blocks *table) {
  if (!dsm_load_relaxed_u64(&table->shared->trim_ns))
    dsm_store_relaxed_u64(&table->shared->trim_ns, dsm_os_recent_ns() + IDLE_NS);
}

bool dsm_blocks_holds(const dsm_blocks *table, uint32_t index) {
  return state_of(table, index) == dsm_blocks_self(table);
}

static bool is_lent(const dsm_blocks *table, uint64_t state) {
  return state & HELD && state != dsm_blocks_self(table);
}

bool dsm_blocks_is_lent(const dsm_blocks *table, uint32_t index) {
  return is_lent(table, state_of(table, index));
}

uint64_t dsm_blocks_count_bytes(const dsm_blocks *table) {
  uint64_t bytes = 0;
  for (uint32_t index = 0; index < count_blocks(table); index++) bytes += bytes_of(table, index);
  return bytes;
}

void dsm_blocks_send(const dsm_blocks *table, uint32_t index, uint64_t ticket) {
  change(table, index, dsm_blocks_self(table), SENT | ticket);
  DSM_CRASH_POINT("blocks.sent");
}

bool dsm_blocks_claim(const dsm_blocks *table, uint32_t index, uint64_t ticket) {
  DSM_CRASH_POINT("blocks.claiming");
  return index < DSM_BLOCKS && change(table, index, SENT | ticket, dsm_blocks_self(table));
}

void dsm_blocks_release(const dsm_blocks *table, uint32_t index, bool is_empty) {
  dsm_block_shm *block = &table->shared->blocks[index];
  if (!dsm_blocks_holds(table, index)) return;
  DSM_CRASH_POINT("blocks.releasing");
  if (is_empty) dsm_store_relaxed_u64(&block->bytes, 0);
  dsm_store_relaxed_u64(&block->used_ns, dsm_os_monotonic_ns());
  dsm_store_release_u64(&block->state, FREE);
  if (!is_empty) schedule_trim(table);
}

void dsm_blocks_drop(const dsm_blocks *table, uint64_t ticket) {
  for (uint32_t index = 0; index < count_blocks(table); index++)
    if (state_of(table, index) == (SENT | ticket) && dsm_blocks_claim(table, index, ticket))
      dsm_blocks_release(table, index, false);
}

static bool punch(const dsm_blocks *table, uint32_t index) {
  return dsm_os_memory_file_discard(table->file, dsm_block_offset(index), DSM_BLOCK_STRIDE);
}

/* Returns the bytes that it has freed. */
static uint64_t empty(const dsm_blocks *table, uint32_t index, uint64_t state) {
  if (!change(table, index, state, dsm_blocks_self(table))) return 0;
  uint64_t bytes = bytes_of(table, index);
  DSM_CRASH_POINT("blocks.emptying");
  dsm_blocks_release(table, index, punch(table, index) || state != FREE);
  return bytes;
}

/* Empties all blocks of a dead holder, and returns their bytes. */
static uint64_t empty_all(const dsm_blocks *table, uint64_t holder) {
  uint64_t bytes = 0;
  for (uint32_t index = 0; index < count_blocks(table); index++)
    if (state_of(table, index) == holder) bytes += empty(table, index, holder);
  return bytes;
}

/* Checks each holder once. */
static void empty_abandoned(const dsm_blocks *table) {
  uint64_t checked[DSM_BLOCKS];
  for (uint32_t index = 0, count = 0; index < count_blocks(table); index++) {
    uint64_t state = checked[count] = state_of(table, index);
    uint32_t first = 0;
    while (checked[first] != state) first++;
    if (!(state & HELD) || first < count) continue;
    count++;
    if (dsm_blocks_is_dead(table, state)) empty_all(table, state);
  }
}

/* A check reads a file of /proc, so this stops at the first live holder, and the next call starts
 * behind that block. Returns the bytes that it has freed. */
static uint64_t empty_next_abandoned(const dsm_blocks *table) {
  uint64_t start = dsm_load_relaxed_u64(&table->shared->next_check), bytes = 0;
  for (uint32_t step = 0, count = count_blocks(table); step < count; step++) {
    uint32_t index = (uint32_t)((start + step) % count);
    uint64_t state = state_of(table, index);
    if (!is_lent(table, state)) continue;
    if (!dsm_blocks_is_dead(table, state)) {
      dsm_store_relaxed_u64(&table->shared->next_check, index + 1);
      break;
    }
    bytes += empty_all(table, state);
  }
  return bytes;
}

static bool fits(uint64_t block_bytes, uint64_t bytes) {
  return bytes <= block_bytes && block_bytes <= 2 * bytes;
}

/* Of the smallest blocks that fit, the latest one is the most likely to be in a CPU's cache. */
static uint32_t find_fitting(const dsm_blocks *table, uint64_t bytes) {
  uint32_t best = DSM_BLOCKS;
  uint64_t best_bytes = UINT64_MAX;
  for (uint32_t index = 0; index < count_blocks(table); index++) {
    uint64_t own = idle_bytes_of(table, index);
    if (!fits(own, bytes) || own > best_bytes) continue;
    if (own == best_bytes && used_ns_of(table, index) < used_ns_of(table, best)) continue;
    best = index, best_bytes = own;
  }
  return best;
}

/* Empties the oldest idle blocks, so that the file grows only while nearly all pages are in use. */
static void make_space(const dsm_blocks *table, uint64_t bytes) {
  for (uint64_t freed = empty_next_abandoned(table); freed < bytes;) {
    uint32_t oldest = DSM_BLOCKS;
    uint64_t idle = 0;
    for (uint32_t index = 0; index < count_blocks(table); index++) {
      uint64_t own = idle_bytes_of(table, index);
      idle += own;
      if (own && (oldest == DSM_BLOCKS || used_ns_of(table, index) < used_ns_of(table, oldest)))
        oldest = index;
    }
    if (idle <= MISFIT_BYTES) return;
    freed += empty(table, oldest, FREE);
  }
}

static uint32_t take_empty(const dsm_blocks *table, uint64_t bytes) {
  dsm_blocks_shm *shared = table->shared;
  uint64_t rounded = dsm_round_up(bytes, dsm_os_huge_page_bytes());
  if (rounded - bytes > bytes / WASTE_SHARE) rounded = dsm_round_up(bytes, dsm_os_page_bytes());
  for (uint32_t index = 0; index < DSM_BLOCKS; index++) {
    if (state_of(table, index) != FREE || bytes_of(table, index)) continue;
    if (!punch(table, DSM_BLOCKS)) break; /* a test, on a range that no block has */
    for (uint64_t count = count_blocks(table); count <= index;)
      if (dsm_cas_acq_rel_u64(&shared->count, &count, index + 1)) break;
    schedule_trim(table);
    if (!change(table, index, FREE, dsm_blocks_self(table))) continue;
    if (bytes_of(table, index)) punch(table, index); /* it has been used meanwhile */
    DSM_CRASH_POINT("blocks.taken");
    dsm_store_relaxed_u64(&shared->blocks[index].bytes, rounded);
    dsm_fetch_add_relaxed_u64(&shared->blocks[index].epoch, 1);
    return index;
  }
  return DSM_BLOCKS;
}

uint32_t dsm_blocks_take(const dsm_blocks *table, uint64_t bytes, bool *is_new) {
  *is_new = false;
  if (bytes < DSM_BLOCK_BYTES_MIN || bytes > DSM_BLOCK_STRIDE) return DSM_BLOCKS;
  for (uint32_t index; (index = find_fitting(table, bytes)) != DSM_BLOCKS;) {
    if (!change(table, index, FREE, dsm_blocks_self(table))) continue;
    DSM_CRASH_POINT("blocks.reused");
    if (fits(bytes_of(table, index), bytes)) return index;
    dsm_blocks_release(table, index, false);
  }
  *is_new = true;
  make_space(table, bytes);
  return take_empty(table, bytes);
}

/* A block that exceeds the usual allowance by itself is worth retaining only within a stream. */
bool dsm_blocks_may_idle(const dsm_blocks *table, uint32_t index, uint64_t bound) {
  uint64_t bytes = bytes_of(table, index), idle = bytes;
  bool is_streaming = false;
  for (uint32_t other = 0; other < count_blocks(table); other++) {
    idle += idle_bytes_of(table, other);
    is_streaming |= state_of(table, other) != FREE && other != index;
  }
  bool is_needed = idle <= IDLE_BLOCKS * bytes && (is_streaming || bytes <= IDLE_BYTES);
  return idle <= bound && (idle <= IDLE_BYTES || is_needed);
}

bool dsm_blocks_trim_due(const dsm_blocks *table) {
  uint64_t due_ns = dsm_load_relaxed_u64(&table->shared->trim_ns);
  return due_ns && dsm_os_recent_ns() >= due_ns;
}

void dsm_blocks_trim(const dsm_blocks *table, bool is_complete) {
  uint64_t now = dsm_os_monotonic_ns();
  bool has_pages = false;
  dsm_store_relaxed_u64(&table->shared->trim_ns, now + IDLE_NS);
  empty_abandoned(table);
  for (uint32_t index = 0; index < count_blocks(table); index++)
    if (idle_bytes_of(table, index) && (is_complete || used_ns_of(table, index) + IDLE_NS <= now))
      empty(table, index, FREE);
  dsm_store_relaxed_u64(&table->shared->trim_ns, 0);
  dsm_fence_seq_cst();
  for (uint32_t index = 0; index < count_blocks(table); index++)
    has_pages |= state_of(table, index) != FREE || bytes_of(table, index);
  if (has_pages) schedule_trim(table);
}

void dsm_blocks_end(const dsm_blocks *table, uint64_t start) {
  dsm_os_memory_file_discard(table->file, start, DSM_BLOCKS_START - start);
  empty_abandoned(table);
  for (uint32_t index = 0; index < count_blocks(table); index++) {
    uint64_t state = state_of(table, index);
    if (!(state & HELD) && bytes_of(table, index)) empty(table, index, state);
  }
}
