/* Creates and removes node segments.
 *
 *   make    creates and initializes an id's segment, which is invisible until the node table names
 *           it
 *   add     gives a free id a new segment and a table entry; no route names it yet
 *   drain   takes away the node's share, so that rebalancing moves all its data away
 *   leave   asks its process to exit, once no route names the node
 *   remove  after the process has exited, unlinks the segment and frees the id for another segment
 *           number
 *
 * Each of the last four is one change of the node table (mem/nodes.h) under the registry lock. A
 * kill during add leaves an unused segment. The next add of that id removes it, or a sweep does
 * after the cluster has ended. A kill during remove leaves the node in the leaving state. Any
 * participant may call these functions.
 */
#ifndef DSM_NODE_NODE_LIFECYCLE_H
#define DSM_NODE_NODE_LIFECYCLE_H

#include "../mem/nodes.h"

/* Creates and fills the segment; space->nodes[node] maps it. DSM_EXISTS, DSM_STORE_FULL. */
dsm_status dsm_node_make(dsm_call *call, unsigned node, uint32_t segment_number);

/* DSM_TOO_MANY if all ids are in use, DSM_USAGE for a weight out of range, DSM_STORE_FULL. */
dsm_status dsm_node_add(dsm_call *call, uint32_t weight, unsigned *node);
/* A node for the time being, of weight 1: the table itself says so, from its first instant. */
dsm_status dsm_node_add_temporary(dsm_call *call, unsigned *node);
/* It goes again, as if drained; or, where too few others would be left, it stays like any other.
 * Nothing if the node is not a temporary one. */
dsm_status dsm_node_remove_temporary(dsm_call *call, unsigned node);
/* DSM_USAGE: no such node, or fewer nodes would stay up than there are to be copies;
 * then the fault's right side is how many there are to be. Nothing if it is draining already. */
dsm_status dsm_node_drain(dsm_call *call, unsigned node);
/* DSM_RETRY if a route still names it. */
dsm_status dsm_node_leave(dsm_call *call, unsigned node);
/* DSM_RETRY while it has a living process, or a checkpoint is being taken. Nothing if there is no
 * such node any more. */
dsm_status dsm_node_remove(dsm_call *call, unsigned node);
/* Sets the weight of a node that is up. DSM_USAGE. */
dsm_status dsm_node_weigh(dsm_call *call, unsigned node, uint32_t weight);

/* Gives a node that no route names another segment: a new file and a new segment number. DSM_RETRY
 * if a route names it or a checkpoint is being taken. A kill leaves the old segment in the table,
 * or the new. */
dsm_status dsm_node_replace(dsm_call *call, unsigned node, dsm_os_segment *old);
/* Afterwards: the old one's memory goes back, but for runs that are pinned. Takes about as long as
 * a copy of it would, and holds nothing. */
void dsm_node_give_back(dsm_call *call, unsigned node, const dsm_os_segment *old);

#endif
