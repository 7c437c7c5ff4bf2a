/* The sending side of tasks, from any participant to the current process of a node.
 *
 * A sender's mailboxes (mem/mailbox.h) are backed by memory on first use, and keep it for later
 * users of the participant slot. One thread per process at a time.
 */
#ifndef DSM_NODE_SENDER_H
#define DSM_NODE_SENDER_H

#include "../mem/space.h"

/* Returns the incarnation of the node's process if it accepts tasks, and otherwise 0. A process
 * whose exit has gone unnoticed is retired here. */
uint32_t dsm_sender_serving(dsm_call *call, uint32_t node);

/* Backs this process's mailbox for a node, before its first access. Can fail with
 * DSM_STORE_FULL. */
dsm_status dsm_sender_populate(dsm_call *call, uint32_t node);
/* Starts a session with that process. Tasks sent to an earlier one must already be resolved. */
void dsm_sender_open(dsm_call *call, uint32_t node, uint32_t incarnation);
/* False if the session's mailbox is corrupt, in which case the node no longer reads it. */
bool dsm_sender_valid(dsm_call *call, uint32_t node, uint32_t incarnation);

#endif
