/* The log of one node: entries first .. last, and the term of the entry before them.
 *
 * Entries are stored in a ring of slots, and each payload contiguously in a ring of bytes. The log
 * changes only by appending, truncating the tail and compacting the head. The caller never
 * truncates committed entries.
 */
#ifndef DSM_REFERENCE_RAFT_LOG_H
#define DSM_REFERENCE_RAFT_LOG_H

#include "raft.h"

typedef struct ref__raft_slot {
  uint64_t term;
  uint64_t session;
  uint64_t sequence;
  uint64_t payload_at; /* unbounded; modulo the capacity, an offset in the byte ring */
  uint32_t payload_bytes;
  uint8_t kind;
  uint8_t verdict;
} ref__raft_slot;

typedef struct ref__raft_log {
  ref__raft_slot *slots;
  uint8_t *payloads;
  uint64_t first;
  uint64_t last;      /* first - 1 when empty */
  uint64_t base_term; /* of entry first - 1 */
  uint64_t payload_head;
  uint64_t payload_tail;
  uint32_t slot_capacity;
  uint32_t payload_capacity_bytes;
} ref__raft_log;

void ref__raft_log_reset(ref__raft_log *log, uint64_t base_index, uint64_t base_term);
bool ref__raft_log_fits(const ref__raft_log *log, const ref_raft_entry *entries, uint32_t count,
                        uint32_t slots_reserved);
/* Appends entry last + 1. Returns false, with the log unchanged, if it does not fit. */
bool ref__raft_log_append(ref__raft_log *log, const ref_raft_entry *entry);
void ref__raft_log_cut(ref__raft_log *log, uint64_t last);
void ref__raft_log_compact(ref__raft_log *log, uint64_t index);
bool ref__raft_log_term(const ref__raft_log *log, uint64_t index, uint64_t *term);
bool ref__raft_log_entry(const ref__raft_log *log, uint64_t index, ref_raft_entry *out);
/* Returns the largest index <= `index` whose term is <= `term`. Two logs cannot match beyond it
 * (end of section 5.3). */
uint64_t ref__raft_log_consensus(const ref__raft_log *log, uint64_t index, uint64_t term,
                                 uint64_t *match_term);
bool ref__raft_log_valid(const ref__raft_log *log);

static inline ref__raft_slot *ref__raft_log_slot(const ref__raft_log *log, uint64_t index) {
  return &log->slots[index & (log->slot_capacity - 1)];
}

static inline uint64_t ref__raft_log_last_term(const ref__raft_log *log) {
  return log->last < log->first ? log->base_term : ref__raft_log_slot(log, log->last)->term;
}

#endif
