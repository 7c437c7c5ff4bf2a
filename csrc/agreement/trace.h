/* Messages of an agreed region as they pass, for who listens (dsm_native/regions/trace.py).
 *
 * A queue by name. Who listens says for how long, again and again, so that his death ends it; while
 * nobody does a message costs one load. Who reads too slowly misses some.
 */
#ifndef DSM_AGREEMENT_TRACE_H
#define DSM_AGREEMENT_TRACE_H

#include "member.h"

#define DSM_TRACE_SLOTS 4096u

/* An item of the queue: this, and then the message in words. */
typedef struct dsm_trace_item {
  uint64_t sent_ns, came_ns; /* CLOCK_MONOTONIC; came_ns 0: it was lost */
  uint32_t epoch;
  uint8_t from, to; /* nodes */
  uint8_t from_seat, to_seat;
} dsm_trace_item;
#define DSM_TRACE_HEAD_BYTES 24u

void dsm_trace_write(dsm_member *member, const dsm_letter *letter, uint64_t came_ns);

static inline void dsm_trace(dsm_member *member, const dsm_letter *letter, uint64_t came_ns) {
  if (DSM_UNLIKELY(dsm_load_relaxed_u64(&member->group.seats[0].state->traced) > letter->sent_ns))
    dsm_trace_write(member, letter, came_ns);
}

#endif
