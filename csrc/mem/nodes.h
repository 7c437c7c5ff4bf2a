/* The node table, and how the mappings of each process follow it.
 *
 * One word per node id holds the node's state, its weight and its segment number, which counts the
 * segments that the id has had. Each change of the table increments control->epoch. A process that
 * finds a different epoch updates its mappings before it continues. Writers compare the epoch under
 * their stripe's lock, and readers compare it when they validate. So no process returns or stores
 * anything through an outdated mapping, however long it was stopped.
 *
 * A process releases the descriptor and mapping of a removed segment when it follows the table, or
 * at a later change if it still has pins there. A delayed reader may still hold a pointer into the
 * address range, so the range is never unmapped. It reads as zeros until the same id reuses it.
 *
 * I  a node's segment is complete before the table lists it, and is removed only after the table
 *    stops listing it
 * I  the segment number of an id changes only while no route includes the id and its arena's lock
 *    is free. The segments of a route therefore stay the same while its stripe is locked
 * I  a change stores the word and then the epoch, under the registry lock. If the writer dies in
 *    between, the next holder of that lock increments the epoch (dsm_registry_take)
 *
 *   operation         blocks                          may be killed
 *   dsm_nodes_read    no                              anywhere; leaves no state
 *   dsm_nodes_write   no; needs the registry lock     anywhere
 *   dsm_nodes_follow  for another thread's follow     anywhere; leaves no state
 */
#ifndef DSM_MEM_NODES_H
#define DSM_MEM_NODES_H

#include "headers.h"

typedef enum dsm_node_state {
  DSM_NODE_FREE = 0,     /* unused id; the segment number is that of its last node */
  DSM_NODE_UP = 1,       /* receives its share of stripes */
  DSM_NODE_DRAINING = 2, /* receives no stripes; its current stripes are moved away */
  DSM_NODE_LEAVING = 3,  /* in no route; its process exits, then its segment is removed */
} dsm_node_state;

#define DSM_NODE_WEIGHT_ONE 1000u
#define DSM_NODE_WEIGHT_MAX 65535u
#define DSM_SEGMENT_NUMBERS_MAX ((1u << 24) - 1)

typedef struct dsm_node_entry {
  dsm_node_state state;
  uint32_t weight; /* thousandths */
  uint32_t segment_number;
  bool temporary; /* created as a stand-in because no other node was intact (node/rebuild.h) */
} dsm_node_entry;

/* Returns DSM_CORRUPT if the node's word fails its check. */
dsm_status dsm_nodes_read(dsm_call *call, unsigned node, dsm_node_entry *out);
/* True if the node is leaving or does not exist. False if its word is corrupt. */
bool dsm_nodes_has_left(dsm_call *call, unsigned node);
/* Updates the word, the epoch, and the table copies in all mapped node segments. */
void dsm_nodes_write(dsm_space *space, unsigned node, const dsm_node_entry *entry);
/* Writes the initial table of `count` nodes for a new cluster. */
void dsm_nodes_init(const dsm_space *space, uint32_t count);
/* Writes the copy of the table into a node's segment. */
void dsm_nodes_copy(const dsm_space *space, unsigned node);

/* Maps the table's nodes that this process lacks, and repeats until the epoch is stable. If a node
 * cannot be mapped, maps all others and returns the first failure. Routes that include such a node
 * are refused meanwhile. DSM_RETRY means that the segment is unlinked and open in no process, or is
 * waiting to be replaced. */
dsm_status dsm_nodes_follow(dsm_call *call);
/* Call this in a forked child, where the parent's other threads no longer exist. */
void dsm_nodes_forked(dsm_space *space);
/* Maps bytes of a node's segment at a new address as a private, writable view. The bytes must stay
 * pinned until dsm_os_private_close releases the view. Returns DSM_RETRY while nodes are joining or
 * leaving, or DSM_OS. */
dsm_status dsm_nodes_private(dsm_space *space, const uint8_t *bytes, uint64_t count, uint8_t **out);
/* Between these two calls, this process releases no replaced segment and reuses no range of one. */
void dsm_nodes_retain(dsm_space *space);
void dsm_nodes_release(dsm_space *space);
/* Unmaps all segments except the control segment. */
void dsm_nodes_close(dsm_space *space);

/* The current epoch of the node table. */
static inline uint64_t dsm_nodes_epoch(const dsm_space *space) {
  return dsm_load_acquire_u64(&dsm_space_control(space)->epoch);
}

/* The registry lock protects participants, regions, array names and the node table. */
dsm_status dsm_registry_take(dsm_call *call);
void dsm_registry_drop(dsm_call *call);

/* Updates the mappings if they are outdated or incomplete. If it returns true, the caller must
 * repeat its earlier reads. */
static inline bool dsm_nodes_catch_up(dsm_call *call) {
  dsm_space *space = call->space;
  uint64_t missed = dsm_load_relaxed_u64(&space->nodes_missed);
  bool current = dsm_space_current(space, dsm_load_relaxed_u64(&space->epoch));
  if (DSM_LIKELY(current && !missed)) return false;
  dsm_nodes_follow(call);
  return !current || dsm_load_relaxed_u64(&space->nodes_missed) != missed;
}

/* Returns DSM_OS if this process failed to map a node for lack of descriptors or memory. That
 * failure says nothing about the node. Until the node is mapped, this process must not declare
 * anything corrupt, repair it or discard it. */
static inline dsm_status dsm_nodes_require_mapped(dsm_call *call) {
  uint64_t missed = dsm_load_relaxed_u64(&call->space->nodes_missed);
  if (DSM_LIKELY(!missed)) return DSM_OK;
  return dsm_fail(call, DSM_OS, "cannot open the node's segment", __builtin_ctzll(missed), -1, 0,
                  0);
}

#endif
