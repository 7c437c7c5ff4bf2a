/* The log of one node: entries first .. last, and the term of the entry before them.
 *
 * Entries are stored in a ring of slots, and each payload contiguously in a ring of bytes. The log
 * changes only by appending, truncating the tail and compacting the head. The caller never
 * truncates committed entries.
 */
#ifndef DSM_PROTO_RAFT_LOG_H
#define DSM_PROTO_RAFT_LOG_H

#include "raft.h"

typedef struct dsm__raft_slot {
  uint64_t term;
  uint64_t session;
  uint64_t sequence;
  uint64_t payload_at; /* unbounded; modulo the capacity, an offset in the byte ring */
  uint32_t payload_bytes;
  uint8_t kind;
  uint8_t verdict;
} dsm__raft_slot;

typedef struct dsm__raft_log {
  dsm__raft_slot *slots;
  uint8_t *payloads;
  uint64_t first;
  uint64_t last;      /* first - 1 when empty */
  uint64_t base_term; /* of entry first - 1 */
  uint64_t payload_head;
  uint64_t payload_tail;
  uint32_t slot_capacity;
  uint32_t payload_capacity_bytes;
} dsm__raft_log;

void dsm__raft_log_reset(dsm__raft_log *log, uint64_t base_index, uint64_t base_term);
bool dsm__raft_log_fits(const dsm__raft_log *log, const dsm_raft_entry *entries, uint32_t count,
                        uint32_t slots_reserved);
/* Appends entry last + 1. Returns false, with the log unchanged, if it does not fit. */
bool dsm__raft_log_append(dsm__raft_log *log, const dsm_raft_entry *entry);
void dsm__raft_log_cut(dsm__raft_log *log, uint64_t last);
void dsm__raft_log_compact(dsm__raft_log *log, uint64_t index);
bool dsm__raft_log_term(const dsm__raft_log *log, uint64_t index, uint64_t *term);
bool dsm__raft_log_entry(const dsm__raft_log *log, uint64_t index, dsm_raft_entry *out);
/* Returns the largest index <= `index` whose term is <= `term`. Two logs cannot match beyond it
 * (end of section 5.3). */
uint64_t dsm__raft_log_match_index(const dsm__raft_log *log, uint64_t index, uint64_t term,
                                   uint64_t *match_term);
bool dsm__raft_log_valid(const dsm__raft_log *log);

static inline dsm__raft_slot *dsm__raft_log_slot(const dsm__raft_log *log, uint64_t index) {
  return &log->slots[index & (log->slot_capacity - 1)];
}

static inline uint64_t dsm__raft_log_last_term(const dsm__raft_log *log) {
  return log->last < log->first ? log->base_term : dsm__raft_log_slot(log, log->last)->term;
}

#endif
