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
  uint32_t kib_per_s;    /* 0: unlimited */
  uint16_t loss, repeat; /* message loss and duplication rates, in thousandths */
  bool cut;
} dsm_link;

#define DSM_LINK_DELAY_US_MAX 60000000u

dsm_link dsm_link_get(const dsm_space *space, unsigned from, unsigned to);
/* Can fail with DSM_STORE_FULL. */
dsm_status dsm_link_set(dsm_call *call, unsigned from, unsigned to, const dsm_link *link);
/* Removes all link impairments. Delayed records become available immediately. */
void dsm_link_heal(const dsm_space *space);

/* True if data sent at written_ns has arrived. Otherwise lowers *due_ns to the arrival time, unless
 * the link is cut. `draw` identifies the record and determines its jitter. */
bool dsm_link_passed(const dsm_space *space, unsigned from, unsigned to, uint64_t written_ns,
                     uint64_t draw, uint64_t *due_ns);
/* Like dsm_link_passed, for the next record of a stream. Adds the time to transmit its bytes. */
bool dsm_link_transmitted(const dsm_space *space, unsigned from, unsigned to, uint64_t written_ns,
                          uint64_t draw, uint64_t bytes, uint64_t *due_ns);
/* Accounts for transmitted bytes, which occupy a link with limited bandwidth. */
void dsm_link_used(const dsm_space *space, unsigned from, unsigned to, uint64_t bytes);

static inline bool dsm_links_clean(const dsm_space *space) {
  return DSM_LIKELY(dsm_load_acquire_u32(&dsm_space_control(space)->linked) == 0);
}

#endif
