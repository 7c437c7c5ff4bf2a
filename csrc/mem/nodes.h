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
 *   I  a node's segment is whole before the table names it, and gone only when the table does not
 *   I  the segment number of an id changes only while no route names the id and its arena's lock is
 *      free: what a locked route names stays what it is for as long as the lock is held
 *   I  a change is the word, then the epoch, under the registry lock; whoever takes that lock after
 *      a death in between raises the epoch (dsm_registry_take)
 *
 * operation          blocks                        may be killed
 * dsm_nodes_read     no                            –
 * dsm_nodes_write    no; the registry lock is held anywhere
 * dsm_nodes_follow   for another thread of ours    leaves nothing
 */
#ifndef DSM_MEM_NODES_H
#define DSM_MEM_NODES_H

#include "headers.h"

typedef enum dsm_node_state {
  DSM_NODE_FREE = 0,     /* no node; the segment number is that of the latest one */
  DSM_NODE_UP = 1,       /* gets its share of stripes */
  DSM_NODE_DRAINING = 2, /* gets none; routes that still name it are moved away */
  DSM_NODE_LEAVING = 3,  /* no route names it; its process ends, then its segment goes */
} dsm_node_state;

#define DSM_NODE_WEIGHT_ONE 1000u
#define DSM_NODE_WEIGHT_MAX 65535u
#define DSM_SEGMENT_NUMBERS_MAX ((1u << 24) - 1)

typedef struct dsm_node_entry {
  dsm_node_state state;
  uint32_t weight; /* thousandths */
  uint32_t segment_number;
  bool temporary; /* made for the time being, since no other node was whole (node/rebuild.h) */
} dsm_node_entry;

/* DSM_CORRUPT if the word does not verify. */
dsm_status dsm_nodes_read(dsm_call *call, unsigned node, dsm_node_entry *out);
/* Whether the node leaves, or there is none of that id; false if its word does not verify. */
bool dsm_nodes_has_left(dsm_call *call, unsigned node);
/* Changes the word, the epoch, and the copies in the segments of all nodes that we have. */
void dsm_nodes_write(dsm_space *space, unsigned node, const dsm_node_entry *entry);
/* Writes the first table, of so many nodes; for the making of a cluster. */
void dsm_nodes_init(const dsm_space *space, uint32_t count);
/* Writes the copy of the table into a node's segment. */
void dsm_nodes_copy(const dsm_space *space, unsigned node);

/* Maps what the table has and we have not, until the epoch stands still. The first failure to map a
 * node (DSM_RETRY: its segment has no name and nobody has it, or is still to be replaced), after
 * all others were mapped: routes that name the node are refused meanwhile. */
dsm_status dsm_nodes_follow(dsm_call *call);
/* After a fork: no other thread of the parent is at work here. */
void dsm_nodes_forked(dsm_space *space);
/* Shows bytes of a node's segment, which must be pinned meanwhile, in a place of its own where this
 * process may write; dsm_os_private_close ends it. DSM_RETRY: nodes come or go; DSM_OS. */
dsm_status dsm_nodes_private(dsm_space *space, const uint8_t *bytes, uint64_t count, uint8_t **out);
/* Between these two calls, this process releases no replaced segment and reuses no range of one. */
void dsm_nodes_retain(dsm_space *space);
void dsm_nodes_release(dsm_space *space);
/* Unmaps everything but control. */
void dsm_nodes_close(dsm_space *space);

/* The epoch of the table, as of now. */
static inline uint64_t dsm_nodes_epoch(const dsm_space *space) {
  return dsm_load_acquire_u64(&dsm_space_control(space)->epoch);
}

/* The registry lock: participants, regions, arrays' names, the node table. */
dsm_status dsm_registry_take(dsm_call *call);
void dsm_registry_drop(dsm_call *call);

/* Follows if the mappings are behind, or miss a node. True: look again at what was read before. */
static inline bool dsm_nodes_catch_up(dsm_call *call) {
  dsm_space *space = call->space;
  uint64_t missed = dsm_load_relaxed_u64(&space->nodes_missed);
  bool current = dsm_space_current(space, dsm_load_relaxed_u64(&space->epoch));
  if (DSM_LIKELY(current && !missed)) return false;
  dsm_nodes_follow(call);
  return !current || dsm_load_relaxed_u64(&space->nodes_missed) != missed;
}

/* DSM_OS if we miss a node: one that we could not map for want of descriptors or memory. That says
 * nothing about the node, so until we have it we judge, repair and give up nothing. */
static inline dsm_status dsm_nodes_require_mapped(dsm_call *call) {
  uint64_t missed = dsm_load_relaxed_u64(&call->space->nodes_missed);
  if (DSM_LIKELY(!missed)) return DSM_OK;
  return dsm_fail(call, DSM_OS, "cannot open the node's segment", __builtin_ctzll(missed), -1, 0,
                  0);
}

#endif
