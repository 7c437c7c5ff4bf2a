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

/* Creates and initializes the segment, and maps it at space->nodes[node]. Can fail with DSM_EXISTS
 * or DSM_STORE_FULL. */
dsm_status dsm_node_make(dsm_call *call, unsigned node, uint32_t segment_number);

/* DSM_TOO_MANY if all ids are in use, DSM_USAGE for a weight out of range, DSM_STORE_FULL. */
dsm_status dsm_node_add(dsm_call *call, uint32_t weight, unsigned *node);
/* Adds a temporary node of weight 1. The node table marks it as temporary from the start. */
dsm_status dsm_node_add_temporary(dsm_call *call, unsigned *node);
/* Drains a temporary node, or makes it permanent if too few nodes would remain. Does nothing for
 * other nodes. */
dsm_status dsm_node_remove_temporary(dsm_call *call, unsigned node);
/* Returns DSM_USAGE if the node does not exist, or if fewer nodes than the replication factor would
 * stay up. In that case, the fault's `right` is the replication factor. Does nothing if the node is
 * already draining. */
dsm_status dsm_node_drain(dsm_call *call, unsigned node);
/* Returns DSM_RETRY if a route still includes the node. */
dsm_status dsm_node_leave(dsm_call *call, unsigned node);
/* Returns DSM_RETRY while the node has a live process or a checkpoint is in progress. Does nothing
 * if the node is already gone. */
dsm_status dsm_node_remove(dsm_call *call, unsigned node);
/* Sets the weight of a node that is up. Can fail with DSM_USAGE. */
dsm_status dsm_node_weigh(dsm_call *call, unsigned node, uint32_t weight);

/* Gives a node a new segment file and segment number. Returns DSM_RETRY if a route includes the
 * node or a checkpoint is in progress. A kill leaves the old or the new segment in the table. */
dsm_status dsm_node_replace(dsm_call *call, unsigned node, dsm_os_segment *old);
/* After a replacement: releases the old segment's memory, except for pinned runs. It takes about as
 * long as copying the segment, and holds no lock. */
void dsm_node_release_segment(dsm_call *call, unsigned node, const dsm_os_segment *old);

#endif
