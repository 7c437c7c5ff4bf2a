/* The sending side of tasks, from any participant to the current process of a node.
 *
 * A sender's mailboxes (mem/mailbox.h) are backed by memory on first use, and keep it for later
 * users of the participant slot. One thread per process at a time.
 */
#ifndef DSM_NODE_SENDER_H
#define DSM_NODE_SENDER_H

#include "../mem/space.h"

/* The incarnation of the node's process if it takes tasks; 0: there is none, as far as is known. A
 * process that has ended without anybody noticing is retired here. */
uint32_t dsm_sender_serving(dsm_call *call, uint32_t node);

/* Memory for this process's mailbox with a node, before anything looks at it. DSM_STORE_FULL. */
dsm_status dsm_sender_back(dsm_call *call, uint32_t node);
/* Begins a session with that process. What was sent to an earlier one must have been dealt with. */
void dsm_sender_open(dsm_call *call, uint32_t node, uint32_t incarnation);
/* False if the mailbox of that session is damaged: the node's process reads it no more. */
bool dsm_sender_valid(dsm_call *call, uint32_t node, uint32_t incarnation);

#endif
