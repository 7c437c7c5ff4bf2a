/* Traces of the messages of a consensus region (dsm_native/_store/regions/trace.py).
 *
 * Members put each message into a named queue while a listener renews its deadline, so tracing ends
 * when the listener dies. Without a listener a message costs one load. A slow listener misses some.
 */
#ifndef DSM_CONSENSUS_TRACE_H
#define DSM_CONSENSUS_TRACE_H

#include "member.h"

#define DSM_TRACE_SLOTS 4096u

/* The header of a queue item. The message's text follows it. */
typedef struct dsm_trace_item {
  uint64_t sent_ns, received_ns; /* CLOCK_MONOTONIC; received_ns is 0 for a lost message */
  uint32_t epoch;
  uint8_t from, to; /* nodes */
  uint8_t from_member, to_member;
} dsm_trace_item;
#define DSM_TRACE_HEAD_BYTES 24u

void dsm_trace_write(dsm_member *member, const dsm_message *message, uint64_t received_ns);

static inline void dsm_trace(dsm_member *member, const dsm_message *message, uint64_t received_ns) {
  if (DSM_UNLIKELY(dsm_load_relaxed_u64(&member->group.replicas[0].state->traced) >
                   message->sent_ns))
    dsm_trace_write(member, message, received_ns);
}

#endif
