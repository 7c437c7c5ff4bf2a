/* Emulated links between nodes, which reproduce the network conditions of a multi-machine cluster.
 *
 * All memory is shared, so a link is passive. Code that applies a record to a replica, or delivers
 * a message, asks whether the link from the origin has let it through yet. For a log, a link is a
 * stream: records arrive in order, but may be delayed or held until the link is restored. Protocol
 * messages may also be lost or duplicated.
 *
 *   I  unconfigured links cost one load, because `linked` is 0 until a link is set
 *   I  each word is stored atomically by the process that sets the link. Nothing depends on which
 *      processes are alive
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
