/* Emulated links between nodes: what a program would meet in a cluster of machines.
 *
 * All memory is one, so a link does nothing by itself: who applies a record to a copy, or hands
 * over a message, asks whether the link from its origin has let it pass by now. For a log a link is
 * a stream: records come late, in their order, or not before the link is whole again. For messages
 * of protocols it may also lose and repeat them.
 *
 *   I  clean links cost one load: `linked` is 0 until somebody has set one
 *   I  a word is stored whole, by whoever sets the link; nothing depends on who is alive
 */
#ifndef DSM_REPLICA_LINK_H
#define DSM_REPLICA_LINK_H

#include "../mem/space.h"

typedef struct dsm_link {
  uint32_t delay_us, jitter_us;
  uint32_t kib_per_s;    /* 0: as fast as it can */
  uint16_t loss, repeat; /* of messages, in thousandths */
  bool cut;
} dsm_link;

#define DSM_LINK_DELAY_US_MAX 60000000u

dsm_link dsm_link_get(const dsm_space *space, unsigned from, unsigned to);
/* DSM_STORE_FULL. */
dsm_status dsm_link_set(dsm_call *call, unsigned from, unsigned to, const dsm_link *link);
/* All links are clean again. What was held back arrives now. */
void dsm_link_heal(const dsm_space *space);

/* Whether what was sent at written_ns has arrived; else *due_ns, if it is earlier than what stands
 * there: when to look again. `draw` tells one record from another, for the jitter. */
bool dsm_link_passed(const dsm_space *space, unsigned from, unsigned to, uint64_t written_ns,
                     uint64_t draw, uint64_t *due_ns);
/* The same for the next record of a stream, whose bytes take their time first. */
bool dsm_link_carried(const dsm_space *space, unsigned from, unsigned to, uint64_t written_ns,
                      uint64_t draw, uint64_t bytes, uint64_t *due_ns);
/* So many bytes have passed, which takes its time where the link is narrow. */
void dsm_link_used(const dsm_space *space, unsigned from, unsigned to, uint64_t bytes);

static inline bool dsm_links_clean(const dsm_space *space) {
  return DSM_LIKELY(dsm_load_acquire_u32(&dsm_space_control(space)->linked) == 0);
}

#endif
